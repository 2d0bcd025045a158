"""Reviews of the strategy for the policies that use forecasts (:mod:`stretto.autotune.tuner`), and for replays.

A review is due when the time set by the last decision is over, or earlier if steps take much more or less time than
expected, or the links have recovered.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import torch
from torch import nn

from stretto.agent.metrics import StepMeter
from stretto.agent.peers import Connected
from stretto.autotune import Auto, Decision
from stretto.autotune.candidates import min_steps
from stretto.autotune.forecast import shapes_of
from stretto.autotune.policies import FIRST_ARM
from stretto.autotune.progress_model import local_steps
from stretto.autotune.recovery import Recovery
from stretto.autotune.step_times import Slowdown, StepTimes
from stretto.autotune.strategy_forecasts import StrategyForecasts
from stretto.autotune.tuner import Tuner
from stretto.core import Network
from stretto.monitoring.metrics import ClusterMetrics
from stretto.training.position import Position
from stretto.training.state import TrainingState

MIN_SECONDS_PER_REVIEW_SECOND: Final = 50
"""The time between two reviews, at least, as a multiple of the time that a review takes."""
_CALL: Final = "a review of the strategy"
_PAST: Final = ""
"""The key of the forecast for the time since the last review."""
_REVIEW: Final = "review"
"""The key of the seconds that a review takes."""


class ForecastReviews:
    """Implements :class:`stretto.autotune.auto_strategy.Reviews`. ``meter`` restarts at each review."""

    def __init__(
        self, auto: Auto, position: Position, state: TrainingState, peers: Connected, meter: StepMeter
    ) -> None:
        self._position, self._state, self._peers, self._meter = position, state, peers, meter
        self._auto, self._tuner, self._step_times = auto, Tuner(auto), StepTimes()
        self._review_after, self._expected_step_seconds, self._review_seconds = 1.0, 0.0, 0.0
        self._forecasts: StrategyForecasts | None = None
        self._slowdown = Slowdown(0.0, 0, 0.0)
        self._recovery = Recovery()

    def choose_first(self, models: Sequence[nn.Module], link: str, possible: Callable[[str], bool]) -> str:
        parameters, buffers = shapes_of(*models)
        self._forecasts = StrategyForecasts(
            parameters=parameters, buffers=buffers, native=link == "shm", possible=possible
        )
        # (an agent that joins measures nothing, and follows the others)
        network = self._state.network if self._state.network.rate > 0 else Network()
        hosts = self._position.world.hosts
        strategy = self._tuner.choose_first(self._forecasts.initial_speeds(hosts, network))
        self._review_seconds = self._forecasts.initial_review_seconds(strategy, hosts, network)
        return strategy

    def after_resume(self) -> str:
        return ""

    def on_step(self) -> None:
        """The meter has all that these policies need."""

    def is_due(self, batches: int) -> bool:
        if recorded := self._auto.recorded[self._tuner.reviews + 1 :]:
            return batches >= recorded[0].called
        if self._auto.recorded:
            return False
        steps, seconds, least = self._meter.steps, self._meter.seconds, min_steps(self._state.switch_request.strategy)
        is_first = not self._tuner.reviews and self._state.switch_request.strategy == FIRST_ARM
        if steps and (is_first or self._slowdown.is_seen(steps, seconds)):
            return True
        if steps and self._recovery.is_seen(seconds, self._peers.statistics):
            return True
        if steps < least or seconds < MIN_SECONDS_PER_REVIEW_SECOND * self._review_seconds:
            return False
        return seconds >= self._review_after or self._step_times.are_unexpected(
            steps, seconds, expected=self._expected_step_seconds, least=least
        )

    def has_network_slowed(self) -> bool:
        return False

    def own_numbers(self) -> list[float]:
        return []

    def decide(self, metrics: ClusterMetrics, numbers: Sequence[Sequence[float]], seconds: float) -> Decision | None:
        speeds = self._forecast_speeds(metrics, seconds)
        if speeds is None:
            return None
        self._review_seconds = speeds.pop(_REVIEW)
        decision = self._tuner.decide(metrics, speeds.get, speeds.pop(_PAST, None))
        self._plan_review(decision, metrics)
        return decision

    def _plan_review(self, decision: Decision, metrics: ClusterMetrics) -> None:
        assert self._forecasts is not None
        own = metrics.agents[self._position.rank]
        self._review_after = decision.pause
        self._recovery = Recovery(own.links if local_steps(decision.strategy) else ())
        usual = self._expected_step_seconds = decision.step_seconds * metrics.relative_step_time(self._position.rank)
        if decision.strategy == decision.before:  # (a forecast that stays wrong must not call review after review)
            usual = max(usual, own.seconds / max(1.0, own.steps))
        elif not self._tuner._on_trial and not self._auto.recorded:  # noqa: SLF001  (Tuner's public names are kept)
            # With overlap, a review costs a whole exchange. Only a trial must end on time anyway.
            self._review_seconds = self._forecasts._next_review_seconds(  # noqa: SLF001
                decision.strategy, self._position.world.hosts, self._state.network, metrics
            )
        self._slowdown = Slowdown(usual, local_steps(decision.strategy), self._review_seconds)

    def _forecast_speeds(self, metrics: ClusterMetrics, review_seconds: float) -> dict[str, float] | None:
        """Return the samples per second with each strategy; None if agents joined or left meanwhile.

        Only the first agent computes the forecasts, and sends them to the others: they take some CPU time. It also
        sends its ``review_seconds``, so that all agents know the same value.
        """
        assert self._forecasts is not None
        world, network, candidates = self._position.world, self._state.network, self._tuner.candidates(metrics)
        x = torch.zeros(2 + len(candidates), dtype=torch.float64, device="cpu")
        if self._position.rank == 0:
            after = self._forecasts.future_speeds(world.hosts, network, metrics, balance=self._auto.balance)
            before = self._forecasts.past_speeds(world.hosts, network, metrics)
            speeds = [review_seconds, before(metrics.strategy), *map(after, candidates)]
            x.copy_(torch.tensor([speed or 0.0 for speed in speeds], dtype=torch.float64, device="cpu"))
        self._peers.broadcast_tensors([x], _CALL)
        if self._position.world is not world:
            return None
        return {name: speed for name, speed in zip((_REVIEW, _PAST, *candidates), x.tolist(), strict=True) if speed > 0}

    def state(self) -> Any:
        return self._tuner.state()

    def load(self, state: Any) -> None:
        self._tuner.load(state)
        self._slowdown = Slowdown(0.0, 0, 0.0)
