"""Measures what a step takes on one machine, and what it takes while it is shared."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.shared.assignments import assignment_at
from stretto.hooks.shared.recipes import BATCHES
from stretto.joined.protocol.machine_use import Excess, MachineUse, StepTimes, Window
from stretto.joined.protocol.policy.costs import predict
from stretto.joined.protocol.policy.values import Candidate, Measurements
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Participant, Report

WINDOWS: Final = 2
"""The quickest of so many tells the time of a shared step. Another one may have waited for a lost machine."""
FRESH_STEPS: Final = 256
"""For so many steps, the time of a whole step is taken to hold."""
_LEAST_STEPS: Final = 8
_NOISE_SECONDS: Final = 0.02
_FAR_SLOWER: Final = 2.0
_CLEARLY: Final = 1.2
"""Times that differ by this factor do not just vary."""
_LOAD_SECONDS: Final = 1800.0
"""A way that once was quicker may have suffered from a passing load. After so long, its best time counts again."""


def measure(state: RunState, active: Sequence[Participant]) -> StepTimes:
    """Return the times after a round of these scripts."""
    step = active[0].global_step
    times = state.use.times
    if whole := {one.machine: seconds for one in active if (seconds := _time_whole_step(one.report))}:
        times = replace(times, whole=whole, timed_at=step)
    elif sums := {one.machine: seconds for one in active if (seconds := add_micro_batches(one.report))}:
        # Exchanges may slow the micro-batches down, as on shared cores. So a quicker time holds while it is fresh.
        earlier = times.whole if step - times.timed_at <= FRESH_STEPS else {}
        times = replace(times, whole={machine: min(x, earlier.get(machine, x)) for machine, x in sums.items()})
    passes = [one.report.data.pass_seconds for one in active if one.report.data.pass_seconds]
    times = replace(times, slowness=_find_slowness(times), passes=min(passes, default=times.passes))
    if not state.use.exchanges:
        return replace(times, shared=(), window=Window())
    return _time_shared_steps(state, times, active)


def is_surprising(use: MachineUse, *, is_cheap: bool) -> bool:
    """Return whether the latest shared steps differ so much from their prediction that this is worth a probe."""
    seconds = [*use.times.shared[-1:], use.decision.seconds]
    return max(seconds) > (_CLEARLY if is_cheap else _FAR_SLOWER) * min(seconds)


def add_excess(state: RunState, measured: Measurements, present: Candidate) -> tuple[StepTimes, Measurements]:
    """Note how much longer than predicted the present way takes, and correct all ways that have run."""
    times = state.use.times
    step = measured.step
    found = {way: own for way, own in times.excess.items() if (step - own.step) * measured.alone < _LOAD_SECONDS}
    seconds = {way: max(0.0, own.seconds if way in found else own.least) for way, own in times.excess.items()}
    if times.shared and present.way in measured.work:
        # An earlier window may have had another link than the one that was just probed.
        windows = times.shared[-1:] if state.all_reduce.link.step == step else times.shared
        latest = min(windows) - predict(measured, present)
        if len(windows) == WINDOWS:
            least = min(latest, found[present.way].least) if present.way in found else latest
            times = replace(times, excess=times.excess | {present.way: Excess(latest, least, step)})
        else:
            latest = min(latest, seconds.get(present.way, 0.0))
        seconds[present.way] = latest
    work = {way: replace(own, excess=seconds.get(way, 0.0)) for way, own in measured.work.items()}
    return times, replace(measured, work=work)


def find_fastest(state: RunState, active: Sequence[Participant]) -> Participant:
    """Return the script that would train alone. The leader is preferred, since it has the files."""
    since = {one.machine: state.of(one.machine).admitted_at for one in active}
    leader = min(active, key=lambda one: (one.machine != state.leader, since[one.machine], one.machine))
    whole = state.use.times.whole
    if leader.machine not in whole:
        return leader
    rivals = [one for one in active if one.machine in whole]
    if state.sharing.has_own_loop:  # One that has replayed more than the leader may lack its past.
        rivals = [one for one in rivals if since[one.machine] <= since[leader.machine]]
    fastest = min(rivals, key=lambda one: whole[one.machine])
    return fastest if whole[leader.machine] >= _CLEARLY * (whole[fastest.machine] + _NOISE_SECONDS) else leader


def time_alone(state: RunState, active: Sequence[Participant]) -> float:
    """Return the seconds of that script's step, with the evaluations that others spare it; 0 if unknown."""
    one = find_fastest(state, active)
    if (seconds := state.use.times.whole.get(one.machine)) is None:
        return 0.0
    return seconds + one.report.effort.spared / max(1, one.report.effort.steps)


def _find_slowness(times: StepTimes) -> dict[int, float]:
    fastest = min(times.whole.values(), default=0.0) + _NOISE_SECONDS
    factors = times.slowness | {machine: (own + _NOISE_SECONDS) / fastest for machine, own in times.whole.items()}
    return {machine: factor for machine, factor in factors.items() if factor >= _CLEARLY}


def _time_whole_step(report: Report) -> float:
    return report.work.seconds if report.work is not None and report.work.fraction == 1 else report.whole_seconds


def add_micro_batches(report: Report) -> float:
    """Return the seconds of a whole step; 0 with slices, each of which may take almost as long as its batch."""
    if report.parts is None or report.data.division != BATCHES:
        return 0.0
    return max(0.0, report.parts.divided + report.parts.repeated - report.overhead.step)


def _time_shared_steps(state: RunState, times: StepTimes, active: Sequence[Participant]) -> StepTimes:
    report = min(active, key=lambda one: one.machine).report
    own = state.all_reduce
    bits = own.bits if own.until is None else 0
    conditions = (bits, state.sharing.cycle_length, *sorted(one.machine for one in active))
    begun = times.window
    now = Window(conditions, report.effort.steps, report.effort.waiting)
    if begun.conditions != conditions or begun.steps > now.steps:
        return replace(times, window=now, shared=())
    if _has_whole_batches(state, active[0].global_step):
        return replace(times, window=now)
    steps = now.steps - begun.steps
    least = state.sharing.count_steps(max(_LEAST_STEPS, 0 if own.until is None else state.cadence.interval))
    if report.work is None or steps < least:
        return times
    seconds = report.work.seconds + (now.waiting - begun.waiting) / steps
    return replace(times, window=now, shared=(*times.shared, seconds)[-WINDOWS:])


def _has_whole_batches(state: RunState, step: int) -> bool:
    """They go on after their timing, for as many steps as the loaders have read ahead."""
    assignments = state.sharing.assignments
    present = assignment_at(assignments, step)
    return assignments[-1].is_whole or present.is_whole or bool(present.turns) != state.sharing.has_turns
