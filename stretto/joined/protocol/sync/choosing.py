"""How the default synchronizes shared steps: with the least rounding that costs little time, or else by local steps.

Only the time of the all-reduce counts. Local steps would also hide that machines wait for each other, but that gain
does not justify another model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, median
from typing import Final

from stretto.hooks.messages.gradients import Gradients
from stretto.hooks.shared.tiles import BUCKETS, EXACT, Precision
from stretto.joined.protocol.events import KEPT_TIMINGS
from stretto.joined.protocol.sharing import Timing
from stretto.joined.protocol.trade_offs import is_worth_another_model

LEAST_BITS: Final = 4
LOCAL_STEPS: Final = 0
"""Stands for them among numbers of bits."""
_TOLERATED: Final = {EXACT: 0.1, 8: 0.05, LEAST_BITS: 0.55}
"""By how much a step may be longer than with 4 bits. Those must keep about two thirds of the speed of local steps."""
FEW_TIMINGS: Final = 3
# Factors on the tolerances: to round more after only a few timings, and to round less.
_CLEARLY_SLOWER: Final = 1.5
_CLEARLY_FASTER: Final = 0.6
# Local steps begin after only a few timings if a whole all-reduce, or just its sending, takes longer than this.
_URGENT_SECONDS: Final = 0.25
_URGENT_SENDING_SECONDS: Final = 0.125
_HOPELESS_SECONDS: Final = 10.0
_APART_SECONDS: Final = 0.25
_APART_FRACTION: Final = 0.5
_DELAYS: Final = 3
"""Those of the statuses, of the way to the owner of a tile, and of the way back."""
_FIXED_SECONDS: Final = 0.003
# The first steps are exact if sending takes this long at most, on any link and on a fast one.
_FIRST_SECONDS: Final = 0.1
_FIRST_SECONDS_ON_FAST_LINK: Final = 1.0
_FAST_RATE: Final = 50e6
CODEC_RATE: Final = 150e6
"""The bytes of 4-bit tiles that a slow processor encodes, sums and decodes in a second. A probe has none."""
_MAX_ROUNDINGS: Final = 3
"""A plain loop that accumulates rounds its sum again after each backward pass. With more passes, it needs 8 bits."""


@dataclass(frozen=True)
class AllReduceCosts:
    """An all-reduce takes ``fixed`` seconds, and sends ``rate`` bytes in each further one. ``sizes`` are by bits.

    All buckets but the last can travel in the ``hidden`` seconds of a backward pass.
    """

    sizes: Mapping[int, int]
    fixed: float
    rate: float
    hidden: float = 0.0

    @classmethod
    def from_timing(
        cls, sizes: Mapping[int, int], nbytes: int, seconds: float, delay: float, hidden: float = 0.0
    ) -> AllReduceCosts:
        fixed = min(seconds, _DELAYS * delay + _FIXED_SECONDS)
        waited = max(1e-6, seconds - fixed)
        return cls(sizes, fixed, max(1, nbytes) / min(waited + hidden, waited * BUCKETS), hidden)

    @classmethod
    def on_link(cls, sizes: Mapping[int, int], rate: float, delay: float, hidden: float = 0.0) -> AllReduceCosts:
        return cls(sizes, _DELAYS * delay + _FIXED_SECONDS, rate, hidden)

    def seconds(self, bits: int) -> float:
        sending = self.sizes[bits] / self.rate
        return self.fixed + max(sending - self.hidden, sending / BUCKETS)

    def slowdown(self, bits: int, computing: float) -> float:
        """Return how many times as long a step takes with the all-reduce."""
        return 1 + self.seconds(bits) / max(1e-6, computing)


def count_bytes(offer: Gradients) -> dict[int, int]:
    all_tiles = [tiles for own in offer.tiles for bucket in own for tiles in bucket]
    return {bits: Precision(bits, offer.is_double).count_bytes(*all_tiles) for bits in _TOLERATED}


def least_bits(all_reduces: int, *, orthogonalizes: bool) -> int:
    """``all_reduces``: those of a step. With Muon, 4 bits raised the loss of a regression by 30% or more."""
    return 8 if all_reduces > _MAX_ROUNDINGS or orthogonalizes else LEAST_BITS


def limit_rounding(sizes: Mapping[int, int], least: int) -> dict[int, int]:
    """Return sizes by which fewer than the ``least`` bits save nothing."""
    return {bits: sizes[max(bits, least)] for bits in sizes}


def choose(costs: AllReduceCosts, computing: float, margin: float = 1.0) -> int:
    """Return the bits for steps that compute for this many seconds.

    >>> sizes = {32: 84_000_000, 8: 24_000_000, 4: 14_000_000}
    >>> [choose(AllReduceCosts(sizes, 0.01, rate), 1.0) for rate in (1e9, 300e6, 125e6, 12.5e6)]
    [32, 8, 4, 0]
    """
    least = costs.slowdown(LEAST_BITS, computing)
    if least > 1 + margin * _TOLERATED[LEAST_BITS]:
        return LOCAL_STEPS
    return next(
        bits for bits, more in _TOLERATED.items() if costs.slowdown(bits, computing) <= least * (1 + margin * more)
    )


def choose_first(costs: AllReduceCosts) -> int:
    """A first step warms up, and its time says nothing about later ones. So only the link decides."""
    limit = _FIRST_SECONDS_ON_FAST_LINK if costs.rate >= _FAST_RATE else _FIRST_SECONDS
    return EXACT if costs.seconds(EXACT) - costs.seconds(LEAST_BITS) <= limit else LEAST_BITS


def is_hopeless(costs: AllReduceCosts, computing: float) -> bool:
    """A long all-reduce is not tried if even the first step, which is the slowest, is too short for it."""
    return costs.seconds(LEAST_BITS) > _HOPELESS_SECONDS and choose(costs, computing) == LOCAL_STEPS


def prefers_apart(seconds: Mapping[int, float], computing: float) -> bool:
    """Return whether the first steps do without an all-reduce of these seconds, until they are timed.

    If they are shared after all, that may cost a copy of the optimizer state. So the link must give cause for doubt.
    """
    return seconds.get(EXACT, 0.0) > _APART_SECONDS and seconds[EXACT] > _APART_FRACTION * computing


def can_return(costs: AllReduceCosts, computing: float) -> bool:
    """Return whether local steps should end."""
    return choose(costs, computing, _CLEARLY_FASTER) != LOCAL_STEPS


def review(timings: Sequence[Timing], bits: int, sizes: Mapping[int, int], delay: float) -> int:
    """Return the bits for the next steps, after all-reduces with these ``bits``. Outliers change nothing."""
    if len(timings) < FEW_TIMINGS:
        return bits
    best, *_, worst = sorted(timings[-FEW_TIMINGS:], key=lambda timing: timing.exchange)
    costs, computing = estimate(timings, bits, sizes, delay)
    recent = estimate(timings[-FEW_TIMINGS:], bits, sizes, delay)[1]
    at_best = AllReduceCosts.from_timing(sizes, sizes[bits], best.exchange, delay, best.hidden)
    # A loader's workers deliver in bursts. Most steps are then short, but local steps would wait for data too.
    on_average = fmean(max(timing.computing.values()) for timing in timings)
    if (chosen := choose(at_best, recent, _CLEARLY_SLOWER)) < bits:
        if chosen == LOCAL_STEPS and _is_urgent(at_best) and choose(at_best, on_average) == LOCAL_STEPS:
            return LOCAL_STEPS
        if bits > LEAST_BITS:
            return max(LEAST_BITS, choose(at_best, recent))
    if len(timings) == KEPT_TIMINGS and (chosen := choose(costs, computing)) < bits:
        return max(chosen, min(LEAST_BITS, choose(costs, on_average)))
    at_worst = AllReduceCosts.from_timing(sizes, sizes[bits], worst.exchange, delay, worst.hidden)
    return max(bits, choose(at_worst, min(max(timing.computing.values()) for timing in timings), _CLEARLY_FASTER))


def estimate_best(timings: Sequence[Timing], bits: int, sizes: Mapping[int, int], delay: float) -> AllReduceCosts:
    """Return the costs by the quickest all-reduce, which other programs on the machines have disturbed least."""
    best = min(timings, key=lambda timing: timing.exchange)
    return AllReduceCosts.from_timing(sizes, sizes[bits], best.exchange, delay, best.hidden)


def limit_to_worthwhile(bits: int, wanted: int, costs: AllReduceCosts, all_reduces_left: int) -> int:
    """Return the ``wanted`` bits, unless local steps or the first rounding would save only seconds."""
    if wanted == LOCAL_STEPS and is_worth_another_model(costs.seconds(LEAST_BITS), all_reduces_left):
        return LOCAL_STEPS
    wanted = max(wanted, LEAST_BITS)
    saved = costs.seconds(EXACT) - costs.seconds(wanted)
    return wanted if bits != EXACT or is_worth_another_model(saved, all_reduces_left) else EXACT


def _is_urgent(costs: AllReduceCosts) -> bool:
    sending = costs.sizes[LEAST_BITS] / costs.rate
    return costs.seconds(LEAST_BITS) > _URGENT_SECONDS or sending > _URGENT_SENDING_SECONDS


def estimate(
    timings: Sequence[Timing], bits: int, sizes: Mapping[int, int], delay: float
) -> tuple[AllReduceCosts, float]:
    """Return the usual costs, and the seconds that the slowest machine usually computes."""
    usual = sorted(timings, key=lambda timing: timing.exchange)[len(timings) // 2]
    costs = AllReduceCosts.from_timing(sizes, sizes[bits], usual.exchange, delay, usual.hidden)
    return costs, median(max(timing.computing.values()) for timing in timings)
