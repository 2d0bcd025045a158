"""Chooses the strategy during the training, for ``strategy="auto"``.

When an agent finds that a review is due, it requests one, as for any change of strategy
(:mod:`stretto.training.switch_request`). At the next full synchronization all agents exchange their
metrics, and each decides by itself. As they use the same numbers, they come to the same decision. To be sure, the first
agent sends its decision to all, with a checksum of what it has learned. An agent that decided differently ends with an
error.

When a review is due, and what else it needs, depends on the policy: see :class:`Reviews`.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from typing import Any, Final, Protocol

import msgspec
from torch import nn

from stretto.agent.metrics import StepMeter
from stretto.agent.peers import Connected
from stretto.agent.prepare.validation import (
    check_models,
    check_switch,
)
from stretto.autotune import Auto, Decision, Ladder
from stretto.autotune.ladder_reviews import LadderReviews
from stretto.core import Strategy
from stretto.core.event_log import EventLog
from stretto.core.registry import parse
from stretto.data import Shard
from stretto.errors import Disagreement, UsageError
from stretto.monitoring.metrics import AgentMetrics, ClusterMetrics
from stretto.strategies.server_options import ServerOptions
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.training.step import Step

_MAX_AGENTS_WITH_LINKS: Final = 128
"""With more agents the links between them are not exchanged."""
_CALL: Final = "a review of the strategy"
_SEPARATOR: Final = " #"


class Reviews(Protocol):
    """What one agent does for one kind of policy."""

    def choose_first(self, models: Sequence[nn.Module], link: str, possible: Callable[[str], bool]) -> str:
        """Return the strategy to start with. ``possible`` says whether a strategy can train these models here."""
        ...

    def after_resume(self) -> str:
        """Return the strategy that must replace the one of the checkpoint, or "". All agents call this together."""
        ...

    def on_step(self) -> None:
        """An optimizer has made a step."""
        ...

    def is_due(self, batches: int) -> bool:
        """Whether it is time for a review, when this agent has drawn ``batches`` batches."""
        ...

    def has_network_slowed(self) -> bool:
        """Return whether a review is due at once. All agents call this together, and get the same answer."""
        ...

    def own_numbers(self) -> list[float]:
        """Return what this agent tells the others beside its metrics. All agents return equally many numbers."""
        ...

    def decide(self, metrics: ClusterMetrics, numbers: Sequence[Sequence[float]], seconds: float) -> Decision | None:
        """Decide from the ``numbers`` of all agents; None if agents joined or left. A review takes ``seconds``."""
        ...

    def state(self) -> Any: ...
    def load(self, state: Any) -> None: ...


class AutoStrategy:
    """The part of one agent in these decisions: its :class:`stretto.training.switch_request.StrategyChooser`.

    Args:
        notify: shows a message to the user.
        processes: the number of processes of this agent.

    Attributes:
        reviews: decides, and learns from the results.
        meter: measures this agent since the last review.
    """

    def __init__(
        self,
        auto: Auto,
        position: Position,
        state: TrainingState,
        peers: Connected,
        event_log: EventLog,
        notify: Callable[[str], None],
        *,
        step: Step,
        processes: int,
    ) -> None:
        self._position, self._state, self._peers = position, state, peers
        self._event_log, self._notify, self._balance = event_log, notify, step.balance
        self.meter = StepMeter()
        self.reviews: Reviews
        if isinstance(auto.policy, Ladder) and not auto.recorded:
            self.reviews = LadderReviews(auto, position, state, peers, step, processes)
        else:
            from stretto.autotune.forecast_reviews import ForecastReviews  # noqa: PLC0415  (few scripts need it)

            self.reviews = ForecastReviews(auto, position, state, peers, self.meter)
        self._called_at = self._samples_before = 0
        self._models: Sequence[nn.Module] = ()
        self._waited_before_review: float | None = None

    def choose_first(self, models: Sequence[nn.Module], link: str) -> str:
        """Return the strategy to start with."""
        self._models = models
        strategy = self.reviews.choose_first(models, link, lambda strategy: self._is_possible(strategy, link))
        self._event_log.event(
            "decide", step=0, review=0, called=0, before="", strategy=strategy, shares=[], why=f"begins with {strategy}"
        )
        return strategy

    def _is_possible(self, strategy: str, link: str) -> bool:
        """Whether the strategy can train these models here."""
        if strategy == self._state.switch_request.strategy:
            return True
        candidate: Strategy = parse(strategy, "strategy")
        try:
            check_models(candidate, self._models, link, self._position.size)
            if self._state.switch_request.strategy:
                check_switch(candidate, self._state.only_prepared, self._position.data.shards)
        except UsageError:
            return False
        return bool(self._state.switch_request.strategy) or not isinstance(candidate.exchange, ServerOptions)

    def state(self) -> Any:
        """Return what was learned, as plain values. It is equal on all agents."""
        return self.reviews.state()

    def load(self, state: Any) -> None:
        """Continue from the state of the others, or of a checkpoint."""
        self.reviews.load(state)
        self._samples_before = self._position.samples
        self.meter.restart(self._peers.waiting_seconds)

    def after_resume(self) -> str:
        """Return the strategy that must replace the one of the checkpoint, or "". All agents call this together."""
        return self.reviews.after_resume()

    def on_step(self, *_: Any) -> None:
        """Runs after each optimizer step."""
        self.meter.on_step(self._peers.waiting_seconds)
        self.reviews.on_step()

    def observe_loss(self, loss: float) -> None:
        """Record the loss of a batch. (The number of samples per step is known after the first exchange.)"""
        if self._position.committed_steps:
            position = self._position
            samples_per_step = (
                position.size if position.batches_drawn is None else position.samples / position.committed_steps
            )
            self.meter.record_loss(loss, round(self._samples_before + self.meter.steps * samples_per_step))

    @property
    def review_due(self) -> bool:
        """Whether the agents should review the strategy."""
        if not self._called_at and self.reviews.is_due(self._batches):
            self._called_at = self._batches
        return bool(self._called_at)

    def has_network_slowed(self) -> bool:
        """Return whether a review cannot wait for the next exchange. All agents call this together."""
        has_slowed = self.reviews.has_network_slowed()
        if has_slowed and not self._called_at:
            self._called_at = self._batches
        return has_slowed

    @property
    def _batches(self) -> int:
        return self._position.batches_drawn or self._position.committed_steps + self.meter.steps

    def on_review_announced(self) -> None:
        """All agents know that a review is due. What they wait from now on is part of the review."""
        self._waited_before_review = self._peers.waiting_seconds

    def decide(self) -> str:
        """Review the strategy, together with all other agents.

        Returns:
            The strategy to use next, with a checksum of what was learned; "" if agents joined or left meanwhile.
        """
        start_time, waited = time.monotonic(), self._peers.waiting_seconds
        synchronizing = waited - (waited if self._waited_before_review is None else self._waited_before_review)
        self._waited_before_review = None
        gathered = self._gather_metrics(synchronizing)
        seconds = synchronizing + 2 * (time.monotonic() - start_time)  # (deciding takes about as long again)
        decision = self.reviews.decide(*gathered, seconds) if gathered is not None else None
        if gathered is None or decision is None:
            return ""
        if decision.shares:
            self._set_shares(decision.shares)
        self._report_decision(decision, gathered[0], time.monotonic() - start_time)
        self.meter.restart(self._peers.waiting_seconds)
        return decision.strategy + _SEPARATOR + _checksum(self.reviews.state())

    def _set_shares(self, shares: Sequence[int]) -> None:
        """Divide each step in these proportions from now on, except where ``balance=True`` does that."""
        for shard in self._position.data.shards:
            if isinstance(shard, Shard) and shard not in self._balance:
                self._position.on_shares_agreed(shard, shares)

    def check_decision(self, first_decision: str, own_decision: str) -> str:
        """Return the strategy that the first agent decided for.

        Raises:
            Disagreement: this agent decided differently.
        """
        strategy, _, checksum = first_decision.partition(_SEPARATOR)
        if checksum and own_decision and first_decision != own_decision:
            first = self._position.world.labels[0]
            raise Disagreement(
                f"agent {self._event_log.agent} decided for {own_decision}, and agent {first} for {first_decision}, "
                "from the same metrics: do all run the same version of stretto, on the same kind of processor?"
            )
        return strategy

    def _gather_metrics(self, synchronizing: float) -> tuple[ClusterMetrics, list[list[float]]] | None:
        """Return the metrics of all agents, and their other numbers; None if agents joined or left meanwhile.

        Args:
            synchronizing: seconds that this agent has waited for the synchronization before the review. They say
                nothing about the strategy.
        """
        position, size, samples = self._position, self._position.size, self._position.samples
        own_samples = (samples - self._samples_before) / size
        self._samples_before = samples
        with_links = size <= _MAX_AGENTS_WITH_LINKS
        own_metrics = self.meter.report(
            self._peers.statistics(),
            self._peers.waiting_seconds,
            own_samples,
            position.members,
            with_links=with_links,
            excluded=synchronizing,
        )
        own_metrics, self._called_at = replace(own_metrics, review_batch=self._called_at), 0
        own = own_metrics.to_numbers()
        rows = self._peers.gather_numbers([*own, *self.reviews.own_numbers()], _CALL)
        if rows is None:
            return None
        all_metrics = tuple(AgentMetrics.from_numbers(numbers[: len(own)]) for numbers in rows)
        strategy, others = self._state.switch_request.strategy, [numbers[len(own) :] for numbers in rows]
        return ClusterMetrics(position.committed_steps, samples, strategy, all_metrics, position.world.labels), others

    def _report_decision(self, decision: Decision, metrics: ClusterMetrics, seconds: float) -> None:
        """Log the decision, and tell the user the first one and each change of the strategy."""
        if self._position.rank == 0 and (decision.strategy != decision.before or decision.review == 1):
            self._notify(decision.why)
        self._event_log.event(
            "decide",
            **asdict(decision),
            waiting=metrics.waiting_share,
            rate=metrics.lowest_rate,
            speed=metrics.speed,
            slow=metrics.describe_bottleneck(),
            took=seconds,
        )


def _checksum(state: Any) -> str:
    return hashlib.blake2b(msgspec.msgpack.encode(state), digest_size=8).hexdigest()
