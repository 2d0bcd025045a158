"""Reviews of the strategy for the ladder (:mod:`stretto.autotune.ladder`): reads the clock and the free memory."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from torch import Tensor, nn

from stretto.agent.peers import Connected
from stretto.autotune import Auto, Decision
from stretto.autotune.forecast import shapes_of
from stretto.autotune.ladder import LadderTuner, Rung, fits_at_start, model_bytes
from stretto.autotune.long_waits import LongWaits
from stretto.autotune.pace import WAITS, Pace, PaceMeter
from stretto.autotune.progress_model import local_steps
from stretto.autotune.shared_cores import SharedCores
from stretto.core.linux import free_memory
from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.monitoring.metrics import ClusterMetrics
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step import Step

FIRST_PAUSE: Final = 1.0
"""Seconds until the first review."""
_SWITCH_COPIES: Final = 2
"""During a switch an agent holds about this many more copies of the parameters, such as the old momentum."""


class LadderReviews:
    """Implements :class:`stretto.autotune.auto_strategy.Reviews`.

    Args:
        processes: the number of processes of this agent.
    """

    def __init__(
        self, auto: Auto, position: Position, state: TrainingState, peers: Connected, step: Step, processes: int
    ) -> None:
        self._auto, self._position, self._state, self._peers = auto, position, state, peers
        self._step, self._processes = step, processes
        self._free_at_start = self._free_memory()
        self._tuner = LadderTuner(auto.policy, balance=auto.balance)
        self._meter = PaceMeter(auto.policy.waiting, FIRST_PAUSE, 0.0)
        self._cores, self._long_waits = SharedCores(peers), LongWaits(position, peers)
        self._models: Sequence[nn.Module] = ()
        self._possible: Callable[[str], bool] = bool
        self._has_warned = False

    def choose_first(self, models: Sequence[nn.Module], link: str, possible: Callable[[str], bool]) -> str:
        self._models, self._possible = models, possible
        rungs = self._rungs()
        if not rungs:
            raise UsageError(f"{self._auto}: none of these can be used here: {', '.join(self._auto.strategies)}")
        self._count_backward_passes()
        return self._tuner.choose_first(rungs, self._state.network, lambda: self._least_free() or 0.0, self._nbytes)

    def after_resume(self) -> str:
        """Return another rung if that of the checkpoint does not fit: the hosts may be smaller than before."""
        rungs, free = self._rungs(), self._least_free()
        current = Rung.of(self._state.switch_request.strategy, *shapes_of(*self._models), self._position.size)
        if free is None or not rungs or fits_at_start(current, rungs, free, self._nbytes):
            return ""
        chosen = self._tuner.choose_first(rungs, self._state.network, lambda: free, self._nbytes)
        if self._position.rank == 0:
            logger.warning(
                f"auto: too little memory is free for the checkpoint's {current.strategy}, which holds "
                f"{current.memory / 1e6:,.0f} MB; changing to {chosen}"
            )
        return chosen

    def _count_backward_passes(self) -> None:
        """Count the passes that reach the largest parameter. With local steps, no exchange would show them."""
        trained = [p for model in self._models for p in model.parameters() if p.requires_grad and p.is_leaf]
        if trained:
            max(trained, key=Tensor.numel).register_post_accumulate_grad_hook(self._on_gradient)

    def _on_gradient(self, _: Tensor) -> None:
        if not self._step.is_accumulating:
            self._meter.on_backward()

    @property
    def _nbytes(self) -> int:
        return model_bytes(shapes_of(*self._models)[0])

    def _rungs(self) -> list[Rung]:
        """Return the strategies that can be used, for the parameters that train now. Their forecasts are cached."""
        rungs, shapes = [], shapes_of(*self._models)
        for strategy in filter(self._possible, self._auto.strategies):
            with suppress(UsageError):  # (such as more fragments than parameters)
                rungs.append(Rung.of(strategy, *shapes, self._position.size))
        return rungs

    def _free_memory(self) -> float:
        """Return this process's part of the free memory of its host."""
        hosts = self._position.world.hosts
        return free_memory() / (hosts.count(hosts[self._position.rank]) * self._processes)

    def _least_free(self) -> float | None:
        """Return the least memory that was free for any agent in ``prepare()``; None if agents joined or left."""
        rows = self._peers.gather_numbers([self._free_at_start], "the choice of the first strategy")
        return min(free for (free,) in rows) if rows is not None else None

    def on_step(self) -> None:
        self._meter.on_step(time.monotonic(), self._peers.strategy_seconds, self._position.batches_drawn or 0)
        self._cores.on_step()

    def is_due(self, batches: int) -> bool:
        return self._meter.is_review_due

    def has_network_slowed(self) -> bool:
        return self._tuner.checked_work > 0 and self._long_waits.check(self._tuner.checked_work)

    def own_numbers(self) -> list[float]:
        room = self._free_memory() - _SWITCH_COPIES * self._nbytes
        work, batches, free, waits, passes, outer, _ = self._meter.pace(self._peers.strategy_seconds, room)
        displaced = self._cores.seconds_per_step()
        if wait := self._long_waits.pop_seconds():  # (earlier exchanges say nothing about the network as it is now)
            work, waits, displaced = self._tuner.checked_work, (wait * passes,), 0.0
        return [work, batches, free, passes, outer, displaced, *waits, *[0.0] * (WAITS - len(waits))]

    def decide(self, metrics: ClusterMetrics, numbers: Sequence[Sequence[float]], seconds: float) -> Decision:
        paces = [
            Pace(work, batches, free, tuple(filter(None, waits)), passes, outer, displaced)
            for work, batches, free, passes, outer, displaced, *waits in numbers
        ]
        current = Rung.of(metrics.strategy, *shapes_of(*self._models), self._position.size)
        rungs = self._rungs()
        decision = self._tuner.decide(metrics, paces, rungs, current)
        if (
            self._tuner.is_stuck
            and not self._has_warned
            and self._position.rank == 0
            and len(self._auto.strategies) > 1
        ):
            self._has_warned = True
            remedy = "free some memory" if len(rungs) > 1 else "give one call of prepare() all models"
            logger.warning(f"auto: {decision.why}; {remedy}")
        self._meter = PaceMeter(self._auto.policy.allowed(local_steps(decision.strategy)), decision.pause, seconds)
        self._cores = SharedCores(self._peers)
        self._long_waits.restart()
        return decision

    def state(self) -> Any:
        return self._tuner.state()

    def load(self, state: Any) -> None:
        self._tuner.load(state)
        self._cores = SharedCores(self._peers)
        self._meter = PaceMeter(self._auto.policy.waiting, FIRST_PAUSE, 0.0)
