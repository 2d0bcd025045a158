"""The part of a history that no framework keeps: rates, schedulers, and the attributes and files of callbacks.

The leader describes it at a sync point, which is either in an optimizer step or before an evaluation or a save.
A script that catches up takes it at the same place, so that no scheduler or callback runs twice or not at all.

With divided epochs, a restarted script never comes to that place. It asks for the run's past when it has caught up in
its shard, and takes what does not depend on its count of steps.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, Final, Protocol

from torch import Tensor

from ...data.shuffle_state import ShuffleState
from ...files.config import UndoConfig
from ...messages.leader import OwnHistory, TrainingHistory
from ...shared.logging import logger
from ...shared.reasons import Cause, because
from ...step.controller import StepController
from .appended_logs import AppendedLogs
from .callback_files import CallbackFiles
from .callback_states import Callback, CallbackStates
from .loop_tensors import COPIED_AT, LoopTensors
from .past import Past
from .schedule_states import RATES, ScheduleStates
from .verdict import LACKING_FILE, LOST_STATE, Verdict

_MAX_NAMES: Final = 3
_CHECKPOINT_ADVICE: Final = "Let the callback save its state in checkpoints, or let the script load no checkpoint"
_OWN_RESUME_ADVICE: Final = (
    "Ignore this if that checkpoint has its generators and all copies of its model. Otherwise let the script load none"
)


class FrameworkState(Protocol):
    """What an adapter reads from its framework.

    Attributes:
        callbacks, schedulers: what the script has given to it.
        roots: the folders in which its callbacks are expected to save files, the innermost first.
        folders: in which the framework saves checkpoints.
        best: the paths of the checkpoints that it keeps for their metrics.
        logs: a list to which it only appends.
    """

    @property
    def callbacks(self) -> Sequence[Callback]: ...

    @property
    def schedulers(self) -> Sequence[object]: ...

    @property
    def roots(self) -> Sequence[str]: ...

    @property
    def folders(self) -> Sequence[str]: ...

    @property
    def best(self) -> Collection[str]: ...

    @property
    def logs(self) -> list[Any]: ...

    def find_needed(self) -> Collection[str] | None:
        """If it never deletes a checkpoint, return the names of those that it needs beside the newest one."""

    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, logs: list[Any]) -> None: ...


class OwnState:
    """``wait_for_files`` waits for the machine process. ``files`` says where the script's files are.

    Attributes:
        framework: the one that is running a training, if any.
        has_repeated: whether the script has been in a part of its shard that the run had trained.
        awaits_past: whether it has caught up in its shard, and asks for the run's past at its next sync point.
        on_callbacks: gets the script's callbacks when their training begins.
        own_shuffle: in a run of one machine, replaces that of the history, which is the first rank's.
        tensors: those that have come with the history. ``list_module_tensors`` returns where some of them go.
        past: gets the others.
        is_leader: tells whether this rank's files are the result.
    """

    def __init__(
        self,
        controller: StepController,
        schedules: ScheduleStates,
        wait_for_files: Callable[[], None],
        files: UndoConfig | None,
        verdict: Verdict,
        *,
        shuffle: ShuffleState,
        is_restarted: bool = False,
    ) -> None:
        self._verdict = verdict
        self._shuffle = shuffle
        self._controller = controller
        self._schedules = schedules
        self._output = "" if files is None else files.root
        self._files = CallbackFiles(controller.training.machine, wait_for_files)
        self._callbacks = CallbackStates()
        self.framework: FrameworkState | None = None
        self._is_set_up = False
        self._received: tuple[int, OwnHistory] | None = None
        self._has_past = False
        self._may_ask = is_restarted
        self.has_repeated = False
        self.awaits_past = False
        self.tensors = LoopTensors()
        self.past = Past()
        self.logs = AppendedLogs(files, controller.training.machine, self.is_catching_up)
        self._has_first_lines = is_restarted
        self.is_leader: Callable[[], bool] = lambda: False
        self.on_callbacks: Callable[[Sequence[object]], None] = lambda _: None
        self.own_shuffle: str | None = None
        self.list_module_tensors: Callable[[], Mapping[str, Tensor]] = dict
        self._warn_once: Callable[[str], None] = cache(logger.warning)

    @contextmanager
    def following(self, framework: FrameworkState) -> Iterator[None]:
        self.framework = framework
        self._is_set_up = False
        try:
            yield
        finally:
            # It is there when the next training begins.
            self._has_past |= self._controller.orders.may_save and not self.lacks_past
            self.framework = None
            self._callbacks = CallbackStates()

    @property
    def roots(self) -> tuple[str, ...]:
        """No other machine may write to the working folder, which has the script."""
        roots = map(os.path.abspath, [*self.framework.roots, self._output] if self.framework is not None else ())
        return tuple("" if Path.cwd().is_relative_to(os.path.realpath(root)) else root for root in roots)

    # This script's state

    def watch_early(self, callbacks: Sequence[Callback]) -> None:
        """A checkpoint is about to change these."""
        self._callbacks.watch(callbacks, ())

    def end_setup(self) -> None:
        """The training makes a step or evaluates. What each script has done before that is not copied."""
        if self.framework is not None and not self._is_set_up:
            self._is_set_up = True
            self._watch()
            self._callbacks.end_setup(self.roots)
            self.on_callbacks([callback.owner for callback in self.framework.callbacks])

    def _watch(self) -> None:
        if self.framework is not None:
            self._callbacks.watch(self.framework.callbacks, self.roots)
            for scheduler in self.framework.schedulers:
                self._schedules.add_scheduler(scheduler, is_new=False)

    @contextmanager
    def running_callback(self, *, may_train: bool = False) -> Iterator[None]:
        """``may_train`` is true for a hook that may contain the model's passes, as Lightning's ``optimizer_step``."""
        if self.framework is None or not self._is_set_up:
            yield
            return
        counts = self._controller.orders.may_save and not self.lacks_past
        with self._files.recording(counts=counts), nullcontext() if may_train else self.past.following_callback():
            yield

    @property
    def is_in_callback(self) -> bool:
        return self._files.is_in_callback

    def describe(self, *, is_in_step: bool) -> OwnHistory:
        return OwnHistory(
            is_in_step=is_in_step,
            callbacks=self.describe_callbacks(),
            schedules=json.dumps(self._schedules.describe()),
            roots=self.roots,
            files=() if self.framework is None else self._files.describe(self.roots, self.framework.folders),
            shuffle=self._shuffle.describe(),
            appended=json.dumps({"logs": self.logs.describe()}) if self._shares_steps else "",
        )

    @property
    def _shares_steps(self) -> bool:
        """A machine that trains alone has the journal of ``files/rewind.py`` instead."""
        return self._controller.division.is_in_lockstep and not self._controller.training.is_alone

    def is_catching_up(self) -> bool:
        is_behind = self._received is not None or not self._controller.orders.may_save
        return is_behind and self._shares_steps and not self._has_first_lines

    def describe_callbacks(self) -> str:
        self._watch()
        return json.dumps(self._callbacks.describe(self.roots))

    # The leader's state

    def receive(self, history: TrainingHistory) -> None:
        if (own := history.own) is None:
            self._received = None
            self._files.protect((), self.roots)
            return
        if self.own_shuffle is not None:
            own = replace(own, shuffle=self.own_shuffle, files=())
        self._received = history.global_step, own
        self._shuffle.foresee(own.shuffle)
        for name, size in json.loads(own.appended or "{}").get("sizes", {}).items():
            if os.path.isfile(name) and os.path.getsize(name) > size:
                self._warn_once(f"{name!r} may have two entries for each step that the restart repeats")
        self._files.protect(own.files, self.roots)

    @property
    def lacks_past(self) -> bool:
        """Whether the script has restarted, counts its own steps, and has yet to ask for the run's past."""
        return self._may_ask and not self._controller.division.is_in_lockstep

    def after_step(self, *, is_repeating: bool = False) -> None:
        self.end_setup()
        self._schedules.on_step()
        self.logs.after_step(self._controller.counter.global_step, has_sync_point=self._controller.syncs.is_due)
        if not self._controller.counter.is_step_complete:
            return
        self.adopt_if_due(is_in_step=True)
        if self.framework is not None and not self._controller.division.is_in_lockstep:
            self._schedules.watch_rates()
        if self.lacks_past:
            self._callbacks.watch_step(self.roots)
            self.has_repeated |= is_repeating
            if self._controller.syncs.has_synced and not is_repeating:
                self._ask_for_past()

    def _ask_for_past(self) -> None:
        if self.framework is None and not self._schedules.list_following_metrics():
            self._may_ask = False
        else:
            self.awaits_past = True
            self._controller.syncs.request_sync()

    def after_sync(self, *, is_in_step: bool, has_checkpoint: bool) -> None:
        if self._has_first_lines and self._shares_steps and not has_checkpoint:
            self.logs.drop_first_lines()
        self._has_first_lines = False
        if not self.awaits_past:
            self.adopt_if_due(is_in_step=is_in_step)
            return
        self.awaits_past = self._may_ask = False
        if self._received is not None:
            self._adopt_at_other_step(self._received[1])
        self.check_restart(has_checkpoint=has_checkpoint)

    def _adopt_at_other_step(self, history: OwnHistory) -> None:
        self._received = None
        self._has_past = True
        callbacks = json.loads(history.callbacks)
        lacking, unfitting = self._callbacks.adopt_at_other_step(callbacks, self.roots)
        unfitting += self._schedules.adopt_at_other_step(json.loads(history.schedules))
        may_set_rates = any(one["changed"] for one in callbacks.values())  # (or else the rates follow the steps)
        self._report(lacking)
        if unfitting := [name for name in unfitting if name != RATES or may_set_rates]:
            self._warn_once(
                f"with divided epochs, the restarted script of machine {self._controller.training.machine} counts its "
                f"own steps, and the run's values of {_name_some(unfitting)} do not fit them. "
                "With --divide steps, they would"
            )
        self._files.expect(history.files, self.roots)
        self.check_files()  # (not every evaluation has a sync point)

    def before_save(self) -> None:
        """The callbacks may read or delete their earlier files next."""
        self.adopt_if_due(is_in_step=False)
        self._files.wait()

    def before_unannounced_save(self) -> None:
        """The script evaluates or saves inside an epoch. The state may be from such a place."""
        if self.past.awaits_unannounced_save:
            self.adopt_if_due(is_in_step=False)

    def check_files(self, *, has_ended: bool = False) -> None:
        """Wait for the leader's files, and name those that have not come."""
        self._files.wait()
        if lacking := self._files.find_lacking(accepts_later=not has_ended):
            self._verdict.fail(LACKING_FILE.format(_name_some(lacking)))

    def adopt_if_due(self, *, is_in_step: bool) -> None:
        if self._received is None:
            self.tensors.forget()
            return
        step, history = self._received
        here = self._controller.counter.global_step, not is_in_step
        there = step, not history.is_in_step
        if here < there:
            return
        self.logs.pass_sync_point(step, is_in_step=history.is_in_step)
        self._received = None
        self._has_past = True
        self.adopt_callbacks(history.callbacks, has_variables=self.past.awaits_state)
        self._adopt_schedules(json.loads(history.schedules), is_late=here > there)
        self._files.expect(history.files, self.roots)
        if here > there:
            self._report([f"the exact state of step {step:,}"])
        else:
            self._shuffle.adopt(history.shuffle)
            self._adopt_tensors()
            if self._shares_steps:
                logs = json.loads(history.appended or "{}").get("logs", {})
                self.logs.arrive(logs, is_leader=self.is_leader(), has_replayed=self.framework is None)
        self.tensors.forget()
        self.past.arrive()

    def _adopt_tensors(self) -> None:
        if not self.tensors.received:
            return
        if self.framework is not None and any(COPIED_AT in label for label in self.tensors.received):
            self._report(["the metric by which a callback has copied the weights"])
        self.past.adopt(self.tensors.fill(self.list_module_tensors()))
        if lacking := self.tensors.list_lacking():
            self._verdict.fail(LOST_STATE.format(_name_some(lacking)), spoils_gradients=True)

    def adopt_callbacks(self, leading: str, *, has_variables: bool = False) -> None:
        """The variables of a loop's state include the attributes that are too large for a history."""
        self._watch()
        lacking = self._callbacks.adopt(json.loads(leading), self.roots)
        self._report([] if has_variables else lacking)

    def _adopt_schedules(self, leading: dict[str, Any], *, is_late: bool) -> None:
        if is_late and self._schedules.is_ahead_of(leading):
            return
        lacking = self._schedules.adopt(leading)
        are_rates_explained = is_late or self.framework is not None  # (a callback may have set them)
        self._report([name for name in lacking if name != RATES or not are_rates_explained])

    def check_restart(self, *, has_checkpoint: bool) -> None:
        """Name what a restarted script lacks if no history comes, as when its own checkpoint is later."""
        controller = self._controller
        gets_past = self._has_past or self.lacks_past or self._received is not None
        if gets_past or not (controller.syncs.has_synced and controller.orders.may_save):
            return
        if controller.division.is_in_lockstep and not has_checkpoint:
            return
        lacking = self._callbacks.list_changed(self.roots, has_checkpoint=has_checkpoint)
        if not has_checkpoint:
            self._report(lacking + self._schedules.list_following_metrics())
        elif lacking:
            self._mention_own_resume(_name_some(lacking), _CHECKPOINT_ADVICE)
        elif controller.training.is_alone and not controller.training.recipe.counts_steps:
            self._mention_own_resume("the state outside that checkpoint", _OWN_RESUME_ADVICE)

    def _mention_own_resume(self, lacking: str, advice: str) -> None:
        """The script has what it would have if it resumed without Stretto."""
        training = self._controller.training
        training.note_deviation(because(Cause.LACKS_STATE, lacking))
        self._warn_once(
            f"the script of machine {training.machine} has resumed from its own checkpoint, and so lacks {lacking}, as "
            f"it would without Stretto. {advice}"
        )

    def _report(self, lacking: Sequence[str]) -> None:
        if lacking:
            self._verdict.fail(LOST_STATE.format(_name_some(lacking)))


def _name_some(names: Collection[str]) -> str:
    names = sorted(set(names))
    return ", ".join(names[:_MAX_NAMES]) + (f" and {len(names) - _MAX_NAMES:,} more" if names[_MAX_NAMES:] else "")
