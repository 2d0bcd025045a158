"""Describes what a framework remembers of its training, and replaces that with the leader's."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ...messages.leader import TrainingHistory
from ...shared.checkpoints import list_checkpoints
from ...step.controller import StepController
from ..link.leader import Leader
from .own_state import FrameworkState, OwnState


class RankHistory:
    """The history that this rank reports at its sync points, or takes from the leader."""

    def __init__(self, controller: StepController, leader: Leader, own: OwnState) -> None:
        self._own = own
        self._controller = controller
        self._leader = leader
        self._received: TrainingHistory | None = None
        self._logs: list[Any] = []
        self._sent_logs = 0
        self._loaded_step: int | None = None
        self._is_past = False
        self._seen: set[tuple[int, str]] = set()

    @contextmanager
    def following(self, framework: FrameworkState) -> Iterator[None]:
        self._seen = set()
        self._is_past = False
        with self._own.following(framework):
            yield

    def on_sync(self) -> None:
        if self._loaded_step is None:
            self._loaded_step = self._controller.counter.global_step - self._controller.syncs.steps_since_sync

    def describe(self, *, is_in_step: bool = True) -> TrainingHistory:
        """Each entry of the logs is described only once."""
        step = self._controller.counter.global_step
        own = self._own.describe(is_in_step=is_in_step)
        if (framework := self._own.framework) is None:
            return TrainingHistory(training=self._leader.training, global_step=step, state="", own=own)
        logs = framework.logs
        first = self._sent_logs if logs is self._logs and self._sent_logs <= len(logs) else 0
        self._logs = logs
        self._sent_logs = len(logs)
        folders = tuple(framework.folders)
        present = frozenset((index, name) for index, folder in enumerate(folders) for name in list_checkpoints(folder))
        self._seen |= present
        places = (os.path.split(os.path.abspath(path)) for path in framework.best if path)
        best = {(folders.index(folder), name) for folder, name in places if folder in folders}
        needed = framework.find_needed()
        return TrainingHistory(
            training=self._leader.training,
            global_step=step,
            state=_to_json(framework.state_dict()),
            first_log=first,
            logs=tuple(map(_to_json, logs[first:])),
            folders=folders,
            checkpoints=present | best,
            removed=frozenset(self._seen - present - best),
            needed=None if needed is None else frozenset(needed),
            own=own,
        )

    @property
    def known_step(self) -> int:
        """That of the script's checkpoint, unless its data shows the run to be further. No history may set it back."""
        return 0 if self._own.has_repeated else self._loaded_step or 0

    def receive(self, history: TrainingHistory) -> None:
        self._received = history if history.state else None
        if history.training == self._leader.training and history.global_step > self.known_step:
            self._own.receive(history)

    def adopt_if_due(self) -> int | None:
        """Give the framework the history that has come, once the script has reached its step. Return that step."""
        history = self._received
        framework = self._own.framework
        if history is None or framework is None or self._controller.counter.global_step < history.global_step:
            return None
        self._received = None
        is_outdated = self._is_past or history.global_step <= (self._loaded_step or 0)
        if history.training != self._leader.training or is_outdated:
            return None
        self._seen = {*history.removed}  # (a checkpoint that has yet to arrive must not pass for a removed one)
        framework.load_state_dict(json.loads(history.state), [json.loads(entry) for entry in history.logs])
        return history.global_step

    # The end of a training

    def is_past(self) -> bool:
        """Return whether the script has fast-forwarded to the end of a training that the run has left behind."""
        self._is_past |= self._leader.has_ended and not self._controller.orders.may_save
        return self._is_past

    def share_ending(self) -> None:
        """The run keeps the framework's last state, and a script that comes here later takes it."""
        framework = self._own.framework
        if framework is None or self._leader.is_leaving:
            return
        if not self._controller.division.is_in_lockstep:
            self._own.check_files(has_ended=True)
        elif self.is_past():
            state, logs, *callbacks = json.loads(self._leader.share_ending(""))
            framework.load_state_dict(state, logs)
            if callbacks:  # (a run that an earlier release has saved has none)
                self._own.adopt_callbacks(callbacks[0], has_variables=self._own.past.has_finished_model)
        elif self._controller.orders.may_save:
            self._own.check_files(has_ended=True)
            ending = [framework.state_dict(), framework.logs, self._own.describe_callbacks()]
            self._leader.share_ending(_to_json(ending))


def _to_json(value: Any) -> str:
    """Scripts also log arrays, tensors and images."""
    return json.dumps(value, skipkeys=True, default=lambda x: x.tolist() if hasattr(x, "tolist") else None)
