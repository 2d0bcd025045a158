"""Which positions of an order belong to which machine."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction
from itertools import compress, cycle
from typing import TypeVar

T = TypeVar("T")


class Interleaving:
    """A cycle in which the machines alternate. The places of each one are spread evenly over it.

    >>> [list(Interleaving(machine, (3, 1)).select(range(8))) for machine in (0, 1)]
    [[0, 1, 3, 4, 5, 7], [2, 6]]

    Attributes:
        part: this machine's part of the data.
        period: the length of the cycle.
        owners: the machine of each position in the cycle.
    """

    def __init__(self, machine: int, shares: Sequence[int]) -> None:
        counts = [shard // math.gcd(*shares) for shard in shares]
        due = sorted(((2 * place + 1) / count, owner) for owner, count in enumerate(counts) for place in range(count))
        self.owners = [owner for _, owner in due]
        self._is_own = [owner == machine for owner in self.owners]
        self._own = list(compress(range(len(due)), self._is_own))
        self.part = Fraction(len(self._own), len(due))
        self.period = len(due)
        self.are_equal = len(due) == len(shares)

    def select(self, order: Iterable[T]) -> Iterator[T]:
        return compress(order, cycle(self._is_own))

    def label(self, order: Iterable[T]) -> Iterator[tuple[T, bool]]:
        """Yield each item, and whether it is this machine's."""
        return zip(order, cycle(self._is_own))

    def count(self, length: int) -> int:
        """Return how many of the first ``length`` positions are this machine's."""
        return length // self.period * len(self._own) + bisect_left(self._own, length % self.period)

    def position(self, place: int) -> int:
        """Return the position of this machine's place with this number."""
        return place // len(self._own) * self.period + self._own[place % len(self._own)]

    def end(self, place: int) -> int:
        """Return the position after a place. A machine's last place in a cycle extends to the end of that cycle."""
        cycles, rest = divmod(place + 1, len(self._own))
        return self.position(place) + 1 if rest else cycles * self.period
