"""Chooses the machines' fractions of a shared step by their speeds."""

from __future__ import annotations

import heapq
import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from stretto.hooks.shared.assignments import Assignment, assign_step, fit
from stretto.hooks.shared.recipes import SLICES, TURNS, Recipe
from stretto.joined.protocol.status import Participant

# Other fractions must make a step this many times as fast, and this much shorter. Smaller gains may be noise.
_GAIN: Final = 1.08
_GAIN_SECONDS: Final = 0.03
_REMEMBERED_STEPS: Final = 512
"""A machine that was too slow for any fraction is tried again after these."""


def update_speeds(
    speeds: Mapping[int, tuple[float, int]], participants: Sequence[Participant], global_step: int
) -> dict[int, tuple[float, int]]:
    """Return the whole steps that each machine would make in a second, with the step of that measurement."""
    found = {machine: speed for machine, speed in speeds.items() if global_step - speed[1] < _REMEMBERED_STEPS}
    for one in participants:
        if one.report.is_first:
            found.pop(one.machine, None)
        elif (work := one.report.work) is not None and work.seconds > 0:
            found[one.machine] = work.fraction / work.seconds, global_step
        elif one.report.whole_seconds and one.machine not in found:
            found[one.machine] = 1 / one.report.whole_seconds, global_step
    return found


def update_whole_speeds(
    speeds: Mapping[int, tuple[float, int]], participants: Sequence[Participant], global_step: int
) -> dict[int, tuple[float, int]]:
    """The same for turns, by whole steps only. A try costs some of those, so a very slow machine waits longer."""
    total = sum(speed for speed, _ in speeds.values())
    found = {
        m: (own, step) for m, (own, step) in speeds.items() if global_step - step < _REMEMBERED_STEPS * total / own
    }
    for one in participants:
        if one.report.is_first:
            found.pop(one.machine, None)
        elif one.report.whole_seconds:
            found[one.machine] = 1 / one.report.whole_seconds, global_step
    return found


@dataclass(frozen=True, kw_only=True)
class Balancer:
    """Divides a step of ``micro_batches``, each of which can be cut into ``slices``.

    Attributes:
        machines: the number of fractions in an assignment.
        is_synchronous: whether each step waits for all machines. Then it does not help to take turns with an odd
            micro-batch.
        kept: a machine that gets a fraction, however slow it is.
    """

    micro_batches: int
    slices: int
    machines: int
    is_synchronous: bool = False
    kept: int | None = None

    def by_shares(self, shares: Mapping[int, float]) -> tuple[float, ...]:
        return self._fit(shares, self._rank(shares, ()))

    def by_speeds(
        self, ready: Collection[int], measured: Mapping[int, float], present: tuple[float, ...]
    ) -> tuple[float, ...]:
        """Return the fractions of the ``ready`` machines. The ``present`` ones stay, unless others are much better."""
        usual = statistics.median(measured.values() or [1.0])
        speeds = {machine: measured.get(machine, usual) for machine in sorted(ready)}
        holders = [machine for machine, fraction in enumerate(present) if fraction]
        ranked = self._rank(speeds, holders)
        best = self._fit(dict.fromkeys(ranked, 1.0), ranked)
        if set(holders) <= set(ready) and len(holders) == len(ranked):
            best = present = self._make_feasible(present)
        for count in range(len(ranked), 0, -1):
            ideal = 1 / sum(speeds[machine] for machine in ranked[:count])
            if not _is_gain(_find_seconds(best, speeds), ideal):
                break
            fractions = present if set(holders) == set(ranked[:count]) else best
            for other in (fractions, self._fit(speeds, ranked[:count])):
                if _is_gain(_find_seconds(best, speeds), _find_seconds(other, speeds)):
                    best = other
        return best

    def _make_feasible(self, fractions: tuple[float, ...]) -> tuple[float, ...]:
        """The first fractions are fixed before the shape of a step is known."""
        fitted = fit(fractions, self.micro_batches, self.slices)
        return fractions if all(map(math.isclose, fractions, fitted, strict=False)) else fitted

    def _rank(self, speeds: Mapping[int, float], holders: Collection[int]) -> list[int]:
        """Return the fastest machines, as many as a step can feed."""
        ranked = sorted(speeds, key=lambda machine: (-speeds[machine] * (_GAIN if machine in holders else 1), machine))
        ranked.sort(key=lambda machine: machine != self.kept)
        return ranked[: self.micro_batches * self.slices]

    def _fit(self, speeds: Mapping[int, float], chosen: Sequence[int]) -> tuple[float, ...]:
        sizes = {machine: speeds[machine] for machine in chosen}
        if self.is_synchronous and len(chosen) <= self.micro_batches and len(set(sizes.values())) > 1:
            sizes = _count_out(self.micro_batches, sizes)
        return fit([sizes.get(machine, 0.0) for machine in range(self.machines)], self.micro_batches, self.slices)


def find_workloads(recipe: Recipe, division: str, machines: int) -> tuple[float, float]:
    """Return the largest fraction that one of these equal machines has on average, and in a single step."""
    count = 1 if division == TURNS else recipe.micro_batches
    slices = recipe.slices if division == SLICES else 1
    balancer = Balancer(micro_batches=count, slices=slices, machines=machines)
    assignment = Assignment(0, balancer.by_shares(dict.fromkeys(range(machines), 1.0)))
    parts = (assign_step(assignment, machine, 0, count, count) for machine in range(machines))
    samples = max(len(part.micro_batches) * len(part.slice(slices, slices, 0)) for part in parts)
    return max(assignment.fractions), samples / (count * slices)


def _count_out(micro_batches: int, speeds: Mapping[int, float]) -> dict[int, float]:
    """Give each machine one batch, and each further batch to the machine that would finish it first."""
    counts = dict.fromkeys(speeds, 1.0)
    finishing = sorted((2 / speed, machine) for machine, speed in speeds.items())
    for _ in range(micro_batches - len(speeds)):
        machine = finishing[0][1]
        counts[machine] += 1
        heapq.heapreplace(finishing, ((counts[machine] + 1) / speeds[machine], machine))
    return counts


def _is_gain(before: float, after: float) -> bool:
    return before > max(_GAIN * after, after + _GAIN_SECONDS)


def _find_seconds(fractions: Sequence[float], speeds: Mapping[int, float]) -> float:
    return max(fraction / speeds[machine] for machine, fraction in enumerate(fractions) if fraction)
