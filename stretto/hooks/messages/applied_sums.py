"""Keeps a rank's :class:`AppliedSums` in the header of its shared memory, where they outlast the rank.

Two places take turns, so a rank that is killed while it writes leaves the earlier values whole.
"""

from __future__ import annotations

from struct import Struct
from typing import Final

from .gradients import AppliedSums
from .rounds import APPLIED_SUMS

_VALUES: Final = Struct("5qd")
_FIRST_PLACE: Final = 32 * 8
_SECOND_PLACE: Final = 40 * 8


def write(header: memoryview, sums: AppliedSums) -> None:
    place = _SECOND_PLACE if header[APPLIED_SUMS] == _FIRST_PLACE else _FIRST_PLACE
    _VALUES.pack_into(header, place, *vars(sums).values())
    header[APPLIED_SUMS] = place


def read(header: memoryview) -> AppliedSums | None:
    place = header[APPLIED_SUMS]
    return AppliedSums(*_VALUES.unpack_from(header, place)) if place else None
