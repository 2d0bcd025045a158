"""Keeps a rank's :class:`AppliedSums` in the header of its shared memory, where they outlast the rank.

Two places take turns, so a rank that is killed while it writes leaves the earlier values whole.
"""

from __future__ import annotations

import time
from struct import Struct
from typing import Final

from .gradients import AppliedSums
from .rounds import APPLIED_SUMS

_VALUES: Final = Struct("5q2d")
_FIRST_PLACE: Final = 32 * 8
_SECOND_PLACE: Final = 40 * 8


def write(header: memoryview, sums: AppliedSums) -> None:
    place = _SECOND_PLACE if header[APPLIED_SUMS] == _FIRST_PLACE else _FIRST_PLACE
    _VALUES.pack_into(header, place, *vars(sums).values(), time.monotonic())
    header[APPLIED_SUMS] = place


def read(header: memoryview) -> AppliedSums | None:
    place = header[APPLIED_SUMS]
    return AppliedSums(*_VALUES.unpack_from(header, place)[:-1]) if place else None


def read_time(header: memoryview) -> float:
    """Return when the last one was applied, by ``time.monotonic``; 0 if none was."""
    place = header[APPLIED_SUMS]
    return _VALUES.unpack_from(header, place)[-1] if place else 0.0
