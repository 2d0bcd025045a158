"""The spread of a result over seeds, and what may be concluded from it."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

FEWEST_SEEDS: Final = 3
"""With two seeds, the ranges of two equally good strategies are apart one time in three; with three, one in ten."""


class Spread(msgspec.Struct, frozen=True):
    """The median, minimum and maximum over several runs."""

    median: float
    least: float
    most: float

    @classmethod
    def of(cls, values: Sequence[float]) -> Spread:
        return cls(statistics.median(values), min(values), max(values))

    def overlaps(self, other: Spread) -> bool:
        return self.least <= other.most and other.least <= self.most

    def describe(self, scale: float = 1, digits: int = 1) -> str:
        """Returns the median, and the range if there is one.

        >>> Spread(0.5, 0.25, 0.75).describe(100), Spread(1200, 1200, 1200).describe(digits=0)
        ('50.0 (25.0 to 75.0)', '1,200')
        """
        median, least, most = (f"{scale * x:,.{digits}f}" for x in (self.median, self.least, self.most))
        return median if least == most else f"{median} ({least} to {most})"


def conclude(measure: str, better: str, spreads: Mapping[str, Spread], *, is_higher_better: bool) -> str:
    """Returns a sentence that calls a strategy better only than those whose range is apart from its own.

    Args:
        better: the word for that, such as "faster".
        spreads: of at least two strategies, by name.
    """
    best, *others = sorted(spreads, key=lambda name: spreads[name].median, reverse=is_higher_better)
    close = [name for name in others if spreads[name].overlaps(spreads[best])]
    beaten = [name for name in others if name not in close]
    if not beaten:
        return f"{measure}: the differences are within the spread of the seeds, so no strategy is called {better}."
    rest = f" Its difference to {' and '.join(close)} is within the spread of the seeds." if close else ""
    return f"{measure}: each run of {best} was {better} than each run of {' and '.join(beaten)}.{rest}"
