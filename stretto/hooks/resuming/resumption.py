"""Attaches a rank's state to each save, and gives it back when a restarted script arrives at that place."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

from torch import Tensor, nn
from torch.optim import Optimizer

from ..data.rank_data import RankData
from ..files.processes import CommandProcess
from ..intercept import points
from ..intercept.entropy import ENTROPY
from ..intercept.patch import Function
from ..script.history.verdict import LOST_STATE
from ..script.model.modules import Modules
from ..script.rank import Rank
from ..shared import attachments
from ..shared.features import Feature
from ..shared.logging import logger
from ..shared.unrecorded import unrecorded
from .generators import get_states, set_states
from .loaders import LoaderStates
from .repeated_rows import check_rows
from .saved_files import SavedFiles
from .tensor_attachments import read_attachment, write_attachment
from .trainings import FinishedTrainings, Place
from .variables import Variables

_PROGRESS_SECONDS: Final = 10.0
_UNKNOWN_DATA: Final = "its data workers have a dataset of earlier outputs. Load that with num_workers=0"
_OTHER_BATCH: Final = "its loader yields other batches than before. Let it keep no state but generators"


class Resumption:
    """What one rank needs beside its weights, its optimizer state, its record and the state of its loop.

    Attributes:
        has_save: whether the script has started again, and its save has all that.
        is_replaying: whether it has yet to arrive there.
        is_exact: whether it is between a finished training and the next one, and has the weights of that moment.
        has_own_pipe: whether a shell script takes its output, and so needs the lines of a replay too.
        trust: gets the tensors that have their true values again.
        list_copies: returns the loop's copies and averages of its weights, by name.
        former_outputs: those in a save of version 0.4.0, which has no state of the loop; None for any other.
    """

    def __init__(
        self, rank: Rank, data: RankData, modules: Modules, process: CommandProcess, variables: Variables
    ) -> None:
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._modules = modules
        self._process = process
        self.variables = variables
        self.loaders = LoaderStates(data, process.watch, lambda: self.is_alone, self._on_other_batch)
        self._files = SavedFiles(process, self._is_inventing, rank.verdict.fail)
        self._trainings = FinishedTrainings(rank, modules, process, self._describe_end, self._list_copies)
        self._saved: dict[str, Any] | None = None
        self._ending: dict[str, Any] | None = None
        self._awaited_edits: int | None = None
        """After how many edits the weights are those of the finished training."""
        self._must_restore_again = False
        self._is_in_last_callbacks = False
        """Whether a replay is between the last update of a finished training and the end of its framework's loop."""
        self._attached_at: Place | None = None
        self._attached_variables: set[str] = set()
        self._of_framework: dict[str, Any] | None = None
        self._has_stepped = False
        self._told_at = time.monotonic()
        self._say_once: Callable[[str], None] = cache(logger.warning)
        self.has_save = not process.is_later and bool(process.attachments.list_names(attachments.STATE))
        self.is_replaying = self.has_save
        self.is_exact = False
        self.has_own_pipe = process.has_own_pipe
        self.trust: Function = lambda _: None
        self.list_copies: Callable[[], Mapping[str, Tensor]] = dict
        self.former_outputs: dict[str, Tensor] | None = None

    def install(self) -> None:
        self.loaders.install()
        self._files.install()
        points.NEW_OPTIMIZER.set(Feature.RESUME, self._on_optimizer)
        points.FIRST_UPDATE.set(Feature.RESUME, self._before_first_update)
        points.LOAD_STATE_DICT.set(Feature.RESUME, self._load_weights)
        points.BEFORE_FIRST_SYNC.set(Feature.RESUME, self._end_first_steps)
        points.BEFORE_SYNC.set(Feature.RESUME, self._process.watch.flush)
        points.AFTER_SYNC.set(Feature.RESUME, self._after_update)
        points.BEFORE_SAVE.set(Feature.RESUME, lambda: self._arrive_if_due(is_in_step=False))
        points.COPY_FOR_SAVE.set(Feature.RESUME, self._attach)
        points.TRAINING_END.set(Feature.RESUME, self._after_framework)
        self._modules.before_death = self._trainings.on_death
        self._rank.verdict.train_again = self._process.train_again
        self._data.loading.on_obstacle = self.warn_of_loading
        self._rank.process = self._process.name if self._process.may_have_others else ""
        self.loaders.is_replaying = self.has_save

    @property
    def is_alone(self) -> bool:
        training = self._controller.training
        return training.is_alone or training.is_undivided or not self._controller.syncs.has_synced

    @property
    def _place(self) -> Place:
        return self._controller.counter.global_step, self._controller.counter.calls.count

    def find_next_end(self, step: int) -> int | None:
        return self._trainings.find_next_end(step) if self.is_replaying else None

    # The beginning of each training

    @unrecorded
    def _on_optimizer(self, _: Optimizer) -> None:
        ENTROPY.is_collecting = False
        if self.has_save and self._saved is None:
            self._foresee()
        if self._has_stepped and self.is_alone and not self.is_replaying:
            self._trainings.copy_model()
        points.MODULE_CALL.set(Feature.RESUME, self._on_module)

    def _foresee(self) -> None:
        """By now, the script knows its rank."""
        self._trainings.foresee()
        self._saved = saved = self._read_state()
        self.loaders.foresee(saved["loaders"])
        self.former_outputs = saved.get("outputs")
        self._rank.own_state.own_shuffle = saved["shuffle"]

    def _on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        self._restore_again()
        return proceed(module, *args, **kwargs)

    @unrecorded
    def _end_first_steps(self) -> None:
        self._process.note_training()
        if not self.has_save and self._rank.number == 0:
            self._files.give_up_hidden()
        points.MODULE_CALL.set(Feature.RESUME, None)

    @unrecorded
    def _before_first_update(self, optimizer: Optimizer) -> None:
        self._has_stepped = True
        if not self._controller.syncs.has_synced:
            return
        points.MODULE_CALL.set(Feature.RESUME, None)
        if self.is_alone:  # (the next sync point may be many steps away)
            self._modules.survey(begins_training=False)
        if not self.is_replaying and self.is_alone:
            self._trainings.begin_next(optimizer, self._of_framework and self._of_framework["variables"])

    def _load_weights(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        self._restore_again()
        if self._has_stepped and self.is_alone and not self.is_replaying:
            self._trainings.before_loading(module)
        return proceed(module, *args, **kwargs)

    @contextmanager
    def editing_weights(self, count: int) -> Iterator[None]:
        """Inside, a plain loop writes so many trained tensors."""
        with unrecorded:
            self._restore_again()
            if self.is_alone and not self.is_replaying:
                self._trainings.before_edit()
        yield
        self._trainings.edits += count
        with unrecorded:
            self._restore_if_due()

    # Each update

    @unrecorded
    def _after_update(self) -> None:
        self._process.watch.pid = os.getpid()
        self._process.watch.step = self._controller.counter.global_step
        self._trainings.begin_interval()
        self._arrive_if_due(is_in_step=True)
        if self.is_replaying:
            self._pass_end()
            self._show_progress()
        elif self.is_alone and self._controller.syncs.has_synced:
            self._trainings.after_update(self._place)
            self._of_framework = None
        else:
            check_rows(self._process.databases, self._controller, self._rank.verdict)

    def _pass_end(self) -> None:
        self._ending = ending = self._trainings.read(self._place)
        self.is_exact = self._must_restore_again = False
        self._awaited_edits = ending.get("edits", 0) if ending is not None and ending["is_exact"] else None
        if ending is None:
            return
        set_states(ending["generators"])
        self._is_in_last_callbacks = self._controller.training.is_run_by_trainer
        self._restore_if_due()
        is_plain = not self._controller.training.is_run_by_trainer  # (a plain loop writes the later ones itself)
        files = ending.get("files", {}).items()
        self._files.show({name: one for name, one in files if not is_plain or one["step"] < self._place[0]})

    def _restore_if_due(self) -> None:
        if self._ending is None or self._awaited_edits != self._trainings.edits:
            return
        self._awaited_edits = None
        self._must_restore_again = True
        self.trust(self._trainings.restore_tensors(self._ending["place"]))
        self.is_exact = not self.variables.adopt(self._ending["variables"])
        points.MODULE_CALL.set(Feature.RESUME, self._on_module)

    def _restore_again(self) -> None:
        """The loop may have updated a moving average since its last step, which the copy includes."""
        if self._must_restore_again and self._ending is not None:
            self._must_restore_again = False
            self._trainings.restore_tensors(self._ending["place"])
            self._restore_callbacks()

    @unrecorded
    def _restore_callbacks(self) -> None:
        """They have run once more since the last update, although their variables include that."""
        if self._ending is not None and self.is_exact and self._is_in_last_callbacks:
            self.variables.adopt(self._ending["variables"])

    def _after_framework(self) -> None:
        if not self.is_replaying:
            self._trainings.after_framework()
            self._of_framework = {"variables": self.variables.describe(), "files": self._describe_files()}
        elif self._ending is not None and self._ending["at end"] is not None:
            set_states(self._ending["at end"])
        self._restore_callbacks()
        self._is_in_last_callbacks = False

    def _describe_end(self, place: Place) -> dict[str, Any]:
        """That of a framework is from before the next one has made its folders. A plain loop has its last save."""
        if self._of_framework is not None:
            return self._of_framework
        is_plain = not self._controller.training.is_run_by_trainer  # (a framework has evaluated since its last step)
        with self._process.watch.paused():
            is_saved = is_plain and self._attached_at == place
            saved = read_attachment(self._process.attachments, self._last_variables) if is_saved else None
        variables = saved or self.variables.describe()
        has_died = not saved and not self._attached_variables <= variables["values"].keys()
        return {"variables": None if has_died else variables, "files": self._describe_files()}

    def _list_copies(self) -> Mapping[str, Tensor]:
        return self.list_copies()

    @property
    def _last_variables(self) -> str:
        """The name of a file that stays on this machine."""
        return f".variables-{self._rank.number}"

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
        state = {
            "place": (*self._place, not self._rank.is_sync_in_step),
            "generators": get_states(with_devices=True),
            "shuffle": self._data.shuffle.describe(),
            "loaders": self.loaders.describe(),
        }
        try:
            with self._process.watch.paused():
                write_attachment(self._process.attachments, f"{attachments.STATE}-{self._rank.number}", state)
                if not self._controller.training.is_run_by_trainer:
                    write_attachment(self._process.attachments, self._last_variables, variables)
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
        self.is_replaying = self.is_exact = self.loaders.is_replaying = False
        self._ending = None
        self._must_restore_again = False
        self._saved = {"place": saved["place"]}
        if self.loaders.has_workers_with_unknown_data:
            self._rank.verdict.fail(_UNKNOWN_DATA)
        self._files.restore(self._rank.number == 0, self._rank.wait_for_ranks)
        if is_late:
            return
        set_states(saved["generators"])
        self._trainings.after_update(self._place)  # (the save may follow the last step of a training)
        if "variables" in saved and (lacking := self.variables.adopt(saved["variables"])):  # (version 0.4.0)
            self._rank.verdict.fail(LOST_STATE.format(", ".join(lacking[:3])))

    # What differs

    def _on_other_batch(self) -> None:
        self._rank.verdict.fail(_OTHER_BATCH)

    def warn_of_slow_replay(self, work: str, advice: str) -> None:
        if self._rank.number == 0 and self._controller.training.is_alone:
            self._say_once(f"a restart would {work}. Under a time limit, the run might then never end. {advice}")

    def warn_of_loading(self, reason: str) -> None:
        cause, _, advice = reason.removesuffix(", or its samples were not compared").partition(". ")
        advice = advice or "A Dataset that returns the same sample for an index is skipped"
        self.warn_of_slow_replay(f"load the batches of all finished steps, because {cause}", advice)
