"""Who leads, and the answers to the scripts' questions. All machines compute the same.

A question travels with its machine's status, and is answered once all active scripts wait for something. Usually all
ask the same, and get the leader's wishes or value. If only the leader has a wish, as by its clock, the others have gone
on. It then becomes a decision for the first step that all can still reach. A wish of another script alone is denied.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from stretto.hooks.messages.leader import ENDING, OFFSET, RETRY, ROWS, STOP, Answer, Briefing, Decision, Question
from stretto.joined.protocol import events
from stretto.joined.protocol.attendance import find_awaited, is_active
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status


class Ruling(NamedTuple):
    """The new state, and the answers by machine. The ``interrupted`` scripts leave their all-reduce for a retry."""

    state: RunState
    answers: Mapping[int, Answer] = {}
    interrupted: frozenset[int] = frozenset()


def seniority(machine: int, state: RunState, config: RunConfig) -> tuple[int, ...]:
    """Sorts first the replica that has trained without a gap for the longest time."""
    own = state.of(machine)
    return own.missed, own.admitted_at, -config.share_of(machine), machine


def brief(machine: int, state: RunState, config: RunConfig) -> Briefing:
    """Return what the script of this machine must know."""
    leader = state.leader
    if leader is None and not state.has_begun:
        leader = state.use.trainer
    if leader is None and not state.has_begun:
        leader = min(range(config.machines), key=lambda one: seniority(one, state, config))
    pace = state.of(machine).pace
    decisions = tuple(one.at(round(one.global_step * pace)) for one in state.decisions)
    endings = tuple(topic for topic in state.values if topic.startswith(ENDING))
    offsets = {topic: int(value) for topic, value in state.values.items() if topic.startswith(OFFSET)}
    return Briefing(
        machine == leader,
        decisions,
        has_begun=state.has_begun,
        endings=endings,
        offsets=offsets,
        is_alone=machine == state.use.trainer,
        is_undivided=state.use.is_undivided,
        sum_plan=state.standing_plan,
    )


def find_shown(statuses: Sequence[Status], state: RunState, config: RunConfig) -> Status:
    """Return the machine whose output the user sees: the leader, or until there is one its likely successor."""

    def precedence(status: Status) -> tuple[int, ...]:
        is_away = status.state in ("spare", "failed") or (status.state == "starting" and state.round > 0)
        history = seniority(status.machine or 0, state, config)
        return status.state == "spare", is_away, status.machine != state.leader, *history

    return min(statuses, key=precedence)


def rule(statuses: Sequence[Status], state: RunState, config: RunConfig) -> Ruling:
    """Answer the questions that can be answered now."""
    questions = {s.machine: s.question for s in statuses if s.machine is not None and s.question}
    if not questions:
        return Ruling(state)
    members = {s.machine: s for s in statuses if s.machine is not None and _has_voice(s, state)}
    if answers := _answer_at_once(questions, members, state):
        return Ruling(state, answers)
    questions = {machine: question for machine, question in questions.items() if machine in members}
    if not questions or find_awaited(statuses, state):
        return Ruling(state)
    if answers := _gather_parts(questions):
        return Ruling(state, answers)
    for machine, question in questions.items():
        if RETRY in question.actions:
            return _retry(machine, questions, members, state)
    leader = min(members, key=lambda machine: (machine != state.leader, seniority(machine, state, config)))
    if state.leader is None or (leader in questions and questions[leader].is_task):
        state = events.update(state, leader=leader)
    return _follow(leader, questions, members, state)


def _has_voice(status: Status, state: RunState) -> bool:
    is_running = status.state in ("starting", "stepping", "waiting")
    return is_running and (is_active(status, state) or not state.round)


def _answer_at_once(
    questions: Mapping[int, Question], members: Mapping[int, Status], state: RunState
) -> dict[int, Answer]:
    """A script outside the training decides for itself. It waits only for a value that the run is going to keep."""
    answers = {}
    for machine, question in questions.items():
        if question.is_kept and question.topic in state.values:
            answers[machine] = Answer(value=state.values[question.topic])
        elif machine not in members:
            may_come = question.is_kept and members and question.global_step >= state.global_step
            if not may_come:
                answers[machine] = Answer(actions=question.actions)
    return answers


def _gather_parts(questions: Mapping[int, Question]) -> dict[int, Answer]:
    """This needs no leader. A script does for itself what the absent ones would have supplied.

    Scripts that ask for rows go first, so that the others can still meet them at their own place.
    """
    questions = {machine: one for machine, one in questions.items() if one.topic == ROWS} or questions
    return {
        machine: Answer(parts={m: other.parts for m, other in questions.items() if other.topic == question.topic})
        for machine, question in questions.items()
        if question.parts
    }


def _follow(leader: int, questions: Mapping[int, Question], members: Mapping[int, Status], state: RunState) -> Ruling:
    leading = questions.get(leader)
    others = {m: question for m, question in questions.items() if leading is None or question.topic != leading.topic}
    # These may yet come to the leader's place.
    earlier = {m: question for m, question in others.items() if leading is None or _precedes(question, leading)}
    if earlier or leading is None:
        return Ruling(state, {m: _answer_alone(m, question, leader, state) for m, question in earlier.items()})
    together = questions.keys() - others.keys()
    if leading.is_task:
        return Ruling(state, {leader: Answer()})  # It performs the task, and comes back with the result.
    if leading.value is not None:
        if leading.is_kept:
            state = events.keep_values(state, {leading.topic: leading.value})
        return Ruling(state, dict.fromkeys(together, Answer(value=leading.value)))
    passed = [status for m, status in members.items() if m not in together and _is_in_step(m, leader, state)]
    step = max((max(leading.global_step, _find_next_wait(status, state)) + 1 for status in passed), default=0)
    wishes = leading.wishes if passed else [wish for wish in leading.wishes if wish.action == STOP]
    state = _decide(state, leader, wishes, step or leading.global_step)
    return Ruling(state, dict.fromkeys(together, Answer() if passed else Answer(actions=leading.actions)))


def _precedes(question: Question, leading: Question) -> bool:
    return (question.global_step, not question.wishes) < (leading.global_step, not leading.wishes)


def _is_in_step(machine: int, leader: int, state: RunState) -> bool:
    """With divided epochs, a script may lag, or have shorter epochs."""
    own = state.of(machine)
    leading = state.of(leader)
    return (own.missed, own.steps_per_step) == (leading.missed, leading.steps_per_step)


def _answer_alone(machine: int, question: Question, leader: int, state: RunState) -> Answer:
    """A script that is not in step must save and evaluate at its own times, but must not leave its shard untrained."""
    return Answer() if _is_in_step(machine, leader, state) else Answer(actions=question.actions - {STOP})


def _find_next_wait(status: Status, state: RunState) -> int:
    """Return how many steps a script has completed when it gets its next briefing."""
    if status.gradients is not None:
        return status.gradients.global_step - 1
    if status.question is not None:
        return status.question.global_step
    return state.find_next_round(status.global_step) if status.is_released else status.global_step


def _decide(state: RunState, machine: int, wishes: Sequence[Decision], step: int) -> RunState:
    return events.decide(state, *(one.at(state.of(machine).in_run(step)) for one in wishes))


def _retry(caller: int, questions: Mapping[int, Question], members: Mapping[int, Status], state: RunState) -> Ruling:
    """The callers cannot go on, so they skip to the step at which the others learn of it.

    Before the first round, no script can skip. Those that have come further start again.
    """
    in_step = [status for machine, status in members.items() if _is_in_step(machine, caller, state)]
    step = max(_find_next_wait(status, state) for status in in_step if state.round or not status.report)
    answer = Answer(needs_sync=state.round > 0 and any(status.report for status in in_step))
    return Ruling(
        _decide(state, caller, questions[caller].wishes, step),
        {machine: answer for machine, question in questions.items() if RETRY in question.actions},
        frozenset(machine for machine, status in members.items() if status.gradients),
    )
