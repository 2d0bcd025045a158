"""What the statuses say about the replicas: who trains, for whom the others wait, and when the run is over."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from stretto.errors import DataError
from stretto.hooks.messages.leader import ENDING, OFFSET, step_of_ending
from stretto.hooks.shared.reasons import Cause, because
from stretto.joined.protocol import events
from stretto.joined.protocol.ledger import origin_of
from stretto.joined.protocol.replicas import ReplicaEvent, ReplicaState
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import RUNNING, Participant, Report, Status

# The others wait this long for a script without a sign of life, or as long as this number of their steps takes.
PATIENCE_SECONDS: Final = 60.0
_PATIENCE_STEPS: Final = 20
LAST_PATIENCE_SECONDS: Final = 600.0
"""How long such a script may stay so when all others have ended."""
LONG_PATIENCE_SECONDS: Final = 3600.0
"""How much longer than the others a script may prepare its data at the start, or evaluate and save at the end."""
_RESULT_PATIENCE_SECONDS: Final = 24 * 3600.0
"""The same at the end, if its files would be the result."""
_DONE: Final = ("ending", "finished")


def observe(statuses: Sequence[Status], state: RunState) -> RunState:
    """Return the state after the restarts and exits that the statuses show."""
    seen = {}
    for status in statuses:
        if status.machine is None or status.machine not in state.replicas:
            continue
        if not _was_in_round(status):
            seen[status.machine] = ReplicaEvent.RESTARTED
        elif status.state in _DONE:
            seen[status.machine] = ReplicaEvent.EXITED
    return events.change_replicas(state, seen)


def time_out(state: RunState, stalled: Sequence[Status]) -> RunState:
    timed_out = {status.machine: ReplicaEvent.TIMED_OUT for status in stalled if status.machine is not None}
    return events.change_replicas(state, timed_out)


def _was_in_round(status: Status) -> bool:
    """Return whether a round has seen the present process of this script."""
    if status.report is not None:
        return not status.report.is_first
    return status.state in ("stepping", *_DONE)


def is_active(status: Status, state: RunState) -> bool:
    """Return whether a script has been training with the run since the last round."""
    own = state.of(status.machine)
    if own.round != state.round:
        return False
    if own.state is ReplicaState.STALLED:
        # It may wake up before the others have made a step without it.
        return status.report is not None and not status.report.is_first
    return own.state in (ReplicaState.ACTIVE, ReplicaState.DONE)


def is_current(state: RunState, machine: int, report: Report) -> bool:
    """Return whether a script has trained on from the weights of the last round, so that its update is valid."""
    own = state.of(machine)
    return own.round == state.round and not (report.is_first or own.needs_repair or own.is_behind)


def can_catch_up(report: Report, global_step: int, state: RunState) -> bool:
    """Return whether a script counts its steps as the run does. One that has loaded only weights may be anywhere."""
    if not (state.round and report.is_first):
        return True
    has_first_weights = origin_of(report.initial_checksums) == state.sharing.origin
    has_loaded_steps = report.has_loaded_state and global_step > report.steps
    return has_first_weights or has_loaded_steps or report.data.recipe.counts_steps


def is_ahead(one: Participant, state: RunState) -> bool:
    """Return whether a new script has gone beyond the run's weights from a checkpoint of its own."""
    return one.report.has_loaded_state and one.global_step > state.global_step


def find_first_step(state: RunState, global_step: int) -> int:
    """Return that of the present training. A script in an earlier one would put the weights into the wrong model.

    A training that an exception has ended, such as a pruned trial, is known only by the offset of the next one.
    """
    ends = (step_of_ending(topic) for topic in state.values if topic.startswith((ENDING, OFFSET)))
    return max((end + 1 for end in ends if end < global_step), default=0)


def find_awaited(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """Return the machines without which no round begins. The first round waits for all, also after a resume."""
    if starting := _find_resuming(statuses, state):
        return starting
    has_begun = state.round > 0 and any(map(_was_in_round, statuses))
    states = ("stepping",) if has_begun else ("stepping", "starting")
    busy = [status for status in statuses if status.state in states and not (status.gradients or status.question)]
    awaited = [status for status in busy if not state.of(status.machine).is_stalled]
    if any(is_active(status, state) for status in statuses):
        return [status for status in awaited if not state.of(status.machine).is_behind]
    return awaited


def _find_resuming(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """If a lone trainer resumes with an option for all machines, it gives their scripts a moment to start."""
    if not state.use.calls_spares or state.round != state.restored_round:
        return []
    waits = (s.quiet_seconds for s in statuses if s.machine == state.use.trainer and s.report and not s.wants_round)
    has_time = any(seconds < PATIENCE_SECONDS / 2 for seconds in waits)
    return [status for status in statuses if status.state == "starting" and not status.question and has_time]


def find_done(statuses: Sequence[Status]) -> set[int | None]:
    """Return the machines whose scripts make no further step, and have not failed so far."""
    return {status.machine for status in statuses if status.state in _DONE}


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
    waits += [s.sum_wait for s in statuses if s.sum_wait]
    for status in statuses:
        if status.question and (status.quiet_seconds > LONG_PATIENCE_SECONDS or not status.question.is_patient):
            waits.append((status.quiet_seconds, 0.0))
    return waits + [(s.quiet_seconds, s.gradients.seconds) for s in statuses if s.gradients]


def check_leader(statuses: Sequence[Status], state: RunState, config: RunConfig) -> RunState:
    """Return the state without its leader, if that is lost or has less data than others. The next round chooses one.

    A leader whose script has a false past gives way to one that has not.
    """
    leader = next((status for status in statuses if status.machine == state.leader), None)
    if state.leader is None or leader is None or leader.state in ("starting", "failed"):
        return events.update(state, leader=None)
    if leader.has_false_past and (successor := _find_successor(leader, statuses, state)) is not None:
        return events.update(state, leader=successor)
    has_less_data = config.options.data == "own" and bool(find_overrunning(statuses, state))
    return events.update(state, leader=None) if has_less_data else state


def check_pasts(statuses: Sequence[Status], state: RunState) -> None:
    """Let the run go on only while some script has its whole past. With shared steps, no other could pass that on.

    Raises:
        DataError: none has.
    """
    trainers = [status for status in statuses if is_active(status, state) or status.state == "finished"]
    candidates = trainers if state.sharing.assignments else [*trainers, *(s for s in statuses if s.state in RUNNING)]
    if trainers and all(status.has_false_past for status in candidates):
        raise DataError(
            "no script is left that has its whole past, for the reason above, so the run cannot give the script's own "
            "result. Its save stays, and stretto weights FILE has its weights. Correct the script and add --resume, or "
            "start anew"
        )


def _find_successor(leader: Status, statuses: Sequence[Status], state: RunState) -> int | None:
    """Return a machine that is as far as the leader, and whose script has its past."""
    sound = [s for s in statuses if is_active(s, state) and not s.has_false_past and not has_ended_early(s, state)]
    return next((s.machine for s in sound if state.of(s.machine).missed <= state.of(leader.machine).missed), None)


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
        history = -own.missed, own.round, -own.admitted_at
        return status.machine == state.leader, reach(status, state), *history, -(status.machine or 0)

    sound = (status for status in statuses if not status.has_false_past)
    finished = [status for status in sound if status.state == "finished" and state.of(status.machine).round > 0]
    return max((status for status in finished if not has_ended_early(status, state)), key=precedence, default=None)


def compare_ends(statuses: Sequence[Status], state: RunState) -> RunState:
    """Return the state at the end of the run. Loops that have stopped in different steps did not decide as one does."""
    is_exact = (state.all_reduce.step or state.use.trainer is not None) and state.all_reduce.until is None
    has_claim = (state.sharing.has_own_loop or state.use.trainer is not None) and is_exact
    if not has_claim or (final := find_final(statuses, state)) is None:
        return state
    if final.state_of_script is None:  # It has loaded its own last checkpoint, and has made no step.
        return events.deviate(state, because(Cause.LACKS_STATE, "the state outside its own checkpoint"), is_grave=True)
    others = [status for status in statuses if not state.of(status.machine).is_behind]
    has_earlier = any(s.state == "finished" and s.global_step < final.global_step for s in others)
    if not (has_earlier or any(s.state != "failed" and s.global_step > final.global_step for s in others)):
        return state
    return events.deviate(state, because(Cause.UNEQUAL_ENDS), is_grave=True)


def has_ended_early(status: Status, state: RunState) -> bool:
    """Return whether a script has exited with 0 before it reached the run's step, or the new data of its shard."""
    if status.state != "finished" or reach(status, state) >= state.global_step:
        return False
    if state.sharing.assignments:
        return True
    shard = (status.state_of_script or state).data.shards.get(status.machine or 0)
    if shard is None:
        return False
    if shard.mark is None:  # Without a loader, steps tell the place only of a script that has loaded no weights.
        return shard.reader.is_fresh and status.global_step < state.of(status.machine).reached
    return shard.reader.mark < shard.mark


def find_ended(statuses: Sequence[Status], state: RunState) -> list[Status]:
    """Return the machines whose scripts would train on, although a finished script has the final model."""
    final = find_final(statuses, state)
    if final is None:
        return []
    replaces_leader = state.leader is None and reach(final, state) >= state.global_step
    if final.machine != state.leader and not replaces_leader:
        return []
    overrunning = find_overrunning(statuses, state)
    return [status for status in statuses if status in overrunning or _lags(status, final, state)]


def _lags(status: Status, final: Status, state: RunState) -> bool:
    """Return whether a script has yet to reach the step in which the ``final`` one has finished."""
    own = state.of(status.machine)
    finished = state.of(final.machine)
    if own.is_behind and not finished.is_behind:
        return status.state in ("starting", "stepping", "waiting") and status.global_step < final.global_step
    if status.report is None:
        return status.state == "starting"
    was_away = status.report.is_first or own.missed > finished.missed or own.round < finished.round
    return was_away and reach(status, state) <= reach(final, state)


def is_over(statuses: Sequence[Status], state: RunState) -> bool:
    """Return whether no script runs that could still supply the final model, or that may be saving it."""
    ended = find_ended(statuses, state)
    running = [status for status in statuses if status.state in RUNNING]
    return all(status in ended or _is_given_up(status, statuses, state) for status in running)


def _is_given_up(status: Status, statuses: Sequence[Status], state: RunState) -> bool:
    ended = [other.quiet_seconds for other in statuses if other.state in ("finished", "failed")]
    if not ended or status.report or status.gradients or status.question:
        return False
    waited = min(status.quiet_seconds, *ended)
    if state.of(status.machine).is_stalled:
        return waited > LAST_PATIENCE_SECONDS
    is_needed = status.machine == state.leader or find_final(statuses, state) is None
    return waited > (_RESULT_PATIENCE_SECONDS if is_needed else LONG_PATIENCE_SECONDS)


def reach(status: Status, state: RunState) -> int:
    """Return the step of the run that a machine's script has reached."""
    return state.of(status.machine).in_run(status.global_step)
