"""Gives the code that a replay repeats the random numbers that it has drawn at first.

A replay skips the model and most batches. If those draw, the generators are wrong when a sampler, a stream or the loop
draws next, and so is the order that follows. So the save has their states from before each such *stretch* of code.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from .generators import GENERATORS, count_draws, encode

MAX_STRETCHES: Final = 512
"""Each takes some kilobytes."""


class Place(NamedTuple):
    """Names a stretch. ``owner`` is the number of a loader, or 0 for the loop."""

    owner: int
    step: int
    number: int
    part: int


class Drawer:
    """Code that draws in several stretches. While nothing else draws from a generator, its first state suffices."""

    def __init__(self) -> None:
        self._left: dict[str, Any] = {}
        self.shared: set[str] = set()

    def find_needed(self, before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
        """Note a stretch, and return the names of the generators whose states a repetition needs."""
        drawn = [name for name, state in before.items() if after.get(name, state) != state]
        self.shared.update(name for name in drawn if self._left.get(name, before[name]) != before[name])
        needed = [name for name in drawn if name in self.shared or name not in self._left]
        self._left |= {name: after[name] for name in drawn}
        return needed

    @property
    def latest(self) -> dict[str, str]:
        """The states in which it has left the generators from which it has drawn."""
        return {name: encode(state) for name, state in self._left.items()}


class Draws:
    """The kept stretches of a rank.

    When room runs out, the oldest of the most frequent kind goes. A *kind* is the amount of draws, which tells the
    noise of each step from the shuffle of each epoch.

    Attributes:
        dropped: by owner, how many stretches of its kind there were when the rarest one was dropped.
        is_replaying: whether the script has yet to arrive at its save.
    """

    def __init__(self) -> None:
        self._kept: dict[Place, tuple[str, dict[str, str]]] = {}
        self.dropped: dict[int, int] = {}
        self.is_replaying = False

    def begin(self, place: Place, *, with_devices: bool = False) -> dict[str, Any]:
        """Call it before a stretch, and give the result to :meth:`end`."""
        if (kept := self._kept.get(place)) is not None and self.is_replaying:
            GENERATORS.write(kept[1])
        return {} if self.is_replaying else GENERATORS.peek(with_devices=with_devices)

    def end(self, place: Place, drawer: Drawer, before: Mapping[str, Any]) -> None:
        after = GENERATORS.peek(with_devices="device 0" in before) if before else {}
        if needed := drawer.find_needed(before, after):
            amounts = [count_draws(before[name], after[name]) for name in needed]
            kind = f"loader {min(place.part, 3)}" if place.owner else f"{needed} {amounts}"
            self.add(place, kind, {name: encode(before[name]) for name in needed})

    def add(self, place: Place, kind: str, states: dict[str, str]) -> None:
        self._kept[place] = kind, states
        if len(self._kept) > MAX_STRETCHES:
            kept = list(self._kept.items())  # (a thread may add one)
            [(kind, count)] = Counter(other for _, (other, _) in kept).most_common(1)
            oldest = next(place for place, (other, _) in kept if other == kind)
            self._kept.pop(oldest, None)
            self.dropped[oldest.owner] = min(count, self.dropped.get(oldest.owner, count))

    def forget(self, owner: int, step: int, number: int) -> None:
        """Drop the stretches of a pass that leaves nothing behind."""
        self._kept = {place: x for place, x in list(self._kept.items()) if place[:3] != (owner, step, number)}

    def describe(self, unfinished: Mapping[Place, Mapping[str, Any]]) -> dict[str, Any]:
        """``unfinished``: what :meth:`begin` has returned for the stretch in which the save is made."""
        kept = {place: ("", {name: encode(x) for name, x in before.items()}) for place, before in unfinished.items()}
        return {"kept": [(*place, *x) for place, x in (self._kept | kept).items()], "dropped": dict(self.dropped)}

    def foresee(self, described: Mapping[str, Any]) -> None:
        self._kept = {Place(*place): (kind, states) for *place, kind, states in described["kept"]}
        self.dropped = described["dropped"]
