"""Lets a replay repeat what a plain loop has drawn itself, such as the order of ``torch.randperm()``. See ``draws``.

Its stretches lie in *gaps*, which reach from a backward pass or an update to the next forward pass. Loaders and
evaluations cut a gap into parts.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from threading import get_ident
from typing import Any, Final

from ..shared.devices import is_capturing
from .draws import Drawer, Draws, Place
from .shards import Seat

_REGULAR: Final = 32
"""What a loop draws so often in the same amount serves only the next step."""


class LoopDraws:
    """The gaps of a plain loop that trains alone."""

    def __init__(self, seat: Seat, draws: Draws) -> None:
        self._streams = seat.streams
        self._controller = seat.controller
        self._draws = draws
        self._drawer = Drawer()
        self._place = Place(0, 0, 0, 0)
        self._thread: int | None = None
        """The one that is in a gap."""
        self._before: dict[str, Any] = {}

    @property
    def is_incomplete(self) -> bool:
        """Whether a stretch was dropped that may have been a shuffle."""
        return self._draws.dropped.get(0, _REGULAR) < _REGULAR

    @property
    def unfinished(self) -> dict[Place, dict[str, Any]]:
        return {self._place: self._before} if self._before else {}

    def begin_gap(self) -> None:
        """What lies between a backward pass and an update belongs to no gap, since the optimizer may draw."""
        self._leave()
        step = self._controller.counter.global_step
        self._place = Place(0, step, self._place.number + 1 if step == self._place.step else 0, 0)
        self._begin_part()

    def _begin_part(self) -> None:
        if self._controller.training.is_alone and self._streams.keeps_all and not is_capturing():
            self._thread = get_ident()
            self._before = self._draws.begin(self._place, with_devices=True)

    def end_gap(self) -> None:
        if self._before and not is_capturing():
            self._draws.end(self._place, self._drawer, self._before)
        self._leave()

    def _leave(self) -> None:
        self._before = {}
        self._thread = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """A replay may skip what happens inside."""
        if self._thread != get_ident():
            yield
            return
        self.end_gap()
        try:
            yield
        finally:
            self._place = self._place._replace(part=self._place.part + 1)
            self._begin_part()
