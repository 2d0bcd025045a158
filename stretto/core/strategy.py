"""A synchronization strategy as an immutable value, and the Protocols of its parts."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from typing import TYPE_CHECKING, ClassVar, Literal, Protocol

from stretto.core.codec import Codec, CodecState
from stretto.core.collective import Collective, PeerAveraging

if TYPE_CHECKING:
    from torch import Tensor

Signal = Literal["gradient", "pseudo_gradient"]
"""What a strategy sends: gradients, or the change in the weights since the last exchange."""


class Schedule(Protocol):
    """Determines at which steps the agents exchange, and which part of the parameters."""

    kind: ClassVar[str] = "schedule"

    def __hash__(self) -> int: ...
    @property
    def fragments(self) -> int:
        """Number of fragments that the parameters are divided into, which are exchanged in turn. 0: no parameters are
        exchanged, only the record of trained samples.
        """
        ...

    def due(self, step: int) -> bool:
        """Return True if an exchange starts after ``step``."""
        ...

    def fragment_at(self, step: int) -> int:
        """Return the index of the fragment that is exchanged after ``step``, at which an exchange is due."""
        ...


class OuterOptimizer(Protocol):
    """Computes from the mean over agents what to subtract from the shared weights, as in DiLoCo.

    It works on flat pieces of the model, each with a state of its own. It is not told the shapes of the parameters. An
    optimizer of this package that needs them gets them through ``update_for()`` in ``strategies/outer_step.py``.
    All agents compute the step, so equal arguments must give equal bits.
    """

    kind: ClassVar[str] = "outer"

    def init(self, like: Tensor) -> CodecState:
        """Return the first state for a piece with the size and dtype of ``like``; None if there is nothing to keep."""
        ...

    def update(self, mean: Tensor, state: CodecState, part: float = 1.0) -> tuple[Tensor, CodecState]:
        """Return the step to subtract from the weights, and the new state.

        Args:
            mean: the mean gradient or pseudo-gradient of one piece, in one dimension.
            part: below 1 if ``mean`` comes from only some agents: their fraction of a full round.
        """
        ...

    def momentum_of(self, state: CodecState) -> Tensor | None:
        """Return the momentum in ``state``, scaled like a mean, for the next strategy; None if there is none."""
        ...

    def state_from_momentum(self, velocity: Tensor) -> CodecState:
        """Return a state with this momentum, as far as this optimizer keeps one."""
        ...


class WeightUpdate(Protocol):
    """Determines when and how the new shared weights replace an agent's own weights."""

    kind: ClassVar[str] = "landing"

    @property
    def behind(self) -> int:
        """Number of steps that agents train while an exchange is in progress."""
        ...

    def apply(self, current: Tensor, at_start: Tensor, shared_before: Tensor, shared_after: Tensor) -> Tensor:
        """Return this agent's new weights.

        Args:
            current: its weights now.
            at_start: its weights when the exchange started, from which the pseudo-gradient was computed.
            shared_before: the shared weights before this exchange.
            shared_after: the shared weights after it.
        """
        ...


@dataclass(frozen=True, slots=True)
class PeerAveragingPlan:
    """Averaging with some peers between two synchronizations of all agents.

    Attributes:
        schedule: the steps at which it happens.
        mixing: how the peers average.
        behind: if True, agents train on meanwhile, and the change is added when the next averaging is due.
    """

    schedule: Schedule
    mixing: PeerAveraging
    behind: bool = False


@dataclass(frozen=True, kw_only=True)
class Strategy:
    """A synchronization strategy. Immutable, hashable, and equal if its parts are equal.

    Attributes:
        signal: what is exchanged: gradients, or pseudo-gradients (last synchronized weights minus own
            weights).
        schedule: when.
        exchange: the collective that averages.
        codec: compresses what is sent.
        outer: the outer optimizer.
        landing: how the result is applied to an agent's own weights.
        beside: additional averaging with some peers, if any.
        text: the canonical text, which :func:`stretto.parse` reads.
    """

    kind: ClassVar[str] = "strategy"

    signal: Signal
    schedule: Schedule
    exchange: Collective
    codec: Codec
    outer: OuterOptimizer
    landing: WeightUpdate
    beside: PeerAveragingPlan | None = None
    text: str = field(compare=False)

    def __str__(self) -> str:
        return self.text

    @cached_property
    def digest(self) -> str:
        """Short hash of the text."""
        return hashlib.blake2s(self.text.encode(), digest_size=8).hexdigest()


def steps_between(schedule: Schedule) -> int:
    """Return the number of steps between two exchanges of the same parameter.

    >>> from stretto.strategies.schedules import Every, Staggered
    >>> steps_between(Every(16)), steps_between(Staggered(64, 4))
    (16, 64)
    """
    dues = (step for step in count() if schedule.due(step))
    first = next(dues)
    return next(step for step in dues if schedule.fragment_at(step) == schedule.fragment_at(first)) - first
