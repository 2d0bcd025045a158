"""Chooses how many turns each machine has in a cycle, by the machines' speeds."""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from stretto.hooks.shared.cycles import MOST_BATCHES
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Report

_MOST_TURNS: Final = 4
_GAIN: Final = 1.1
"""Other turns must be this many times as fast. Smaller gains may be noise."""
NOISE_SECONDS: Final = 0.02
"""Added to each measured time, so that very short steps count as equal."""


def may_accumulate(state: RunState, report: Report) -> bool:
    """Return whether a machine can have several turns for one update. Its steps must have a single backward pass."""
    return report.data.recipe.micro_batches == state.all_reduce.all_reduces == 1 and len(report.optimizers) <= 1


def complete_times(measured: Mapping[int, float], machines: Collection[int]) -> dict[int, float]:
    """Return the seconds of a step for each machine. One that was not timed is taken to be like the others."""
    usual = statistics.median(measured.values() or [1.0])
    return {machine: measured.get(machine, usual) for machine in machines}


def pad_times(seconds: Mapping[int, float]) -> dict[int, float]:
    return {machine: own + NOISE_SECONDS for machine, own in seconds.items()}


@dataclass(frozen=True)
class Dealer:
    """The choice of turns among the machines whose steps take these ``seconds``.

    Attributes:
        machines: the number of places in an assignment.
        may_accumulate: whether a machine can add up the gradients of several turns.
        kept: a machine that gets a turn, however slow it is.
        limit: the most turns of a cycle, even if some machines then get none.
    """

    seconds: Mapping[int, float]
    machines: int
    may_accumulate: bool
    kept: int | None = None
    limit: int | None = None

    def deal(self, present: tuple[int, ...] = ()) -> tuple[int, ...]:
        """Return the turns of each machine. The ``present`` ones stay, unless others are clearly better.

        >>> [Dealer({0: 1.0, 1: slow}, 2, may_accumulate=True).deal() for slow in (1.1, 2.1, 20.0)]
        [(1, 1), (2, 1), (1, 0)]
        >>> Dealer({0: 1.05, 1: 1.0, 2: 1.0}, 3, may_accumulate=True, limit=2).deal()
        (0, 1, 1)
        """
        fastest = sorted(self.seconds, key=lambda machine: (machine != self.kept, self.seconds[machine], machine))
        best = tuple(int(machine in fastest[: self.limit]) for machine in range(self.machines))
        holders = {machine for machine, count in enumerate(present) if count}
        is_possible = holders and holders <= self.seconds.keys() and (self.may_accumulate or max(present) == 1)
        if is_possible and self.kept in (None, *holders) and sum(present) <= (self.limit or sum(present)):
            is_as_many = sum(present) == sum(best) < len(self.seconds)
            best = present if is_as_many or self.time_step(present) < self.time_step(best) else best
        for other in self._list_candidates():
            if self.time_step(best) > _GAIN * self.time_step(other):
                best = other
        return best

    def time_step(self, turns: tuple[int, ...]) -> float:
        """Return the seconds of computing for each step of a cycle."""
        return max(count * self.seconds[machine] for machine, count in enumerate(turns) if count) / sum(turns)

    def _list_candidates(self) -> list[tuple[int, ...]]:
        """Add one turn after the other, each for the machine that would finish it first."""
        counts = range(1, 1 + (_MOST_TURNS if self.may_accumulate else 1))
        ends = sorted((count * own, machine, count) for machine, own in self.seconds.items() for count in counts)
        turns = [int(machine == self.kept and machine in self.seconds) for machine in range(self.machines)]
        candidates = []
        for _, machine, count in ends:
            turns[machine] = count
            if sum(turns) <= (self.limit or max(MOST_BATCHES, len(self.seconds))):
                candidates.append(tuple(turns))
        return candidates
