"""Which micro-batches and samples of a shared step belong to which machine. All machines compute the same.

If a step has at least as many micro-batches as there are machines, each machine gets whole micro-batches. Otherwise the
machines form *groups*. Each group gets whole micro-batches, and each of its machines a slice of them.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from itertools import accumulate
from typing import Final

from ..encoding import Message

_TICKS: Final = 2 * 987
"""The parts of a sample or a micro-batch in which the edges between the machines are counted."""
_GOLDEN: Final = 2 * 610
"""In ticks. Its multiples spread evenly, so an odd micro-batch goes to each machine in turn."""


@dataclass(frozen=True)
class Assignment(Message):
    """From step ``start`` on, the machines train these ``fractions`` of each step. The fractions add up to 1.

    If it ``is_whole``, no batch is sliced. Each machine computes all of it, to time that, and counts with its fraction.
    If it has ``turns``, each machine trains so many whole steps of each cycle instead (``cycles.py``).
    """

    start: int
    fractions: tuple[float, ...]
    is_whole: bool = False
    turns: tuple[int, ...] = ()

    @classmethod
    def of_turns(cls, start: int, turns: tuple[int, ...]) -> Assignment:
        """A single machine needs no turns."""
        fractions = tuple(count / sum(turns) for count in turns)
        return cls(start, fractions, turns=turns if max(fractions) < 1 else ())

    @classmethod
    def to_one(cls, machine: int, machines: int) -> Assignment:
        return cls(0, tuple(float(other == machine) for other in range(max(machines, machine + 1))))

    @property
    def workers(self) -> frozenset[int]:
        """The machines that have a fraction."""
        return frozenset(machine for machine, fraction in enumerate(self.fractions) if fraction)

    @property
    def cycle_length(self) -> int:
        return sum(self.turns) or 1

    def round_up(self, step: int) -> int:
        """Return the first step, from this one on, that begins a cycle."""
        return step + (self.start - step) % self.cycle_length

    def fraction_of(self, machine: int) -> float:
        return self.fractions[machine] if machine < len(self.fractions) else 0.0


def assignment_at(assignments: Sequence[Assignment], step: int) -> Assignment:
    for assignment in reversed(assignments):
        if assignment.start <= step:
            return assignment
    return assignments[0]


@dataclass(frozen=True)
class StepAssignment:
    """What one machine trains of a step.

    Attributes:
        micro_batches: their numbers in the step. A step may be too short for all machines.
        group, place: the fractions of the machines that slice these micro-batches, and which of them is this machine's.
    """

    micro_batches: range = range(0)
    group: tuple[float, ...] = (1.0,)
    place: int = 0

    @property
    def slice_fraction(self) -> float:
        """The fraction that this machine has of each of its micro-batches, on average."""
        return self.group[self.place] / sum(self.group)

    def slice(self, samples: int, batch_size: int, number: int) -> range:
        """Return this machine's samples of a batch, which may be shorter than ``batch_size``."""
        return _cut(samples, self.group, self.place, number, least_slice(batch_size, len(self.group)))


def least_slice(batch_size: int, machines: int) -> int:
    """Batch norm refuses a single sample, so a slice has two if the batches are large enough."""
    return 2 if batch_size >= 2 * machines else 1


def assign_step(assignment: Assignment, machine: int, step: int, micro_batches: int, usual: int) -> StepAssignment:
    """Return a machine's work in a step of so many ``micro_batches``. A whole step has the ``usual`` number.

    >>> [len(assign_step(Assignment(0, (1 / 3,) * 3), 0, step, 8, 8).micro_batches) for step in range(1, 7)]
    [3, 2, 3, 3, 2, 3]
    """
    if not assignment.fraction_of(machine):
        return StepAssignment()
    groups = _form_groups(assignment.fractions, usual)
    own = next(group for group in groups if machine in group)
    sizes = tuple(math.fsum(assignment.fractions[m] for m in group) for group in groups)
    place = groups.index(own)
    if step % 2:  # (a sampler may sort the batches of a step by length)
        sizes = sizes[::-1]
        place = len(groups) - 1 - place
    return StepAssignment(
        _cut(micro_batches, sizes, place, step // 2), tuple(assignment.fractions[m] for m in own), own.index(machine)
    )


def fit(speeds: Sequence[float], micro_batches: int, batch_size: int) -> tuple[float, ...]:
    """Return the fractions that come closest to these speeds. Each machine with a speed has something in each step.

    >>> fit([10, 10, 1, 0], 4, 1)
    (0.375, 0.375, 0.25, 0.0)
    """
    groups = _form_groups(speeds, micro_batches)
    fractions = [0.0] * len(speeds)
    quotas = _find_quotas(micro_batches, tuple(math.fsum(speeds[m] for m in group) for group in groups), 1)
    for group, quota in zip(groups, quotas, strict=True):
        slices = _find_quotas(batch_size, tuple(speeds[m] for m in group), least_slice(batch_size, len(group)))
        for machine, samples in zip(group, slices, strict=True):
            fractions[machine] = float(quota * samples / (micro_batches * batch_size))
    return tuple(fractions)


def _form_groups(fractions: Sequence[float], micro_batches: int) -> list[list[int]]:
    machines = [machine for machine, fraction in enumerate(fractions) if fraction]
    size = math.ceil(len(machines) / micro_batches)
    return [machines[first : first + size] for first in range(0, len(machines), size)]


def _cut(count: int, sizes: tuple[float, ...], place: int, number: int, least: int = 1) -> range:
    takers = min(len(sizes), max(1, count // least))
    if place >= takers:
        return range(0)
    edges = _find_edges(count, sizes[:takers], min(least, count))
    shift = (number * _GOLDEN + _TICKS // 2) % _TICKS
    return range((edges[place] + shift) // _TICKS, (edges[place + 1] + shift) // _TICKS)


@lru_cache(256)
def _find_edges(count: int, sizes: tuple[float, ...], least: int) -> list[int]:
    """Return them in whole ticks."""
    return [0, *(int(edge * _TICKS) for edge in accumulate(_find_quotas(count, sizes, least)))]


def _find_quotas(count: int, sizes: tuple[float, ...], least: int) -> list[Fraction]:
    """Divide ``count`` in proportion. Fractions are exact, so every version of Python rounds them alike."""
    exact = [Fraction(size) for size in sizes]
    quotas = {}
    left = Fraction(count)
    total = sum(exact)
    for place in sorted(range(len(sizes)), key=sizes.__getitem__):
        quotas[place] = max(Fraction(least), left * exact[place] / total)
        left -= quotas[place]
        total -= exact[place]
    return [quotas[place] for place in range(len(sizes))]
