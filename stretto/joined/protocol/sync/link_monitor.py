"""Probes the link, and sets the exchange that the policy has chosen. All machines do so together."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from stretto.hooks.messages.gradients import Gradients
from stretto.hooks.messages.offers import Offers
from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol import events
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.policy import candidates, choice, constants, costs
from stretto.joined.protocol.policy.values import (
    ALL_BITS,
    LEAST_BITS,
    Candidate,
    DivisionDecision,
    Measurements,
    Permissions,
    UpdateWork,
)
from stretto.joined.protocol.ports import Group, Host, Transfers
from stretto.joined.protocol.run_state import MIN_INTERVAL, RunConfig, RunState
from stretto.joined.protocol.sharing import ProbedLink

# A probe grows by this factor between these sizes, until it takes this long beyond many times the latency.
_GROWTH: Final = 4
_MIN_BYTES: Final = 1 << 16
_MAX_BYTES: Final = 16 << 20
_PROBE_SECONDS: Final = 0.25
_PROBE_LATENCIES: Final = 10
_STEPS_UNTIL_TIMED: Final = 5
_BYTES_PER_WEIGHT: Final = {EXACT: 4.0, 8: 1.1, LEAST_BITS: 0.6}


class LinkMonitor:
    """The probes of one machine. ``config`` returns that of the run."""

    def __init__(self, host: Host, group: Group, transfers: Transfers, config: Callable[[], RunConfig]) -> None:
        self._host = host
        self._group = group
        self._transfers = transfers
        self._config = config

    def must_begin(self, state: RunState, offers: Offers, machines: int) -> bool:
        """Return whether a run is new or resumed, has unfrozen much, or has lost or regained its only link."""
        own = state.all_reduce
        if not own.bits or count_bytes(*offers.values())[EXACT] > 2 * own.sizes[EXACT]:
            return True
        return self._config().options.gradient_bits is None and (machines == 1) != (own.link.machines == 1)

    def begin(self, state: RunState, offers: Offers, machines: int) -> RunState:
        """Set the bits until the steps are timed. A first step warms up, so only a far too slow link changes them."""
        config = self._config()
        state = events.note_sizes(state, count_bytes(*offers.values()))
        if bits := config.options.gradient_bits:
            return events.choose_bits(state, bits, {})
        state = self.limit_bits(self.probe(state, machines, state.global_step), offers)
        work = UpdateWork(computing=max(1e-6, *(offer.seconds for offer in offers.values())))
        measured = Measurements(
            alone=work.computing,
            work={"steps": work},
            sizes=candidates.limit_sizes(state.all_reduce.sizes, state.least_bits),
            rate=state.all_reduce.link.rate,
            latency=state.delay,
            steps_left=_STEPS_UNTIL_TIMED if config.may_train_alone else MIN_INTERVAL,
        )
        allowed = Permissions(way="steps", may_change_model=not config.may_train_alone)
        first = choice.choose(measured, allowed, DivisionDecision(candidate=Candidate("steps"))).candidate
        decided = max(LEAST_BITS, state.use.decision.candidate.bits)  # (local steps wait for this new probe's round)
        bits = min(first.bits, decided) if machines > 1 else EXACT
        return set_exchange(state, measured, Candidate("steps", bits))

    def limit_bits(self, state: RunState, offers: Offers) -> RunState:
        """Raise the bits to those that these gradients need."""
        named = self._config().options.gradient_bits
        all_reduces = max(state.all_reduce.all_reduces, *(offer.ordinal + 1 for offer in offers.values()))
        orthogonalizes = named is None and any(offer.orthogonalizes for offer in offers.values())
        least = candidates.least_bits(all_reduces, orthogonalizes=orthogonalizes)
        if named:
            return events.choose_bits(state, max(least, named), {})
        return events.limit_bits(state, EXACT if self._transfers.is_in_memory else least)

    def probe(self, state: RunState, machines: int, step: int, weights: int = 0) -> RunState:
        """Measure the rate. A machine that trains alone offers no gradients, but its weights tell if they grow."""
        sizes = state.all_reduce.sizes
        if not sizes or state.use.trainer is not None:
            guessed = {bits: round(weights * nbytes) for bits, nbytes in _BYTES_PER_WEIGHT.items()}
            sizes = sizes if sizes and guessed[EXACT] <= 2 * sizes[EXACT] else guessed
            state = events.note_sizes(state, sizes)
        link = ProbedLink(machines, step)
        if self._transfers.is_in_memory:
            link = ProbedLink(machines, step, constants.MEMORY_RATE / machines, overlaps=False)
        elif machines > 1 and (nbytes := state.all_reduce.sizes[EXACT]) >= _MIN_BYTES:
            link = ProbedLink(machines, step, *self._time_sums(nbytes, state.delay))
            self._transfers.note_link(state.delay, link.rate)
        return events.note_link(state, link)

    def _time_sums(self, most_bytes: int, latency: float) -> tuple[float, float]:
        """Return the rate, and the seconds of the probe. It grows, since both TCP and the memory must warm up."""
        probes = [min(most_bytes, _MAX_BYTES)]
        while probes[-1] >= _GROWTH * _MIN_BYTES:
            probes.append(probes[-1] // _GROWTH)
        total = 0.0
        for nbytes in reversed(probes):
            begun = self._host.now()
            self._transfers.probe(nbytes)
            seconds = min(gather(self._group, self._host.now() - begun, float).values()) + latency
            total += seconds
            if seconds > _PROBE_SECONDS + _PROBE_LATENCIES * latency:
                break
        return nbytes / max(1e-6, seconds - constants.LATENCIES * latency), total


def set_exchange(state: RunState, measured: Measurements, chosen: Candidate) -> RunState:
    """Return the state with these bits. Local steps begin or end in a round."""
    seconds = {bits: costs.time_all_reduce(measured, bits) for bits in ALL_BITS}
    state = events.choose_bits(state, max(chosen.bits, min(measured.sizes)), seconds)
    if not chosen.has_local_steps:
        return events.clear_obstacle(state) if state.all_reduce.blames_link else state
    work = measured.work[chosen.way]
    slowdown = 1 + work.all_reduces * seconds[LEAST_BITS] / work.computing
    return events.note_obstacle(state, because(Cause.SLOW_LINK, slowdown))


def count_bytes(*offers: Gradients) -> dict[int, int]:
    """Return the size of their sum, by bits."""
    by_rank = max((offer.sizes for offer in offers), key=len)
    return {bits: sum(sizes.by_bits[bits] for sizes in by_rank) for bits in ALL_BITS}
