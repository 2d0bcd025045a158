"""The networks on which ``strategy="auto"`` is compared, constant and changing ones.

None of their rates, delays, losses, slowdowns and schedules was used to choose the constants of
:mod:`stretto.autotune`. Change them before the comparison is repeated with other constants.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final

from msgspec import Struct

from stretto.lab import Laboratory


class Network(Struct, frozen=True, kw_only=True):
    """The links of four hosts, or only that of ``host`` while the others have those of :data:`FAST`.

    Attributes:
        slow: slowdown of agent 3.
    """

    rate: str
    delay: str
    loss: str = "0"
    host: int | None = None
    slow: float = 1.0

    def __str__(self) -> str:
        whose = "" if self.host is None else f"host {self.host}: "
        loss = f", {self.loss} loss" if self.loss != "0" else ""
        return f"{whose}{self.rate}, {self.delay}{loss}" + f", agent 3 {self.slow:g} times slower" * (self.slow > 1)

    def apply(self, lab: Laboratory) -> None:
        """Sets the links of an emulated network."""
        others = self if self.host is None else FAST
        lab.set(rate=others.rate, delay=others.delay, loss=others.loss)
        if self.host is not None:
            lab.set(self.host, rate=self.rate, delay=self.delay, loss=self.loss)


FAST: Final = Network(rate="400mbit", delay="1.5ms")
NETWORKS: Final[Mapping[str, Network]] = {
    "fast": FAST,
    "two sites": Network(rate="60mbit", delay="16ms"),
    "homes": Network(rate="25mbit", delay="35ms"),
    "far": Network(rate="12mbit", delay="60ms", loss="0.2%"),
    "weak link": Network(rate="6mbit", delay="12ms", host=2),
    "slow agent": Network(rate="400mbit", delay="1.5ms", slow=3.0),
}


class Schedule(Struct, frozen=True):
    """A changing network: the time in seconds at which each network begins. The last one stays."""

    changes: tuple[tuple[float, str], ...]

    def __str__(self) -> str:
        first, *later = self.changes
        return ", ".join((first[1], *(f"{name} from {at:g} s" for at, name in later)))

    def phases(self) -> Iterator[tuple[float, str]]:
        """Yields the duration of each network and its name."""
        for (begin, name), (end, _) in pairwise((*self.changes, (float("inf"), ""))):
            yield end - begin, name


SCHEDULES: Final[Sequence[Schedule]] = (
    Schedule(((0.0, "homes"), (9.0, "fast"))),
    Schedule(((0.0, "fast"), (5.0, "far"), (14.0, "fast"))),
    Schedule(((0.0, "slow agent"), (8.0, "two sites"), (17.0, "weak link"))),
)
