"""For which scripts the machines wait: before a round, and at the end of the run."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import RUNNING, Status

PATIENCE_SECONDS, _PATIENCE_STEPS = 60.0, 20
"""The others wait this long for a script without a sign of life, or as long as this number of their steps takes."""
LAST_PATIENCE_SECONDS: Final = 600.0
"""How long such a script may stay so when all others have ended."""
LONG_PATIENCE_SECONDS: Final = 3600.0
"""How much longer than the others a script may prepare its data at the start, or evaluate and save at the end."""
_RESULT_PATIENCE_SECONDS: Final = 24 * 3600.0
"""The same at the end, if its files would be the result."""
_TRAINED: Final = ("stepping", "ending", "finished")


def find_awaited(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """Return the machines without which no round begins. The first round waits for all, also after a resume."""
    has_begun = any(not s.report.is_first if s.report else s.state in _TRAINED for s in statuses)
    states = ("stepping",) if state.round and has_begun else ("stepping", "starting")
    awaited = [s for s in statuses if s.state in states and not (s.gradients or state.of(s.machine).is_stalled)]
    if any(is_active(s, state) for s in statuses):
        return [s for s in awaited if not state.of(s.machine).is_behind]
    return awaited


def is_active(status: Status, state: RunState) -> bool:
    """Return whether a script has been training with the run since the last round."""
    own, has_met = state.of(status.machine), not status.report.is_first if status.report else status.state in _TRAINED
    return has_met and own.round == state.round and not own.is_behind and (bool(status.report) or not own.is_stalled)


def find_done(statuses: Sequence[Status]) -> set[int | None]:
    """Return the machines whose scripts make no further step, and have not failed so far."""
    return {status.machine for status in statuses if status.state in ("ending", "finished")}


def find_stalled(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """Return the machines for which the others have waited long enough."""
    active = [s for s in statuses if is_active(s, state) and state.sharing.assignments] or statuses
    is_urgent = bool(state.round and _find_waits(active))  # (otherwise, at most a spare waits)
    if not (waits := _find_waits(active) or _find_waits(statuses)):
        return []
    waited, step_seconds = map(max, zip(*waits, strict=True))
    patience = max(PATIENCE_SECONDS if is_urgent else LONG_PATIENCE_SECONDS, _PATIENCE_STEPS * step_seconds)
    return [s for s in find_awaited(statuses, state) if min(waited, s.quiet_seconds) > patience]


def _find_waits(statuses: Sequence[Status]) -> list[tuple[float, float]]:
    """Return for how long each waiting script has waited, and how long its steps take."""
    waits = [(s.quiet_seconds, s.report.step_seconds) for s in statuses if s.report]
    return waits + [(s.quiet_seconds, s.gradients.seconds) for s in statuses if s.gradients]


def mark_late(state: RunState, stalled: Sequence[Status]) -> RunState:
    numbers = [status.machine for status in stalled if status.machine is not None]
    marked = {machine: replace(state.of(machine), is_stalled=True, was_stalled=True) for machine in numbers}
    return replace(state, replicas=state.replicas | marked)


def check_leader(statuses: Sequence[Status], state: RunState, config: RunConfig) -> RunState:
    """Return the state without its leader, if that is lost or has less data than others. The next round chooses one."""
    leader = next((status for status in statuses if status.machine == state.leader), None)
    if state.leader is None or leader is None or leader.state in ("starting", "failed"):
        return replace(state, leader=None)
    has_less_data = config.options.data == "own" and bool(find_overrunning(statuses, state))
    return replace(state, leader=None) if has_less_data else state


def find_source(machine: int, statuses: Sequence[Status], state: RunState, config: RunConfig) -> Status | None:
    """Return whose files a starting script gets. Checkpoints count steps, so an equal share goes before the leader."""

    def precedence(status: Status) -> tuple[int, ...]:
        is_alike = config.share_of(status.machine or 0) == config.share_of(machine)
        return is_alike, status.machine == state.leader, status.global_step

    others = [status for status in statuses if status.machine not in (None, machine) and state.round]
    sources = [s for s in others if s.machine == state.leader or s.state in ("stepping", "waiting")]
    return max(sources, key=precedence, default=None)


def find_overrunning(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """Return the machines whose scripts train beyond the step in which the leader's has finished."""
    leader = next((s for s in statuses if s.machine == state.leader and s.state == "finished"), None)
    if leader is None:
        return []
    return [s for s in statuses if s.report and reach(s, state) > reach(leader, state)]


def find_final(statuses: Sequence[Status], state: RunState) -> Status | None:
    """Return the machine whose finished script has the final model: the leader, and else the furthest one."""

    def precedence(status: Status) -> tuple[int, ...]:
        own = state.of(status.machine)
        return status.machine == state.leader, reach(status, state), -own.missed, own.round, -(status.machine or 0)

    finished = [status for status in statuses if status.state == "finished" and state.of(status.machine).round > 0]
    return max(finished, key=precedence, default=None)


def find_ended(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """Return the machines whose scripts would train on, although a finished script has the final model."""
    final = find_final(statuses, state)
    if final is None or not (
        final.machine == state.leader or (state.leader is None and reach(final, state) >= state.global_step)
    ):
        return []
    overrunning, last = find_overrunning(statuses, state), state.of(final.machine)

    def lags(status: Status) -> bool:
        if state.of(status.machine).is_behind and not last.is_behind:
            return status.state in ("starting", "stepping", "waiting") and status.global_step < final.global_step
        if status.report is None:
            return status.state == "starting"
        own = state.of(status.machine)
        is_behind = status.report.is_first or own.missed > last.missed or own.round < last.round
        return is_behind and reach(status, state) <= reach(final, state)

    return [status for status in statuses if status in overrunning or lags(status)]


def is_over(statuses: Sequence[Status], state: RunState) -> bool:
    """Return whether no script runs that could still supply the final model, or that may be saving it."""
    ended, running = find_ended(statuses, state), [status for status in statuses if status.state in RUNNING]
    return all(status in ended or _is_given_up(status, statuses, state) for status in running)


def _is_given_up(status: Status, statuses: Sequence[Status], state: RunState) -> bool:
    ended = [other.quiet_seconds for other in statuses if other.state in ("finished", "failed")]
    if not ended or status.report or status.gradients:
        return False
    waited = min(status.quiet_seconds, *ended)
    if state.of(status.machine).is_stalled:
        return waited > LAST_PATIENCE_SECONDS
    is_needed = status.machine == state.leader or find_final(statuses, state) is None
    return waited > (_RESULT_PATIENCE_SECONDS if is_needed else LONG_PATIENCE_SECONDS)


def reach(status: Status, state: RunState) -> int:
    """Return the step of the run that a machine's script has reached."""
    return state.of(status.machine).in_run(status.global_step)
