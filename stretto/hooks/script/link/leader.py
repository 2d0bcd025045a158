"""Makes one rank follow the leader's script, as it would follow rank 0 under DDP."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from ...messages.leader import ENDING, OFFSET, RETRY, STOP, Answer, Briefing, Decision, Question, step_of_ending
from ...settings import Settings
from ...shared.torch_internals import count_ranks, find_rank
from ...step.controller import StepController
from ..timing import WorkClock
from .connection import MachineConnection
from .signals import Signals


class Leader:
    """The leader, as this rank sees it. Its questions have their own connection, since some precede the process group.

    Attributes:
        training: how many trainings a framework has begun in this process.
        is_restarted: whether the run had trained before this script started.
        history_step: that of its first :class:`Briefing`.
        is_leaving: whether the script stops because of a signal. That concerns only its own machine.
    """

    def __init__(self, settings: Settings, controller: StepController, clock: WorkClock) -> None:
        self._address = settings.address
        self._briefing = settings.briefing
        self.is_restarted = settings.briefing.has_begun
        self.history_step = settings.briefing.history_step
        self._controller = controller
        self._clock = clock
        self._connection: MachineConnection | None = None
        self._topics = Counter[str]()
        self._denied: dict[str, int] = {}  # By action, the last step in which this script has wished for it in vain.
        self.signals = Signals(controller)
        self._stop_seen_at: int | None = None
        self.training = 0
        self.is_leaving = False

    @property
    def is_here(self) -> bool:
        """Whether this machine is the leader."""
        return self._briefing.leads and not self.is_leaving

    @property
    def sum_plan(self) -> int:
        """See :class:`Briefing`."""
        return self._briefing.sum_plan

    def follow(self, briefing: Briefing) -> None:
        self._briefing = briefing

    def begin_training(self) -> None:
        self.training += 1
        self._denied = {}
        self._stop_seen_at = None

    def after_fork(self) -> None:
        self.signals.after_fork()
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def on_own_stop(self) -> None:
        """The script wants to stop, or has raised an error. After a notice, it leaves the others to train on."""
        self.is_leaving |= self.signals.has_notice

    # Decisions

    def decide(self, place: str, wished: Collection[str]) -> frozenset[str]:
        """Return the actions to take at this place, where the script's own callbacks have ``wished`` for these.

        If the others have passed the place, the leader's wishes come back later, through :meth:`find_due`.
        """
        if STOP in wished:
            self.on_own_stop()
        if self.is_leaving:
            return frozenset(wished)
        step = self._controller.counter.global_step
        ahead = {one.action for one in self._decisions if one.global_step > step and one.action != STOP}
        new = sorted(action for action in wished if action not in ahead and not self._is_denied(action))
        actions = frozenset[str]()
        if new and self._controller.orders.may_save:
            wishes = tuple(Decision(action, self.training, step) for action in new)
            actions = self._ask_together(Question(topic=place, global_step=step, wishes=wishes)).actions
        if self._controller.orders.may_save:
            self._denied |= {action: step for action in wished if action not in actions}
        return actions

    def _is_denied(self, action: str) -> bool:
        """A clock that is ahead of the leader's wishes the same in each step. Asking again would hold up each."""
        return not self.is_here and self._denied.get(action, -2) >= self._controller.counter.global_step - 1

    @property
    def _decisions(self) -> list[Decision]:
        return [one for one in self._briefing.decisions if one.training == self.training]

    def find_due(self) -> frozenset[str]:
        """Return the actions that the run takes after the step that has just ended."""
        step = self._controller.counter.global_step
        due = {one.action for one in self._decisions if one.global_step == step and one.action != RETRY}
        if self._find_reached(STOP, 0) is None:
            return frozenset(due)
        self._stop_seen_at = self._stop_seen_at or step
        return frozenset({*due, STOP})

    def find_missed_stop(self) -> int | None:
        """Return the step in which the run has stopped this training, unless ``min_epochs`` has made it go on."""
        has_gone_on = self._stop_seen_at not in (None, self._controller.counter.global_step)
        return None if has_gone_on else self._find_reached(STOP, 0)

    def find_retry(self, batch_size: int) -> int | None:
        """Return the step after which the run has given up this batch size, if the script has reached it."""
        return self._find_reached(RETRY, batch_size)

    def _find_reached(self, action: str, batch_size: int) -> int | None:
        steps = (one.global_step for one in self._decisions if (one.action, one.batch_size) == (action, batch_size))
        return next((step for step in steps if step <= self._controller.counter.global_step), None)

    def call_retry(self, batch_size: int) -> tuple[int, bool]:
        """Let all scripts give up this batch size. Return after which step, and whether they wait at a sync point."""
        step = self._controller.counter.global_step
        wish = Decision(RETRY, self.training, step, batch_size)
        answer = self._ask_together(Question(topic=RETRY, global_step=step, wishes=(wish,)))
        decided = (one.global_step for one in self._decisions if one.at(step) == wish)
        return next(decided, step), answer.needs_sync

    # Values

    def share(self, place: str, own: Any, *, is_kept: bool = False) -> Any:
        """Return the leader's value at this place, or ``own`` if it has none. All ranks must call it."""
        if self.is_leaving:
            return own
        answer = self._ask_together(replace(self._make_question(place, is_kept=is_kept), value=json.dumps(own)))
        return own if answer.value is None else json.loads(answer.value)

    @property
    def has_ended(self) -> bool:
        """Whether the run is known to have ended this training in the script's step."""
        return self._ending in self._briefing.endings

    @property
    def _ending(self) -> str:
        return f"{ENDING} {self.training} after step {self._controller.counter.global_step}"

    def find_end(self) -> float:
        """Return the step after which the run has stopped or ended the training that begins now; infinity if none."""
        endings = (topic for topic in self._briefing.endings if topic.startswith(f"{ENDING} {self.training} "))
        steps = [*map(step_of_ending, endings), *(one.global_step for one in self._decisions if one.action == STOP)]
        return min((step for step in steps if step > self._controller.counter.global_step), default=math.inf)

    def share_ending(self, own: str) -> str:
        """Let the run keep the leader's last state of this training, and return that. All ranks must call it."""
        step = self._controller.counter.global_step
        question = Question(topic=self._ending, global_step=step, value=own, is_kept=True)
        return self._ask_together(question).value or own

    def find_offset(self) -> int | None:
        """Return that of this training, or of its last attempt, if the run is known to have begun it."""
        prefix = f"{OFFSET} {self.training} "
        offsets = (offset for topic, offset in self._briefing.offsets.items() if topic.startswith(prefix))
        return max(offsets, default=None)

    def share_offset(self, own: int) -> int | None:
        """Let the run keep the leader's offset of the training that begins, and return that. All ranks must call it."""
        step = self._controller.counter.global_step
        topic = f"{OFFSET} {self.training} after step {step}"
        value = self._ask_together(Question(topic=topic, global_step=step, value=str(own), is_kept=True)).value
        return None if value is None else int(value)

    def gather(self, place: str, own: str, *, is_in_step: bool = False) -> dict[int, tuple[str, ...]]:
        """Return the text of each rank, by machine, of the active scripts at this place. All ranks must call it."""
        if self.is_leaving:
            return {}
        question = replace(self._make_question(place, is_kept=False), parts=(own,))
        return self._ask_together(replace(question, is_patient=False) if is_in_step else question).parts

    def delegate(self, task: str, perform: Callable[[], Any]) -> Any:
        """Let only the leader perform this, or its successor if it is lost meanwhile. One rank calls it.

        Returns:
            The result, which must suit JSON; None if the leader's script has no such task.
        """
        if self.is_leaving:
            return None
        question = self._make_question(task, is_kept=True)
        value = self._ask(question).value
        if value is None and self.is_here:
            value = json.dumps(perform())
            self._ask(replace(question, value=value))
        return None if value is None else json.loads(value)

    def _make_question(self, topic: str, *, is_kept: bool) -> Question:
        if is_kept:
            topic = f"{topic}, training {self.training}"
            self._topics[topic] += 1
            topic = f"{topic}, number {self._topics[topic]}"
        is_patient = not self._controller.training.is_run_by_trainer
        step = self._controller.counter.global_step
        return Question(topic=topic, global_step=step, is_kept=is_kept, is_patient=is_patient)

    def _ask_together(self, question: Question) -> Answer:
        return self._ask(replace(question, rank=find_rank(), ranks=count_ranks()))

    def _ask(self, question: Question) -> Answer:
        self._connection = self._connection or MachineConnection(self._address)
        with self._clock.stopped():
            answer = self._connection.ask(question)
        self._briefing = answer.briefing or self._briefing
        return answer
