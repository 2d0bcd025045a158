"""Decides whether the all-reduce costs so much time that the default changes to DiLoCo."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean, median
from typing import Final

from stretto.joined.protocol import events
from stretto.joined.protocol.sharing import Timing

_TOLERATED: Final = 1.1
"""The time of a step with an all-reduce, relative to a local step."""
CLEARLY_SLOWER: Final = 1.5
"""The same limit for a probe, and for only a few timings."""
_FEW_TIMINGS: Final = 3


def find_excessive(timings: Sequence[Timing]) -> float | None:
    """Return how many times as long a step takes with the all-reduce, if that is too much."""
    if len(timings) < _FEW_TIMINGS or len(timings[-1].computing) < 2:
        return None
    recent = min(_measure([timing]) for timing in timings[-_FEW_TIMINGS:])
    if recent > CLEARLY_SLOWER:
        return recent
    usual = _measure(timings)
    return usual if len(timings) == events.KEPT_TIMINGS and usual > _TOLERATED else None


def _measure(timings: Sequence[Timing]) -> float:
    # The slowest fifth of the steps may include an evaluation.
    usual = sorted(timings, key=lambda x: max(x.computing.values()))[: len(timings) - len(timings) // 5]
    synchronous = fmean(max(x.computing.values()) for x in usual) + median(x.exchange for x in timings)
    # With local steps, a machine that is slow in one step can be quick in the next.
    local = max(fmean(x.computing[machine] for x in usual) for machine in usual[0].computing)
    return synchronous / max(local, 1e-6)
