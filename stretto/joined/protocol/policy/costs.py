"""Predicts the seconds of a step."""

from __future__ import annotations

from msgspec.structs import replace

from stretto.hooks.shared.cycles import COMMON_STEPS, LEAST_STEPS
from stretto.hooks.shared.tiles import BUCKETS, EXACT
from stretto.joined.protocol.policy import cadence, constants
from stretto.joined.protocol.policy.values import LEAST_BITS, Candidate, Measurements, UpdateWork


def predict(measured: Measurements, candidate: Candidate) -> float:
    if candidate.way == "alone":
        return measured.alone
    work = measured.work[candidate.way]
    if candidate.has_local_steps:
        steps = cadence.STEPS_WITH_TURNS if candidate.way == "turns" else measured.step
        update = _time_local_step(measured, work.computing, steps)
    else:
        update = work.computing + work.all_reduces * time_all_reduce(measured, candidate.bits, work.hidden)
    return max(work.computing * work.per_step, update * work.per_step + work.excess)


def predict_progress(measured: Measurements, candidate: Candidate) -> float:
    """Return the seconds for as much progress as the script makes in a step alone."""
    efficiency = 1.0 if candidate.way == "alone" else measured.work[candidate.way].efficiency
    return predict(measured, candidate) / efficiency


def find_efficiency(noise_scale: float | None, batches: int) -> float:
    """Return the progress of an update of so many batches, over that of as many steps (McCandlish et al., 2018)."""
    return 1.0 if noise_scale is None else (1 + noise_scale) / (batches + noise_scale)


def time_all_reduce(measured: Measurements, bits: int, hidden: float = 0.0) -> float:
    """All buckets but the last can travel in the ``hidden`` seconds of a backward pass."""
    bits = max(bits, min(measured.sizes))
    sending = measured.sizes[bits] / measured.rate
    if measured.sizes[bits] < measured.sizes[EXACT]:
        sending += measured.sizes[EXACT] * LEAST_BITS / EXACT / constants.CODEC_RATE
    fixed = constants.LATENCIES * measured.latency + constants.FIXED_SECONDS
    return fixed + max(sending - hidden, sending / BUCKETS)


def _time_local_step(measured: Measurements, computing: float, steps: int) -> float:
    weights = measured.sizes[EXACT] / 4
    costs = cadence.Costs(
        step=computing,
        exchange=time_all_reduce(measured, LEAST_BITS) + weights * constants.OUTER_STEP_SECONDS,
        delays=cadence.delays_of_round(measured.latency),
        copies=weights * constants.COPY_SECONDS,
    )
    return costs.of_step(cadence.choose(costs, steps=steps))


def describe_work(computing: float, micro_batches: float, all_reduces: int, *, overlaps: bool = True) -> UpdateWork:
    """Return the work of a machine that computes so many micro-batches. Only the last one hides an all-reduce."""
    hidden = constants.BACKWARD * computing / max(micro_batches, all_reduces)
    return UpdateWork(computing=computing, all_reduces=all_reduces, hidden=hidden * overlaps)


def spread_over_cycle(work: UpdateWork, length: int, steps_per_epoch: int) -> UpdateWork:
    """Return the work with turns. A step that all machines compute takes as long as a cycle, as does a cut cycle."""
    common = (COMMON_STEPS + 1) / steps_per_epoch if steps_per_epoch else 0.0
    per_step = 1.0 if 0 < steps_per_epoch < LEAST_STEPS else common + (1 - common) / length
    return replace(work, computing=work.computing + constants.IDLE_SECONDS * (length - 1), per_step=per_step)
