"""Assigns the remaining samples of an epoch to agents, step by step.

Samples are named by their *position* in the epoch's shuffled order. Sets of positions are ascending ``(start, stop)``
ranges (:data:`Ranges`).

The R remaining positions are cut into S steps, and the batch of each step into one part per agent. With n agents and a
global batch of G = n x batch_size, S = ceil(R / G). Batch sizes differ by at most one sample, and the smaller batches
come first. With a batch_size below 3 all batches are full instead, except the last.
So the rest of an epoch is always divided as it was at first,
after any number of steps. An agent that resumes or joins in the middle needs no history to compute the same batches.
With a batch_size of at least 4 the global batches depend on G alone: n agents train the same ones as a single process
with batch size G.

Within a batch of k samples, an agent whose shares are the a-th to b-th of c gets the positions floor(k a / c) up to
floor(k b / c). Parts are therefore proportional to the shares within one sample. Where parts differ in size, an agent's
gradient is weighted by the size of its part, so that the mean over agents is the exact mean over samples.

Batch normalization fails on a batch of one sample. So if a part would be a single sample, and batch_size is not 1, the
batch is divided in pairs, and parts are proportional within two samples. A single sample is assigned only if it is the
only one left, the last one of a stream, or the last one of an odd number with a batch_size of 2.

A part may be empty if fewer than two samples per agent remain, or if an agent's share is small. The agent's
gradient then has weight 0. It still takes part in the step, since the others wait for it in the collective.

With equal shares no part exceeds ``batch_size``. With unequal shares, faster agents get more by design.

Runs that earlier versions have saved go on by their rule, which is not *bounded*: S is at most floor(R / (n m)), with
m = min(2, batch_size), and the last agent gets the odd sample. With a batch_size below 3 a part may then be larger.

If positions are *whole batches*, batch_size is 1 and shares are equal. Then S = ceil(R / n), and no part has more than
one of them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import cached_property
from itertools import accumulate, pairwise
from statistics import median
from typing import Final

import msgspec
from msgspec import Struct

from stretto.errors import UsageError

type Ranges = tuple[tuple[int, int], ...]

UNKNOWN_END: Final = 1 << 62
"""The end position of a stream whose length is not known yet."""


def count_positions(ranges: Iterable[tuple[int, int]]) -> int:
    """Returns the number of positions in ``ranges``."""
    return sum(stop - start for start, stop in ranges)


def slice_ranges(ranges: Ranges, first: int, last: int) -> Ranges:
    """Returns the positions with index ``first`` up to ``last`` (exclusive), counted from the smallest.

    >>> slice_ranges(((0, 3), (10, 20)), 2, 5)
    ((2, 3), (10, 12))
    """
    pieces = []
    for start, stop in ranges:
        if last <= 0:
            break
        if first < stop - start:
            pieces.append((start + max(first, 0), min(stop, start + last)))
        first -= stop - start
        last -= stop - start
    return tuple((start, stop) for start, stop in pieces if start < stop)


def clip_ranges(ranges: Ranges, end: int | None) -> Ranges:
    """Returns the positions below ``end``, or all if ``end`` is None."""
    if end is None:
        return ranges
    return tuple((start, min(stop, end)) for start, stop in ranges if start < end)


def subtract_ranges(ranges: Ranges, removed: Iterable[tuple[int, int]]) -> Ranges:
    """Returns the positions of ``ranges`` that are not in ``removed``, whose ranges must ascend.

    Raises:
        ValueError: Some of ``removed`` is not in ``ranges``.

    >>> subtract_ranges(((0, 3), (10, 20)), [(1, 2), (10, 12)])
    ((0, 1), (2, 3), (12, 20))
    """
    rest: list[tuple[int, int]] = []
    holes = iter(removed)
    hole = next(holes, None)
    for start, stop in ranges:
        while hole is not None and hole[0] < stop:
            if hole[0] < start or hole[1] > stop:
                break
            if start < hole[0]:
                rest.append((start, hole[0]))
            start = hole[1]  # noqa: PLW2901  what remains of this range
            hole = next(holes, None)
        if start < stop:
            rest.append((start, stop))
    if hole is not None:
        raise ValueError(f"positions {hole[0]} to {hole[1] - 1} are not left")
    return tuple(rest)


class Assignment(Struct, frozen=True, forbid_unknown_fields=True, array_like=True, dict=True):
    """The division of some positions of one epoch into steps and, in each step, among agents.

    Its methods are pure functions, so all agents compute the same division.

    Attributes:
        epoch: The epoch of the positions.
        positions: All positions that are assigned.
        shares: Relative amounts of samples, one per agent, by rank.
        batch_size: Samples per agent and step.
        end: Where a stream turned out to end while it was read. Parts end there.
        whole_batches: Whether each position is a whole batch for one agent, and not a sample.
        bounded: Whether parts with equal shares never exceed ``batch_size``.
    """

    epoch: int
    positions: Ranges
    shares: tuple[int, ...]
    batch_size: int
    end: int | None = None
    whole_batches: bool = False
    bounded: bool = False

    @property
    def num_agents(self) -> int:
        """Number of agents."""
        return len(self.shares)

    @cached_property
    def num_steps(self) -> int:
        """Number of steps."""
        full_batches = -(-self._num_positions // (self.num_agents * self.batch_size))
        if self.whole_batches or self.bounded:
            return full_batches
        return max(1, min(full_batches, self._num_positions // (self.num_agents * self.min_part_size)))

    @property
    def min_part_size(self) -> int:
        """Samples in the smallest part that is not empty, if there are that many."""
        return min(2, self.batch_size)

    def batch(self, step: int) -> Ranges:
        """Returns the positions that all agents together train in ``step``."""
        return clip_ranges(self._unclipped_batch(step), self.end)

    def part(self, step: int, rank: int) -> Ranges:
        """Returns the positions that one agent trains in ``step``. May be empty."""
        latest: tuple[int, int, Ranges] = self.__dict__.get("_latest_part", (-1, -1, ()))
        if latest[:2] != (step, rank):  # (it is asked for several times in each step)
            batch = self._unclipped_batch(step)
            boundaries = self._part_boundaries(count_positions(batch))
            part = clip_ranges(slice_ranges(batch, boundaries[rank], boundaries[rank + 1]), self.end)
            self.__dict__["_latest_part"] = latest = step, rank, part
        return latest[2]

    def substitute_batch(self, step: int) -> Ranges:
        """Returns what an agent reads if its part is empty. The resulting gradient has weight 0."""
        return slice_ranges(self.batch(step), 0, self.min_part_size)

    def positions_to_read(self, step: int, rank: int) -> Ranges:
        """Returns what an agent reads in ``step``: its part, or the substitute batch if that is empty."""
        return self.part(step, rank) or self.substitute_batch(step)

    def parts(self, step: int, ranks: Sequence[int]) -> Ranges:
        """Returns the positions that these agents together train in ``step``. ``ranks`` must ascend."""
        if len(ranks) == self.num_agents:
            return self.batch(step)
        return tuple(piece for rank in ranks for piece in self.part(step, rank))

    def share(self, step: int, rank: int) -> float:
        """Returns the weight of an agent's gradient in ``step``.

        The mean over agents of weight x gradient is the mean over samples.
        """
        return count_positions(self.part(step, rank)) * self.num_agents / count_positions(self.batch(step))

    def all_shares(self, step: int) -> tuple[float, ...] | None:
        """Returns :meth:`share` for each agent; None if all agents read the same positions."""
        ranks = range(self.num_agents)
        if all(self.positions_to_read(step, rank) == self.batch(step) for rank in ranks):
            return None
        return tuple(self.share(step, rank) for rank in ranks)

    def ending_at(self, end: int) -> Assignment:
        """Returns this assignment for a stream that turned out to end before position ``end``."""
        return msgspec.structs.replace(self, end=end)

    @cached_property
    def _num_positions(self) -> int:
        return count_positions(self.positions)

    @property
    def _fills_batches(self) -> bool:
        """Whether all steps but the last are full. Even ones would have more parts that are empty, or single."""
        return self.bounded and self.batch_size < 3 and not self.whole_batches

    @cached_property
    def _cumulative_shares(self) -> tuple[int, ...]:
        return (0, *accumulate(self.shares))

    def _part_boundaries(self, size: int) -> list[int]:
        """Returns where the parts of a batch of ``size`` samples begin and end."""
        total = self._cumulative_shares[-1]
        boundaries = [size * share // total for share in self._cumulative_shares]
        if self.min_part_size == 2 and any(b - a == 1 for a, b in pairwise(boundaries)):
            pairs = -(-size // 2) if self._fills_batches else size // 2
            boundaries = [pairs * share // total * 2 for share in self._cumulative_shares[:-1]] + [size]
        return boundaries

    def _unclipped_batch(self, step: int) -> Ranges:
        """Returns the batch of ``step`` as it would be if the stream did not end at ``end``."""
        if self.num_steps == 1 and not step:
            return self.positions
        if self._fills_batches:
            size = self.num_agents * self.batch_size
            return slice_ranges(self.positions, step * size, (step + 1) * size)
        size, num_larger = divmod(self._num_positions, self.num_steps)
        num_smaller = self.num_steps - num_larger
        first = step * size + max(0, step - num_smaller)
        return slice_ranges(self.positions, first, first + size + (step >= num_smaller))


def shares_from_speeds(speeds: Sequence[float], largest: int) -> tuple[int, ...]:
    """Returns integer shares that are proportional to speeds in samples per second.

    The result is in lowest terms: equal speeds give shares of 1.

    Args:
        speeds: One per agent. An agent without a measurement (0, or not finite) gets the median of the others.
        largest: The share of the fastest agent before reduction. With a small value, noise in the measurements does not
            change the shares. Every agent gets at least 1.

    >>> shares_from_speeds([100.0, 52.0, 0.0], largest=4)
    (4, 2, 3)
    """
    if largest < 1:
        raise UsageError(f"the largest share must be at least 1; got {largest}")
    measured = [s for s in speeds if math.isfinite(s) and s > 0]
    if not measured:
        return (1,) * len(speeds)
    fastest, typical = max(measured), median(measured)
    speeds = [s if math.isfinite(s) and s > 0 else typical for s in speeds]
    shares = [max(1, round(s / fastest * largest)) for s in speeds]
    divisor = math.gcd(*shares)
    return tuple(s // divisor for s in shares)
