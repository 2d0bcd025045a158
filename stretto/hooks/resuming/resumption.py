"""Attaches a rank's state to each save, and gives it back when a restarted script arrives at that place."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer

from ..data.rank_data import RankData
from ..files.processes import CommandProcess
from ..intercept import points
from ..intercept.entropy import ENTROPY
from ..intercept.patch import Function
from ..script.model.modules import Modules
from ..script.rank import Rank
from ..shared import attachments
from ..shared.features import Feature
from ..shared.logging import logger
from ..shared.reasons import Cause, because
from ..shared.torch_internals import list_hooks
from ..shared.unrecorded import unrecorded
from .generators import get_states, set_states
from .loaders import LoaderStates
from .outputs import RecentOutputs
from .saved_files import SavedFiles
from .tensor_attachments import read_attachment, write_attachment
from .trainings import FinishedTrainings, Place
from .variables import Variables

_WATCHED_CALLS: Final = 2
_WATCHED_MODELS: Final = 8
_PROGRESS_SECONDS: Final = 10.0


class Resumption:
    """What one rank needs beside its weights, its optimizer state and its record.

    Attributes:
        has_save: whether the script has started again, and its save has all that.
        is_replaying: whether it has yet to arrive there.
        is_exact: whether it is between a finished training and the next one, and has the weights of that moment.
        has_own_pipe: whether a shell script takes its output, and so needs the lines of a replay too.
        trust: gets the tensors that have their true values again.
    """

    def __init__(self, rank: Rank, data: RankData, modules: Modules, process: CommandProcess) -> None:
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._modules = modules
        self._process = process
        self.variables = Variables(modules)
        self.outputs = RecentOutputs()
        self._loaders = LoaderStates(data, process.watch, lambda: self.is_alone, self._on_other_batch)
        self._files = SavedFiles(process, self._is_inventing, self._on_wrong_file)
        self._trainings = FinishedTrainings(rank, modules, process, self._describe_end)
        self._saved: dict[str, Any] | None = None
        self._ending: dict[str, Any] | None = None
        self._must_restore_again = False
        self._attached_at: Place | None = None
        self._attached_variables: set[str] = set()
        self._of_framework: dict[str, Any] | None = None
        self._watched_calls = WeakKeyDictionary[nn.Module, int]()
        self._watched_passes = 0
        self._has_stepped = False
        self._told_at = time.monotonic()
        self._say_once: Callable[[str], None] = cache(logger.warning)
        self.has_save = not process.is_later and bool(process.attachments.list_names(attachments.STATE))
        self.is_replaying = self.has_save
        self.is_exact = False
        self.has_own_pipe = process.has_own_pipe
        self.trust: Function = lambda _: None

    def install(self) -> None:
        self._loaders.install()
        self._files.install()
        points.BACKWARD.set(Feature.RESUME, self._backward)
        points.NEW_OPTIMIZER.set(Feature.RESUME, self._on_optimizer)
        points.FIRST_UPDATE.set(Feature.RESUME, self._before_first_update)
        points.LOAD_STATE_DICT.set(Feature.RESUME, self._load_weights)
        points.BEFORE_FIRST_SYNC.set(Feature.RESUME, self._end_first_steps)
        points.BEFORE_SYNC.set(Feature.RESUME, self._process.watch.flush)
        points.AFTER_SYNC.set(Feature.RESUME, self._after_update)
        points.BEFORE_SAVE.set(Feature.RESUME, lambda: self._arrive_if_due(is_in_step=False))
        points.COPY_FOR_SAVE.set(Feature.RESUME, self._attach)
        points.TRAINING_END.set(Feature.RESUME, self._after_framework)
        points.EPOCH_END.set(Feature.RESUME, self.outputs.clear)
        self._modules.before_death = self._trainings.on_death
        self._rank.own_state.on_callbacks = self.variables.watch_callbacks
        self._data.loading.on_obstacle = self.warn_of_loading
        self._rank.process = self._process.name if self._process.may_have_others else ""
        self._loaders.is_replaying = self.has_save

    @property
    def is_alone(self) -> bool:
        training = self._controller.training
        return training.is_alone or training.is_undivided or not self._controller.syncs.has_synced

    @property
    def _place(self) -> Place:
        return self._controller.counter.global_step, self._controller.counter.calls.count

    def find_next_end(self, step: int) -> int | None:
        return self._trainings.find_next_end(step) if self.is_replaying else None

    def train_again(self, reason: str) -> None:
        self._process.train_again(reason)

    # The beginning of each training

    @unrecorded
    def _on_optimizer(self, _: Optimizer) -> None:
        ENTROPY.is_collecting = False
        if self.has_save and self._saved is None:
            self._foresee()
        if self._has_stepped and self.is_alone and not self.is_replaying:
            self._trainings.copy_model()
        if self._has_stepped and not self._controller.training.is_run_by_trainer:
            self.variables.forget_outer()
            self._watched_calls.clear()
            self._watched_passes = 0
        points.MODULE_CALL.set(Feature.RESUME, self._on_module)

    def _foresee(self) -> None:
        """By now, the script knows its rank."""
        self._trainings.foresee()
        self._saved = saved = self._read_state()
        self._loaders.foresee(saved["loaders"])
        self.outputs.foresee(saved["outputs"])
        self._rank.own_state.own_shuffle = saved["shuffle"]

    def _on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        self._restore_again()
        return proceed(module, *args, **kwargs)

    def watch_call(self, module: nn.Module, call: Function) -> Any:
        """Return ``call()``, a computed call of a model. The first ones show which variables it changes."""
        count = self._watched_calls.get(module, 0)
        if count >= _WATCHED_CALLS or len(self._watched_calls) > _WATCHED_MODELS:
            return call()
        self._watched_calls[module] = count + 1
        return self.variables.watch_call(module, call)

    def _backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._watched_passes >= _WATCHED_CALLS or not self.is_alone:
            return proceed(*args, **kwargs)
        self._watched_passes += 1
        return self.variables.watch_backward(partial(proceed, *args, **kwargs))

    @unrecorded
    def _end_first_steps(self) -> None:
        self._process.note_training()
        if not self.has_save and self._rank.number == 0:
            self._files.give_up_hidden()
        points.MODULE_CALL.set(Feature.RESUME, None)
        self.variables.end_setup()

    @unrecorded
    def _before_first_update(self, optimizer: Optimizer) -> None:
        self._has_stepped = True
        if not self._controller.syncs.has_synced:
            return
        points.MODULE_CALL.set(Feature.RESUME, None)
        self.variables.end_setup()
        if self.is_alone:  # (the next sync point may be many steps away)
            self._modules.survey(begins_training=False)
        if not self.is_replaying and self.is_alone:
            self._trainings.begin_next(optimizer)

    def _load_weights(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        self._restore_again()
        if self._has_stepped and self.is_alone and not self.is_replaying:
            self._trainings.before_loading(module)
        return proceed(module, *args, **kwargs)

    # Each update

    @unrecorded
    def _after_update(self) -> None:
        self._process.watch.pid = os.getpid()
        self._process.watch.step = self._controller.counter.global_step
        self._arrive_if_due(is_in_step=True)
        if self.is_replaying:
            self._pass_end()
            self._show_progress()
        elif self.is_alone and self._controller.syncs.has_synced:
            self._trainings.after_update(self._place)
            self._of_framework = None

    def _pass_end(self) -> None:
        self._ending = ending = self._trainings.read(self._place)
        self.is_exact = self._must_restore_again = ending is not None and ending["is_exact"]
        if ending is None:
            return
        set_states(ending["generators"])
        if self.is_exact:
            self.trust(self._trainings.restore_tensors(ending["place"]))
            self.is_exact = not self.variables.adopt(ending["variables"])
            points.MODULE_CALL.set(Feature.RESUME, self._on_module)
        is_plain = not self._controller.training.is_run_by_trainer  # (a plain loop writes the later ones itself)
        files = ending.get("files", {}).items()
        self._files.show({name: one for name, one in files if not is_plain or one["step"] < self._place[0]})

    def _restore_again(self) -> None:
        """The loop may have updated a moving average since its last step, which the copy includes."""
        if self._must_restore_again and self._ending is not None:
            self._must_restore_again = False
            self._trainings.restore_tensors(self._ending["place"])

    def _after_framework(self) -> None:
        if not self.is_replaying:
            self._trainings.after_framework()
            self._of_framework = {"variables": self.variables.describe(), "files": self._describe_files()}
        elif self._ending is not None and self._ending["at end"] is not None:
            set_states(self._ending["at end"])
        self.variables.forget_outer()

    def _describe_end(self, place: Place) -> dict[str, Any]:
        """That of a framework is from before the next one has made its folders. A plain loop has its last save."""
        if self._of_framework is not None:
            return self._of_framework
        is_plain = not self._controller.training.is_run_by_trainer  # (a framework has evaluated since its last step)
        saved = self._read_state() if is_plain and self._attached_at == place else None
        variables = saved["variables"] if saved else self.variables.describe()
        has_died = not saved and not self._attached_variables <= variables["values"].keys()
        return {"variables": None if has_died else variables, "files": self._describe_files()}

    def _describe_files(self) -> dict[str, Any]:
        return self._files.describe() if self._rank.number == 0 else {}

    def _read_state(self) -> Any:
        """A restart may have more ranks."""
        with self._process.watch.paused():
            names = (f"{attachments.STATE}-{rank}" for rank in (self._rank.number, 0))
            return next(filter(None, (read_attachment(self._process.attachments, name) for name in names)), None)

    def _show_progress(self) -> None:
        if self._saved is not None and self._rank.number == 0 and time.monotonic() > self._told_at + _PROGRESS_SECONDS:
            if self._controller.counter.global_step > 2:
                logger.info(f"the replay is at step {self._place[0]:,} of {self._saved['place'][0]:,}")
            self._told_at = time.monotonic()

    def _is_inventing(self) -> bool:
        return self.is_replaying and self._controller.syncs.has_synced and not self.is_exact

    # The save

    def _attach(self) -> None:
        if self.is_replaying or not self.is_alone:
            return
        variables = self.variables.describe()
        self._attached_at = self._place
        self._attached_variables = set(variables["values"])
        self._watched_passes = 0  # A hook may begin to act only later.
        self._watched_calls.update({one: 0 for one in self._watched_calls if any(map(list_hooks, one.modules()))})
        state = {
            "place": (*self._place, not self._rank.is_sync_in_step),
            "generators": get_states(with_devices=True),
            "shuffle": self._data.shuffle.describe(),
            "loaders": self._loaders.describe(),
            "variables": variables,
            "outputs": self.outputs.describe(),
        }
        try:
            with self._process.watch.paused():
                write_attachment(self._process.attachments, f"{attachments.STATE}-{self._rank.number}", state)
            if self._rank.number == 0:
                self._files.attach()
        except OSError as e:
            self._process.attachments.remove(f"{attachments.STATE}-{self._rank.number}")
            self._say_once(f"the save lacks the script's files and generators ({e}). Make room on that disk")

    @unrecorded
    def _arrive_if_due(self, *, is_in_step: bool) -> None:
        saved = self._saved
        if saved is None or not self.is_replaying or not self._controller.syncs.has_synced:
            return
        if (*self._place, not is_in_step) < saved["place"]:
            return
        is_late = (*self._place, not is_in_step) > saved["place"]
        self.is_replaying = self.is_exact = self._loaders.is_replaying = False
        self._ending = None
        self._must_restore_again = False
        self._saved = {"place": saved["place"]}
        self._attached_at = self._place
        self._files.restore(self._rank.number == 0, self._rank.wait_for_ranks)
        self.outputs.foresee({})
        if is_late:
            return
        set_states(saved["generators"])
        self._trainings.after_update(self._place)  # (the save may follow the last step of a training)
        if lacking := self.variables.adopt(saved["variables"]):
            names = ", ".join(lacking[:3])
            self._deviate(f"it lacks {names}", "Keep such state as numbers or tensors, and large tensors as buffers")

    # What differs

    def _on_other_batch(self) -> None:
        advice = "If its dataset has a generator of its own, let it draw from the global ones instead"
        self._deviate("its loader yields another batch than before the save", advice)

    def _on_wrong_file(self, name: str) -> None:
        if self.is_replaying:
            self.is_exact = False
        elif name:
            self._deviate(f"it has read a later version of {name}", "Check what it has done with that")
        else:
            self._rank.publish_false_past()

    def _deviate(self, difference: str, advice: str) -> None:
        self._controller.training.note_deviation(because(Cause.OTHER_TRAINING, difference))
        self._rank.publish_false_past()
        self._say_once(f"the restarted script trains on, but {difference}. So its result may not be its own. {advice}")

    def warn_of_slow_replay(self, work: str, advice: str) -> None:
        if self._rank.number == 0 and self._controller.training.is_alone:
            self._say_once(f"a restart would {work}. Under a time limit, the run might then never end. {advice}")

    def warn_of_loading(self, reason: str) -> None:
        cause, _, advice = reason.removesuffix(", or its samples were not compared").partition(". ")
        advice = advice or "A Dataset that returns the same sample for an index is skipped"
        self.warn_of_slow_replay(f"load the batches of all finished steps, because {cause}", advice)
