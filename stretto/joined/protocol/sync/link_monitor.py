"""Measures the link, and turns that into the default's changes of rounding and of mode. All machines do so together."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.shared.tiles import EXACT, Precision, Tiles
from stretto.joined.protocol import events
from stretto.joined.protocol.events import apply
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import GradientBuffer, Group, Host
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.sharing import Timing
from stretto.joined.protocol.status import Participant, Status
from stretto.joined.protocol.sync import choosing
from stretto.joined.protocol.sync.choosing import LEAST_BITS, LOCAL_STEPS, AllReduceCosts
from stretto.joined.protocol.sync.contributions import Offers
from stretto.joined.protocol.trade_offs import expect_steps_left, is_worth_another_model

_UNPROBED_BYTES: Final = 1 << 20
# A probe grows by this factor between these sizes, until it takes this long beyond many times the delays.
_GROWTH: Final = 4
_MIN_BYTES: Final = 1 << 16
_MAX_BYTES: Final = 16 << 20
_PROBE_SECONDS: Final = 0.25
_PROBE_DELAYS: Final = 10
_TILE_NUMEL: Final = 64
_BYTES_PER_WEIGHT: Final = {EXACT: 4.0, LEAST_BITS: 0.6}
_SUDDEN_JAM: Final = 100
"""A link that has only just become slow is taken to stay so for this many all-reduces."""
_PROBING: Final = 0.01
"""The part of the time of local steps that probes may take."""


class LinkMonitor:
    """Measures the link, and chooses the bits of the gradients by it. ``config`` returns that of the run."""

    def __init__(self, host: Host, group: Group, gradients: GradientBuffer, config: Callable[[], RunConfig]) -> None:
        self._host = host
        self._group = group
        self._gradients = gradients
        self._config = config

    def must_begin(self, state: RunState, offers: Offers, machines: int) -> bool:
        """Return whether the measurements say nothing.

        So it is if a run is new or resumed, has unfrozen much, or has lost or regained its only link.
        """
        own = state.all_reduce
        if not own.bits or _count_bytes(offers)[EXACT] > 2 * own.sizes[EXACT]:
            return True
        if self._config().options.gradient_bits is not None:
            return False
        return bool(own.seconds) if machines == 1 else not own.seconds and own.sizes[EXACT] > _UNPROBED_BYTES

    def begin(self, state: RunState, offers: Offers, machines: int) -> RunState:
        """Choose the bits without timings. A lone machine sends nothing."""
        sizes = _count_bytes(offers)
        bits = self._config().options.gradient_bits
        if bits is not None or machines == 1 or sizes[EXACT] <= _UNPROBED_BYTES:
            return apply(state, events.BitsChosen(bits or EXACT, sizes, {}))
        costs, _ = self._probe(sizes, state.delay)
        self._gradients.note_link(state.delay, costs.rate)
        left = _count_all_reduces_left(state)
        bits = choosing.limit_to_worthwhile(EXACT, choosing.choose_first(costs), costs, left)
        state = apply(state, _choose(max(bits, self._find_least_bits(offers, 1)), costs))
        computing = max(offer.seconds for offer in offers.values())
        is_hopeless = choosing.is_hopeless(costs, computing) and self._allows_local_steps(state)
        if is_hopeless and is_worth_another_model(costs.seconds(LEAST_BITS), left):
            return apply(state, _blame_link(costs, computing))
        return state

    def review(self, state: RunState, statuses: Sequence[Status], offers: Offers) -> RunState:
        """Before an all-reduce, judge the last one beside the time that the machines have computed since."""
        measured = [status.all_reduce_seconds for status in statuses if status.all_reduce_seconds]
        if not measured or len(offers) < 2:
            return state
        # In an early sum, all but the last machine have also waited for backward passes.
        measured.sort(key=lambda x: x.waited)
        last = measured[0 if any(offer.overlap for offer in offers.values()) else len(measured) // 2]
        timing = Timing(last.waited + state.delay, {machine: x.seconds for machine, x in offers.items()}, last.hidden)
        state = apply(state, events.AllReduceTimed(timing))
        own = state.all_reduce
        sizes = choosing.limit_rounding(own.sizes, self._find_least_bits(offers, own.all_reduces))
        costs, computing = choosing.estimate(own.timings[-choosing.FEW_TIMINGS :], own.bits, sizes, state.delay)
        bits = self._config().options.gradient_bits or _review_bits(state, sizes, self._allows_local_steps(state))
        if bits == LOCAL_STEPS:
            return apply(state, _choose(own.bits, costs), _blame_link(costs, computing))
        all_reduces = max(own.all_reduces, *(offer.ordinal + 1 for offer in offers.values()))
        return apply(state, _choose(max(bits, self._find_least_bits(offers, all_reduces)), costs))

    def _allows_local_steps(self, state: RunState) -> bool:
        return not (state.use.avoids_local_steps or self._config().keeps_training)

    def _find_least_bits(self, offers: Offers, all_reduces: int) -> int:
        named_bits = self._config().options.gradient_bits
        if self._gradients.is_in_memory and named_bits in (None, EXACT):
            return EXACT
        orthogonalizes = any(offer.orthogonalizes for offer in offers.values())
        return choosing.least_bits(all_reduces, orthogonalizes=orthogonalizes and named_bits is None)

    def look_for_recovery(self, state: RunState, participants: Sequence[Participant]) -> RunState:
        """Before a round of local steps, probe the link if that is due."""
        own = state.all_reduce
        active = [one for one in participants if not state.of(one.machine).is_behind]
        if own.probe_step is None or len(active) < 2 or len({one.global_step for one in active}) > 1:
            return state
        if self._config().keeps_training:  # (the run was resumed without --fastest)
            return apply(state, events.LinkRecovered())
        step = active[0].global_step
        if step < own.probe_step or 0 <= (state.last_step or 0) - step < MIN_INTERVAL:
            return state
        costs, seconds = self._probe(own.sizes, state.delay)
        computing = max(1e-6, *(one.report.step_seconds for one in active)) / own.all_reduces
        if choosing.can_return(self._add_codec(costs), _time_cycle(state, active) / own.all_reduces or computing):
            return apply(state, events.LinkRecovered(), _choose(choosing.choose_first(costs), costs))
        pause = min(64 * MIN_INTERVAL, max(MIN_INTERVAL, round(seconds / _PROBING / computing / own.all_reduces)))
        return apply(state, events.ProbePostponed(step + pause))

    def measure(self, state: RunState, weights: int) -> RunState:
        """While one machine trains so many weights, find out what an all-reduce would take."""
        sizes = {bits: round(weights * nbytes) for bits, nbytes in _BYTES_PER_WEIGHT.items()}
        costs, _ = self._probe(sizes, state.delay)
        exact = costs.seconds(EXACT)
        rounded = exact if self._gradients.is_in_memory else min(exact, self._add_codec(costs).seconds(LEAST_BITS))
        return apply(state, events.LinkProbed({EXACT: exact, LEAST_BITS: rounded}))

    def _add_codec(self, costs: AllReduceCosts) -> AllReduceCosts:
        if self._gradients.is_in_memory:
            return costs
        return replace(costs, rate=1 / (1 / costs.rate + 1 / choosing.CODEC_RATE))

    def _probe(self, sizes: Mapping[int, int], delay: float) -> tuple[AllReduceCosts, float]:
        """Return the costs, and the seconds of the probe. It grows, since both TCP and the memory must warm up."""
        probes = [min(sizes[LEAST_BITS], _MAX_BYTES)]
        while probes[-1] >= _GROWTH * _MIN_BYTES:
            probes.append(probes[-1] // _GROWTH)
        total = 0.0
        for nbytes in reversed(probes):
            begun = self._host.now()
            tiles = Tiles(_TILE_NUMEL, 1, max(1, nbytes // (4 * _TILE_NUMEL)))
            self._gradients.all_reduce(None, [((tiles,),)], Precision(), len(self._group.labels))
            seconds = min(gather(self._group, self._host.now() - begun, float).values()) + delay
            total += seconds
            if seconds > _PROBE_SECONDS + _PROBE_DELAYS * delay:
                break
        return AllReduceCosts.from_timing(sizes, nbytes, seconds, delay), total


def _time_cycle(state: RunState, active: Sequence[Participant]) -> float:
    """Return what the busiest machine computes in a cycle; 0 without turns. Its mean step may be of earlier turns."""
    turns = dict(enumerate(state.sharing.assignments[-1].turns)) if state.sharing.has_turns else {}
    return max(turns.get(one.machine, 0) * one.report.whole_seconds for one in active)


def _review_bits(state: RunState, sizes: Mapping[int, int], allows_local_steps: bool) -> int:
    own = state.all_reduce
    wanted = choosing.review(own.timings, own.bits, sizes, state.delay)
    if not allows_local_steps:
        wanted = max(wanted, LEAST_BITS)
    if state.use.is_undivided and state.use.needs_timing:
        return own.bits  # If one machine takes over, it has exactly the script's model.
    if wanted >= own.bits:
        return wanted if own.step >= own.keeps_rounding_until else own.bits
    left = _count_all_reduces_left(state)
    lasting = choosing.estimate_best(own.timings, own.bits, sizes, state.delay)
    recent = choosing.estimate_best(own.timings[-choosing.FEW_TIMINGS :], own.bits, sizes, state.delay)
    return min(
        choosing.limit_to_worthwhile(own.bits, wanted, lasting, left),
        choosing.limit_to_worthwhile(own.bits, wanted, recent, min(left, _SUDDEN_JAM)),
    )


def _count_all_reduces_left(state: RunState) -> int:
    """Only the first round tells the length of a training. Until then, a choice is for one interval."""
    own = state.all_reduce
    step = max(own.step, state.global_step)
    left = expect_steps_left(step, state.last_step, state.use.times.epoch_end)
    return own.all_reduces * (left // state.sharing.cycle_length if state.round else MIN_INTERVAL)


def _count_bytes(offers: Offers) -> dict[int, int]:
    return choosing.count_bytes(max(offers.values(), key=lambda offer: len(offer.tiles)))


def _choose(bits: int, costs: AllReduceCosts) -> events.BitsChosen:
    return events.BitsChosen(bits, dict(costs.sizes), {other: costs.seconds(other) for other in costs.sizes})


def _blame_link(costs: AllReduceCosts, computing: float) -> events.ObstacleFound:
    return events.ObstacleFound(because(Cause.SLOW_LINK, costs.slowdown(LEAST_BITS, computing)))
