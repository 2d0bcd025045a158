"""The one function that chooses, for a run, its explanations, its forecast and the simulator."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol.policy import constants
from stretto.joined.protocol.policy.candidates import list_candidates
from stretto.joined.protocol.policy.costs import predict, predict_progress, time_all_reduce
from stretto.joined.protocol.policy.values import Candidate, DivisionDecision, Measurements, Permissions


def choose(measured: Measurements, allowed: Permissions, present: DivisionDecision) -> DivisionDecision:
    """Return how the next steps are divided and exchanged."""
    times = _predict_all(measured, allowed)
    own = present.candidate
    best = _find_best(measured, allowed, times, own)
    lost = 0.0
    if best != own and own in times and present.seconds and not measured.has_spares:
        lost = present.lost + _find_saving(measured, times, own, best) * max(0, measured.step - present.step)
        if lost < min(constants.LEAST_SAVED_SECONDS, constants.PATIENCE * measured.step * measured.alone):
            best = own
    others = [seconds for other, seconds in times.items() if other.way != best.way and not other.needs_permission]
    return DivisionDecision(
        candidate=best,
        step=measured.step,
        seconds=predict(measured, best),
        otherwise=min(others, default=0.0),
        gain_of_fastest=0.0 if allowed.may_change_model else _find_gain_of_fastest(measured, best),
        needs_noise=_needs_noise(measured, allowed, present),
        lost=lost if best == own else 0.0,
    )


def _predict_all(measured: Measurements, allowed: Permissions) -> dict[Candidate, float]:
    return {one: predict_progress(measured, one) for one in list_candidates(measured, allowed)}


def _needs_noise(measured: Measurements, allowed: Permissions, present: DivisionDecision) -> bool:
    """The noise is measured from the start, so that it is known by the first turn."""
    if not allowed.wants_fastest or "turns" not in measured.work:
        return False
    noisy = replace(measured, is_noisy=True, step=max(measured.step, constants.FIRST_TURN))
    times = _predict_all(noisy, allowed)
    return present.needs_noise or _find_best(noisy, allowed, times, present.candidate).way == "turns"


def _find_best(
    measured: Measurements, allowed: Permissions, times: Mapping[Candidate, float], present: Candidate
) -> Candidate:
    """Of the candidates that repay the change, a later one must beat the best earlier one by its margin."""
    best, *later = (one for one in times if present not in times or _repays(measured, times, present, one))
    for other in later:
        gain = _find_margin(measured, best, other, present)
        is_risky = _list_risks(other, allowed) - _list_risks(best, allowed) - _list_risks(present, allowed)
        saves_enough = (times[best] - times[other]) * measured.steps_left >= constants.LEAST_SAVED_SECONDS
        if times[best] >= gain * times[other] and (saves_enough or not is_risky):
            best = other
    return best


def _list_risks(candidate: Candidate, allowed: Permissions) -> set[str]:
    """``--fastest`` has accepted quantization, and the gradient noise guards turns. Nothing guards local SGD."""
    found = {"quantization": candidate.bits < EXACT and not allowed.wants_fastest, "local": not candidate.bits}
    return {name for name, applies in found.items() if applies}


def _find_margin(measured: Measurements, earlier: Candidate, later: Candidate, present: Candidate) -> float:
    """Return the speedup that the later candidate needs. That is less for what the run already does."""
    if later.has_local_steps:
        useful = constants.FASTEST_GAIN.begin if present.has_local_steps else constants.FASTEST_GAIN.stay
        has_useful_turns = earlier.way == "turns" and measured.alone >= useful * predict(measured, earlier)
        margin = constants.LOCAL_GAIN if has_useful_turns else constants.FASTEST_GAIN
        return margin.stay if present.has_local_steps else margin.begin
    margin = constants.CLEAR_GAIN
    if later.way == earlier.way:
        return margin.stay if present.bits <= later.bits else margin.begin
    if later.way == "turns":
        margin = constants.TURNS_GAIN
    elif measured.slices_batch_norm:
        margin = constants.BATCH_NORM_GAIN
    return margin.stay if present.way == later.way else margin.begin


def _find_saving(
    measured: Measurements, times: Mapping[Candidate, float], present: Candidate, other: Candidate
) -> float:
    """Return what a change saves in a step. A return to an earlier candidate is also worth the margin."""
    order = list(times)
    is_return = order.index(other) < order.index(present)
    return times[present] * (_find_margin(measured, other, present, present) if is_return else 1) - times[other]


def _repays(measured: Measurements, times: Mapping[Candidate, float], present: Candidate, other: Candidate) -> bool:
    if other.way == present.way:
        return other == present or (measured.steps_left > 0 and _find_saving(measured, times, present, other) > 0)
    cost = constants.CHANGE_SECONDS
    if measured.has_spares:
        cost = constants.RESTART_SECONDS + constants.STATE_COPIES * time_all_reduce(measured, EXACT)
    return _find_saving(measured, times, present, other) * measured.steps_left >= cost


def _find_gain_of_fastest(measured: Measurements, chosen: Candidate) -> float:
    later = replace(measured, is_noisy=True)
    if not 0 < measured.last_step <= constants.SHORT_RUN:
        later = replace(later, step=max(measured.step, constants.SHORT_RUN), steps_left=constants.LONG_RUN)
    allowed = Permissions(may_change_model=True)
    times = _predict_all(later, allowed)
    best = _find_best(later, allowed, times, chosen)
    return measured.alone / times[best] if best.needs_permission else 0.0
