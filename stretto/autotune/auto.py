"""The settings of ``strategy="auto"``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from stretto.autotune.budget import TrialBudget
from stretto.autotune.candidates import Policy
from stretto.autotune.ladder import RUNGS, Ladder
from stretto.core import Strategy
from stretto.core.event_log import read_events
from stretto.core.registry import parse, parse_or_check, register, split
from stretto.errors import DataError, UsageError
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.traits import requested_kind

DEFAULT_STRATEGIES = (
    "allreduce; allreduce(codec=int8); diloco(16, codec=int4); diloco(48, codec=int4); "
    "streaming_diloco(48, 2, 20, codec=int4); asp"
)
"""The default of ``among``. The ladder and the bandit take strategies of their own in its place."""


class RecordedDecision(NamedTuple):
    """A decision of an earlier run.

    Attributes:
        called: the batch at which an agent asked for the decision.
        strategy: the strategy that was chosen.
        shares: each agent's share of a step, by rank.
    """

    called: int
    strategy: str
    shares: tuple[int, ...]


@register("auto", kind="auto")
@dataclass(frozen=True)
class Auto:
    """Chooses the strategy during training.

    By default it takes the most exact strategy that fits into memory, and whose exchanges take at most a tenth of
    the time: ``allreduce``, then ``allreduce(codec=int8)``, then ``diloco(2, outer=isotropic, codec=int4)``. A longer
    interval, up to 512, learns less. So exchanges may take longer before agents double the interval: from 16 steps on,
    a third of the time.

    Args:
        policy: how to choose, a policy or its text: ``ladder(0.05)`` allows less waiting. ``bandit`` and ``greedy``
            estimate from the loss what each strategy learns.
        among: texts of the strategies to choose from, separated by semicolons, in any order. If it is left at its
            default, the ladder has the rungs above, and ``bandit`` has strategies of its own.
        share: fraction of the training time that trials may cost. The ladder makes no trials.
        grace: seconds that trials may cost in addition.
        seed: random seed of policies that draw numbers.
        replay: the event log of another run. Its decisions are repeated at the same batches.
        balance: give slow agents a smaller share of each step, as long as all agents make it together. The number of
            samples in a step stays the same.

    Raises:
        UsageError: there is no strategy to choose from, or a number is out of its range.
    """

    policy: Any = Ladder()  # noqa: RUF009
    among: Any = DEFAULT_STRATEGIES
    share: float = 0.05
    grace: float = 2.0
    seed: int = 0
    replay: str = ""
    balance: bool = True
    kind: ClassVar[str] = "auto"

    def __post_init__(self) -> None:
        policy: Policy = parse_or_check(self.policy, "policy")
        object.__setattr__(self, "policy", policy)
        if not 0 <= self.share < 1 or self.grace < 0:
            raise UsageError(
                f"auto: share={self.share:g}, grace={self.grace:g}: share must be at least 0 and below 1, and grace "
                "at least 0"
            )
        if not self.strategies:
            raise UsageError(f"auto: among={self.among!r} names no strategy; give such as 'allreduce; diloco(64)'")

    @cached_property
    def strategies(self) -> tuple[str, ...]:
        """The canonical texts of the strategies to choose from; in a replay, those that the other run chose."""
        named = _defaults_of(self.policy) if self.among == DEFAULT_STRATEGIES else split(self.among)
        texts = [decision.strategy for decision in self.recorded] or named
        return tuple(dict.fromkeys(str(parse(text, "strategy")) for text in texts))

    def without_servers(self) -> Auto:
        """Returns the same settings without the strategies that need a parameter server."""
        kept = tuple(text for text in self.strategies if not _uses_servers(text))
        return self if kept == self.strategies else replace(self, among="; ".join(kept))

    @cached_property
    def recorded(self) -> tuple[RecordedDecision, ...]:
        """The decisions of the run to replay, in order; the first one is the strategy that it began with.

        Raises:
            DataError: the event log does not exist or has no decisions.
        """
        if not self.replay:
            return ()
        events = (e for e in read_events(Path(self.replay)) if e["event"] == "decide")
        by_review = {e["review"]: RecordedDecision(e["called"], e["strategy"], tuple(e["shares"])) for e in events}
        if not by_review:
            raise DataError(f"{self.replay} has no decisions to replay; give the event log of a run with auto")
        return tuple(by_review[review] for review in sorted(by_review))

    @cached_property
    def budget(self) -> TrialBudget:
        return TrialBudget(self.share, self.grace)


def _defaults_of(policy: object) -> Sequence[str]:
    if isinstance(policy, Ladder):
        return RUNGS
    from stretto.autotune.policies import ARMS, Bandit  # noqa: PLC0415  (few scripts need it)

    return ARMS if isinstance(policy, Bandit) else split(DEFAULT_STRATEGIES)


def _uses_servers(strategy: str) -> bool:
    parsed: Strategy = parse(strategy, "strategy")
    return isinstance(parsed.exchange, ServerOptions)


def parse_strategy_or_auto(strategy: Strategy | Auto | str) -> Strategy | Auto:
    """Parses a strategy or ``"auto"``; values that are parsed already are checked and returned.

    Raises:
        UsageError: it is neither.
    """
    found: Strategy | Auto = parse_or_check(strategy, requested_kind(strategy))
    return found
