"""The saved run and the final weights of a machine process."""

from __future__ import annotations

import dataclasses
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from stretto.core.logging import logger
from stretto.core.redaction import redact
from stretto.core.user_messages import Detail, report
from stretto.errors import DataError, UsageError
from stretto.hooks.messages.leader import TrainingHistory
from stretto.hooks.messages.rounds import HOLD_SECONDS
from stretto.hooks.shared.checkpoints import list_whole, step_of
from stretto.joined.launch import FLAWED, Launch
from stretto.joined.machine.adapter import AgentCollectives
from stretto.joined.machine.backup import MachineBackup
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.earlier_files import return_archive
from stretto.joined.machine.file_copies import FileCopies
from stretto.joined.machine.host import ThisHost
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model
from stretto.joined.machine.result import MachineResult
from stretto.joined.machine.saved_transfer import fetch_saved
from stretto.joined.machine.saving import Saver, pause_after_save
from stretto.joined.machine.script import RunningScript
from stretto.joined.machine.script_state import ScriptState
from stretto.joined.machine.spare_copies import SpareCopies
from stretto.joined.protocol.attendance import reach
from stretto.joined.protocol.disk import Disk, Extras, Saved
from stretto.joined.protocol.divisions import division_of, sync_mode_of
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.layout import count_weights
from stretto.joined.protocol.leadership import seniority
from stretto.joined.protocol.ports import Script
from stretto.joined.protocol.record import Record
from stretto.joined.protocol.resuming import adopt_choices, is_at_end
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status, has_newcomer
from stretto.joined.result.places import folder_of
from stretto.joined.saved.header import NOTHING, Header
from stretto.joined.saved.run import SavedRun, read_run, write_run
from stretto.launch.hosts.launcher import new_name
from stretto.launch.hosts.run import Job, display_name_of
from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder, host_folders, remove_old_weights

_KEEP_SECONDS: Final = 600.0
"""While its script is away, a machine keeps its last complete state this long. Then it saves the weights alone."""
_PATIENT_SECONDS: Final = 3.0
"""If a stop has waited so long for a step, the copy before is backed up meanwhile."""
_KILLED: Final = 128
"""A signal ends a script with a higher exit code."""
_FEW_WEIGHTS: Final = 1 << 20
"""A copy of so many takes no longer than the rest of a round."""
_ASKING_SECONDS: Final = 5.0
"""A save that is due asks for a round of its own if the last copy is older than this."""
_RECENT_COPIES: Final = 3
"""The quickest of so many rounds tells what a copy takes. The others may have waited for a lost machine."""


class ThisDisk(Disk):
    """This machine's storage for the saved run and its result.

    A machine of ``--local`` has no folder of a run. It keeps only final weights that its script has not saved.
    """

    def __init__(
        self,
        launch: Launch,
        host: ThisHost,
        group: AgentCollectives,
        model: Model,
        memory: SharedMemory,
        on_disk: DiskTensors,
    ) -> None:
        super().__init__()
        self._launch = launch
        self._host = host
        self._group = group
        self._model = model
        self._memory = memory
        self._folder = RunFolder(name, group.label) if (name := os.environ.get(RUN_VARIABLE)) else None
        self._on_disk = on_disk
        self._state_of_weights = RunState()
        """That of the last round which has copied the scripts' weights."""
        self._script_of_weights: tuple[Extras, TrainingHistory | None] = Extras({}, {}), None
        self._copy_seconds = deque[float](maxlen=_RECENT_COPIES)
        self._begun = self._copied_at = time.monotonic()
        self._changing = threading.RLock()
        """Held while that copy may change."""
        self._trainer: int | None = None
        self._copies: SpareCopies | None = None
        self._file_copies: FileCopies | None = None
        self._lacks_loop_tensors = False
        """Whether the last copy is from before its script knew that it trains alone, and so has offered less."""
        self._is_finished = False
        self._leads = False
        self._is_training = False
        self._can_ask_for_round = False
        self._has_full_copy = False
        """Whether the last copy is from before an evaluation or a checkpoint of the script."""
        self._is_save_urgent = False
        self._is_ambiguous = False
        """Whether the last round has followed the first update of a new optimizer. That shares its number with the step
        before, at which a restarted script would stop. So the next step is copied instead."""
        self._kept = ScriptState(group.label, memory, on_disk, host.continuation)
        self._kept_at = -math.inf
        self._found: SavedRun | None = None
        self._step_with_gaps: int | None = None
        self._resume_source: Status | None = None
        """The machine whose files this one needs before the first start of a resumed command."""
        self.is_stopping = False
        self._file = self._folder.saved_state if self._folder else None
        if launch.saved_in and self._folder is None:
            self._file = Path(launch.saved_in, f"{group.label}.safetensors")
        self._saver = Saver(self._file, self._snapshot_for_saver, self._estimate_copy) if self._file else None
        if self._saver is not None:
            self._saver.after_write = host.continuation.note_save
            self._saver.on_overdue = self._ask_for_copy
        self._result = MachineResult(launch, host, group, self._folder, self._say)
        self._backup = MachineBackup(launch, host, self._folder, self._estimate_save) if self._folder else None
        self._names: dict[str, str] = {}
        self._machine: int | None = None
        self._kept_as = ""
        """The name of the run, once its final weights are on the disk."""

    def close(self) -> None:
        """Save the run, unless its final weights are saved. Any thread may call it."""
        self._result.close()
        self._kept.close()
        if self._copies is not None:
            self._copies.close()
        if self._file_copies is not None:
            self._file_copies.close()
        saves = not (self._kept_as or self._is_finished)
        if self._saver is not None:
            self._saver.close(saves=saves)
        if self._backup is not None:
            self._backup.close(saves=saves)
        self._host.keep_first_start()
        script = self._host.script
        is_interrupted = self.is_stopping or (script is not None and (script.exit_code or 0) > _KILLED)
        if self._file is None or not (saves and (is_interrupted or self._has_save)):
            self._host.continuation.remove_journal()
        self._host.continuation.close()

    @property
    def _has_save(self) -> bool:
        """A run that continues another one has that one's at first."""
        return self._file is not None and (self._file.exists() or bool(self._launch.resumes))

    @property
    def script(self) -> RunningScript | None:
        return self._host.script

    def wait_for_copy(self) -> None:
        """Before a stop, let the script end its step and hand over its state. Another thread calls it."""
        if not self._is_training and self._changing.acquire(timeout=HOLD_SECONDS):  # (it may be in its first round)
            self._changing.release()
        script = self._host.script
        if script is None or self._saver is None or not self._can_ask_for_round or script.is_rewound:
            return
        begun = time.monotonic()
        falls_back_at = begun + _PATIENT_SECONDS
        self._memory.wish_for_last_save()
        while self._memory.is_save_wanted and self._is_training and script.state in ("stepping", "waiting"):
            if self._has_full_copy and script.global_step == self._state_of_weights.global_step:
                break  # It evaluates, or has ended its training.
            if time.monotonic() > falls_back_at and script.state != "waiting":
                falls_back_at = math.inf
                self._hurry()
            if time.monotonic() > begun + HOLD_SECONDS + self._estimate_copy() and script.state != "waiting":
                logger.warning(f"the script has ended no step in {HOLD_SECONDS:g} s, so the last save is kept")
                break
            time.sleep(0.02)
        if self._memory.is_save_wanted:  # (otherwise the round does that at its end)
            self._hurry()

    def _hurry(self) -> None:
        """Save the last copy, and back it up."""
        if self._saver is not None and self._backup is not None:
            self._saver.hurry(self._backup.hurry)

    @property
    def wants_round(self) -> bool:
        return self._saver is not None and (self._memory.is_save_wanted or self._memory.is_copy_wanted)

    def _ask_for_copy(self) -> None:
        """Ask for a round after the present step. Regular rounds count steps, which may take any time."""
        if self._changing.acquire(blocking=False):  # (otherwise a round is under way)
            is_old = time.monotonic() >= max(self._copied_at + _ASKING_SECONDS, self._next_copy_at)
            if is_old and self._leads and self._is_training and self._can_ask_for_round:
                self._memory.wish_for_copy()
            self._changing.release()

    @property
    def _next_copy_at(self) -> float:
        """When the run can afford another round that copies the weights."""
        return self._copied_at + pause_after_save(min(self._copy_seconds, default=0.0), self._copied_at - self._begun)

    def _say(self, text: Detail | str) -> None:
        if self._host.speaks_for_all or self._group.labels[0] == self._group.label:
            report(text)

    # The saved run

    @property
    def extras(self) -> Extras:
        script = self._host.script
        return Extras(self._names | (script.names if script is not None else {}), self._host.buffers)

    def adopt(self, extras: Extras) -> None:
        self._names, self._host.saved_buffers = extras
        self.record = Record()  # (the next round brings that of these weights)
        if self._host.script is not None:
            self._host.script.buffers = extras.buffers

    def advance(self, change: Callable[[], RunState]) -> RunState:
        with self._changing:
            return self._advance(change)

    def _advance(self, change: Callable[[], RunState]) -> RunState:
        begun = time.monotonic()
        state = change() if self._saver is None else self._saver.advance(change)
        if not self._model.skipped_rounds:
            if state.round > self._state_of_weights.round:
                self._lacks_loop_tensors = (
                    state.use.has_trained and self._trainer is None and not state.use.is_undivided
                )
                self._copied_at = time.monotonic()
                if self._state_of_weights.round:  # (the first round also sets the run up)
                    self._copy_seconds.append(self._copied_at - begun)
            self._state_of_weights = state
            self._script_of_weights = self.extras, self.history
        elif not state.round:
            self._state_of_weights = state
        self._trainer = state.use.trainer
        if self._trainer is not None and self._copies is None and len(self._group.labels) > 1:
            self._copies = SpareCopies(self._group.label, self._on_disk, self._freeze, self._on_copy)
            self._open_file_copies()
        self._is_training = state.round > 0 and not state.of(self._machine).is_behind
        is_shared = state.round > 0 and state.use.exchanges and sync_mode_of(self._model.config, state).is_synchronous
        self._can_ask_for_round = self._trainer == self._machine or is_shared
        if self._saver is not None:
            self._saver.set_replicated(is_shared and len(self._group.labels) > 1)
        if self._backup is not None and state.round:
            self._backup.follow(state.leader, self._machine)
        if self._is_save_urgent:
            self._is_save_urgent = False
            self._hurry()
        return state

    def _estimate_copy(self) -> float:
        """Return the seconds of a round that copies the weights; 0 if all rounds do that anyway."""
        return 0.0 if self._always_copies else min(self._copy_seconds.copy(), default=0.0)

    def _estimate_save(self) -> float:
        return 0.0 if self._saver is None else self._saver.seconds

    @property
    def _always_copies(self) -> bool:
        has_local_steps = self._model.has_local_steps and self._trainer is None
        return has_local_steps or count_weights(self._model.slots.copy()) <= _FEW_WEIGHTS

    @property
    def wants_weights(self) -> bool:
        """The other machines save when the leader does. Else each would have its own rounds that copy the weights.

        A run that is never saved copies them too, since its scripts may end without a last round.
        """
        if self.is_stopping or self.wants_round or self._always_copies or self._lacks_loop_tensors:
            return True
        if self._saver is None:
            return self._leads and time.monotonic() >= self._next_copy_at
        return self._leads and self._saver.is_due

    def amend(self, change: Callable[[RunState], RunState]) -> None:
        self._state_of_weights = change(self._state_of_weights)
        if self._saver is not None:
            self._saver.amend(change)

    def _snapshot(self, state: RunState) -> SavedRun | None:
        if self._model.is_growing:
            return None
        saved = self._model.snapshot(state)
        (names, buffers) = self.extras
        fast_forwards = division_of(saved.header.config).fast_forwards
        history = self.history if fast_forwards else self._kept.history_with_past(state.round)
        header = replace(saved.header, machine=self._machine, names=names, buffers=buffers, history=history)
        reads = [piece for piece in self.record.after(-1) if piece.global_step <= state.global_step]
        optimizer = self._kept.optimizer_at(state.global_step)
        return SavedRun(replace(header, reads=reads), saved.tensors).with_optimizer_state(optimizer)

    def _snapshot_for_saver(self, state: RunState) -> SavedRun | None:
        if (saved := self._snapshot_if_better(state)) is not None:
            self._host.continuation.hold("saver", saved.optimizer_state())
        return saved

    def _snapshot_if_better(self, state: RunState) -> SavedRun | None:
        """A slightly older state that is complete is worth more, unless it does not know that a training has ended."""
        saved = None if self._model.skipped_rounds or self._is_ambiguous else self._snapshot(state)
        if saved is None or saved.header.is_complete or is_at_end(state):
            return saved
        if state.use.trainer not in (None, self._machine):
            return None
        is_training = self._kept.has_skipped and not state.of(self._machine).is_behind
        is_recent = is_training or time.monotonic() - self._kept_at < _KEEP_SECONDS
        return None if is_recent and self._has_save else saved

    def on_statuses(self, statuses: Sequence[Status], state: RunState) -> None:
        self._machine = next(s.machine for s in statuses if s.label == self._group.label)
        self._leads = state.leader in (self._machine, None)
        if self._backup is not None:
            self._backup.follow(state.leader, self._machine)
        others = {s.machine: s.label for s in statuses if s.machine is not None and s.label != self._group.label}
        order = sorted(others, key=lambda machine: seniority(machine, state, self._model.config))
        if self._copies is not None:
            trainer = state.use.trainer
            self._copies.follow(
                others.get(trainer) if state.use.has_trained and trainer is not None else None, len(others)
            )
        if state.use.is_spare(self._machine):
            self._resume_source = None
            self._result.allow_mirror()
            if has_newcomer(statuses) and self._copies is not None:  # Its round brings weights without an optimizer.
                self._copies.latest = self._copies.latest or self._freeze(-1)
        elif self._host.script is not None:
            if self._host.script.files is not None:
                self._host.script.files.prune(state.round)
            self._kept.follow(self._host.script, [others[machine] for machine in order])
            for leader in (s for s in statuses if s.machine == state.leader and s.machine in others):
                self._result.update(self._host.script, leader, self._model.config)

    def keep_ahead(self, script: Script) -> None:
        self._kept.copy_ahead(script)

    def keep(self, script: Script, state: RunState) -> None:
        if state.of(script.machine).is_behind or self._host.script is None or script.has_false_past:
            return
        self._kept.keep_history(self._host.script)
        self._kept_at = time.monotonic()
        report = self._host.script.report
        self._has_full_copy = not self._model.skipped_rounds and report is not None and report.needs_full_sync
        if self._model.skipped_rounds:
            self._kept.skip_optimizer()
        elif sync_mode_of(self._model.config, state).is_synchronous:
            self._kept.keep_optimizer(script, state.global_step)
            self._note_used_files()
        has_new_optimizer = report is not None and report.optimizers_since > state.global_step
        self._is_ambiguous = has_new_optimizer and script.briefing.is_alone and not self._is_ambiguous
        if self._is_ambiguous:
            self._has_full_copy = False
            self._memory.wish_for_copy()
        elif not (self._model.skipped_rounds and self._saver):
            self._memory.note_copy()
            if self._memory.is_save_wanted:
                self._memory.note_save()
                self._is_save_urgent = True

    def _note_used_files(self) -> None:
        if self._folder is not None:
            self._folder.used_files = self._host.continuation.used_files

    def forget_training(self, finished_process: str) -> None:
        with self._changing:
            self.advance(RunState)
            self._model.forget()
            self._names = {}
            self._host.saved_buffers = {}
            self.record = Record()
            self._kept.history = self._kept.optimizer = None
            self._host.continuation.forget_training(finished_process)

    @property
    def history(self) -> TrainingHistory | None:
        return self._kept.history

    def restore_history(self, script: Script, history: TrainingHistory) -> None:
        self._kept.restore_history(script, history)

    def keep_past(self, history: TrainingHistory | None, last_round: int) -> None:
        self._kept.keep_past(history, last_round)

    def find_past(self, last_round: int) -> TrainingHistory | None:
        return self._kept.find_past(last_round)

    def restore_past(self, past: TrainingHistory) -> None:
        if self._host.script is not None:
            self._kept.restore_past(self._host.script, past)

    def restore_optimizer(self, script: Script, global_step: int) -> bool:
        return self._kept.restore_optimizer(script, global_step)

    # A resume

    def find_saved(self) -> Saved | None:
        paths = self._find_files()
        own = self._restore_if_better(self._read_first(paths))
        self._found = fetch_saved(self._group, own, self._on_disk)
        if self._found is None:
            if any(gather(self._group, bool(paths), bool).values()):
                remedy = f"delete {' and '.join(map(str, paths))}" if paths else "delete the damaged files"
                raise DataError(
                    "no machine can read its saved state of this run, and there is no backup. If an absent machine has "
                    f"one, start it too. To start anew, {remedy}, and repeat the command without --resume"
                )
            if self._launch.resumes:
                raise UsageError(
                    f"no machine has a saved state or a backup of {self._launch.resumes[0]}; leave --resume out"
                )
            self._result.begin()
            return None
        self._unpack(self._found)
        header = self._found.header
        is_of_early_release = header.config.options.fastest is None  # (the first ones saved no optimizer state)
        if self._launch.accepts_changes or is_of_early_release or is_at_end(header.state):
            self._step_with_gaps = header.state.global_step
        header = replace(header, config=adopt_choices(header.config, self._launch.options))
        self._found = SavedRun(header, self._found.tensors)
        division = division_of(header.config)
        division.check_resize(self._launch.machines)
        self._machine = own.header.machine if own is not None else None
        # Another machine's folder may have a namesake here, with the checkpoints of another run.
        of_this_disk = own or (self._found if self._launch.output else None)
        if of_this_disk is not None and of_this_disk.header.history is not None:
            self._kept.folders = of_this_disk.header.history.folders
        source = self._find_newest_files(own)
        if source.label != self._group.label and (own is None or not division.has_shards):
            self._resume_source = source
            self._fetch_files_of(self._found)
        for one in filter(None, (self._found, own)):  # (its own comes last, since this disk has those files)
            if one.header.state.round == header.state.round:
                self._kept.keep_past(one.header.history, header.state.round)
        return self._describe(header)

    def accepts_gaps(self, global_step: int) -> bool:
        return global_step == self._step_with_gaps

    def _describe(self, header: Header) -> Saved:
        history = header.history if header.is_complete else None
        step = history.global_step if history and history.own and history.own.exceeds_checkpoint else None
        return Saved(header.config, header.state, self._machine, header.is_complete, step)

    def find_last_copy(self) -> Saved | None:
        own = _choose_copy(self._find_own_copy(), None if self._copies is None else self._copies.latest)
        if own is not None and not own.header.is_complete and self._saver is not None:
            own = _choose_copy(own, self._read_first(self._find_files()))
        if self._trainer is not None:
            self._resume_source = self._find_files_of_copy(own)
        self._found = fetch_saved(self._group, own, self._on_disk)
        if self._found is None and self._trainer is not None:  # (a new spare has no copy yet)
            self._found = fetch_saved(self._group, self._restore_if_better(None), self._on_disk)
        elif self._found is not None and not self._found.header.is_complete:
            restored = fetch_saved(self._group, self._restore_if_better(self._found), self._on_disk)
            self._found = _choose_copy(self._found, restored)
        if self._found is None:
            return None
        self._unpack(self._found)
        self._fetch_files_of(self._found)
        return self._describe(self._found.header)

    def _unpack(self, saved: SavedRun) -> None:
        self._host.continuation.unpack(saved.optimizer_state())
        self._note_used_files()
        if saved.header.has_attachments and len(self._group.labels) > 1:
            self._open_file_copies()

    def _open_file_copies(self) -> FileCopies:
        self._file_copies = self._file_copies or FileCopies(
            self._launch, self._group.label, self._host.continuation, lambda: self._machine or 0
        )
        return self._file_copies

    def _fetch_files_of(self, saved: SavedRun) -> None:
        if self._resume_source is None or not saved.header.has_attachments:
            return
        try:
            self._open_file_copies().fetch(saved, self._resume_source.label)
        except OSError as e:
            logger.warning(f"the script's files have not come ({e}). If it needs them, the training begins again")

    def _find_files_of_copy(self, own: SavedRun | None) -> Status | None:
        """Return the machine with the best copy, whose files belong to it; None if this one's is as good."""
        worth = NOTHING if own is None else own.header.worth
        status = Status(label=self._group.label, machine=self._machine, state="spare", host=self._host.name)
        found = gather(self._group, (worth, status), tuple[tuple[bool, int], Status])
        best, source = max(found.values(), key=lambda one: one[0])
        return source if best > worth else None

    def _find_own_copy(self) -> SavedRun | None:
        if not self._state_of_weights.round or (own := self._snapshot(self._state_of_weights)) is None:
            return None
        extras, history = self._script_of_weights
        return SavedRun(replace(own.header, buffers=extras.buffers, history=history), own.tensors)

    def _freeze(self, known_step: int) -> SavedRun | None:
        """Return the last copy for a spare. A later round overwrites the weights, but not the optimizer state."""
        with self._changing:
            own = None if self._state_of_weights.global_step == known_step else self._find_own_copy()
            if own is None or own.header.optimizer is None:
                return None
            self._host.continuation.hold("spare", own.optimizer_state())
            count = len(own.tensors) - len(own.header.optimizer)
            copies = self._on_disk.empty_like(own.tensors[:count])
            for copy, x in zip(copies, own.tensors, strict=False):
                copy.copy_(x)
            return SavedRun(own.header, [*copies, *own.tensors[count:]])

    def _on_copy(self, saved: SavedRun, source: int) -> None:
        self._result.mirror(self._machine or 0, source)  # (first, so that the files are never older than the copy)
        self._open_file_copies().fetch(saved, source)
        if self._saver is not None:
            history = saved.header.history and dataclasses.replace(saved.header.history, folders=())
            self._saver.save_copy(
                SavedRun(replace(saved.header, machine=self._machine, history=history), saved.tensors)
            )

    def _restore_if_better(self, own: SavedRun | None) -> SavedRun | None:
        return own if self._backup is None else self._backup.restore_if_better(self._group, own, self._result.take_back)

    def _find_newest_files(self, own: SavedRun | None) -> Status:
        """The scripts must all load the same checkpoint."""
        reached = (0, 0)
        if own is not None:
            folders = own.header.history.folders if own.header.history else ()
            steps = [step_of(path.name) for folder in folders for path in list_whole(Path(folder))]
            reached = (max(steps, default=0), own.header.state.steps)
        status = Status(label=self._group.label, machine=self._machine, state="starting", host=self._host.name)
        found = gather(self._group, (reached, status), tuple[tuple[int, int], Status])
        return max(found.values(), key=lambda one: one[0])[1]

    def settle_saved(self, *, loads: bool) -> None:
        saved = self._found
        self._found = None
        if saved is not None and loads:
            if self._model.slots:
                if self._saver is not None:
                    self._saver.save_now()
                self.advance(RunState)  # (meanwhile, the weights belong to no state)
                self._model.go_back(saved)
            else:
                self._model.load(saved)
            self.adopt(Extras(saved.header.names, saved.header.buffers))
            self.record = Record(saved.header.reads)
            self._kept.history = saved.header.history
            self._kept.optimizer = saved.optimizer_state()
            self._kept_at = time.monotonic()

    def _find_files(self) -> list[Path]:
        if self._folder is None:
            files = Path(self._launch.saved_in).glob("[0-9]*") if self._launch.saved_in else ()
            return sorted(files, key=lambda path: (path != self._file, path))
        folders = [self._folder]
        for name in self._launch.resumes:
            folders += [RunFolder(name, self._group.label), *reversed(host_folders(name).values())]
        return list(dict.fromkeys(folder.saved_state for folder in folders if folder.has_saved_state))

    def _read_first(self, paths: list[Path]) -> SavedRun | None:
        for path in paths:
            assert self._saver is not None
            try:
                saved = read_run(path)
                self._saver.former = path
                return saved
            except DataError as e:
                logger.warning(f"{e}. The run takes another machine's state or a backup, if there is one")
        return None

    # The result

    def has_output(self, machine: int, leader: Status | None) -> bool:
        self._machine = machine
        if self._folder is not None:
            self._folder.forget_result()  # (all machines may have failed at the very end)
        source = self._resume_source or leader
        self._resume_source = None
        return self._result.is_ready(machine, source, self._model.config)

    @property
    def can_resume(self) -> bool:
        return self._saver is not None and bool(self._find_files())

    def locate_files(self, final: Status) -> str:
        if self._folder is not None and not self._launch.is_invited:
            return ""  # The launcher fetches them, and says where they are.
        launch = self._launch
        where = "" if self._folder is None or final.label == self._group.label else f" on machine {final.name}"
        if not launch.output:
            return f"Look for its files in {final.folder}{where}, where the script has run"
        if where and launch.is_home:  # (it has fetched them)
            return f"Its files are in {folder_of(launch, self._machine or 0).absolute()}"
        return f"Its files are in {Path(final.folder, folder_of(launch, final.machine or 0))}{where}"

    def note_flawed_result(self) -> None:
        if self._folder is not None:
            self._folder.write_note("flawed", "yes")
        elif self._launch.saved_in:
            Path(self._launch.saved_in, FLAWED).touch()

    def deliver(self, holders: Sequence[Status], machine: int | None, state: RunState) -> bool:
        is_spare = state.use.trainer not in (None, machine)
        self._host.continuation.remove_journal()
        if self._copies is not None:
            self._copies.close()
        if self._model.skipped_rounds:
            state = self._state_of_weights
        if self._folder is not None and not is_spare:
            self._keep_final(self._folder, state)
        if self._launch.gpus is not None:
            self._deliver_shared_paths(holders[0])
        weights = count_weights(self._model.slots)
        is_saved = self._result.deliver(holders, machine, weights, lambda: self._offer_final(state))
        if is_spare or self._folder is None:
            self._forget_copy()
        are_offered = self._launch.output or (self._kept_as and self._model.skipped_rounds)
        if are_offered and not (is_saved or is_spare) and (last := reach(holders[0], state)) > state.global_step:
            say = self._say if self._trainer is None else report
            say(
                f"the copy that Stretto keeps for stretto weights is from step {state.global_step:,} of {last:,}. "
                "Files that the script has saved are not affected"
            )
        if self._launch.bucket:
            self._say(Detail(f"any backup of this run stays in {redact(self._launch.bucket)} until you delete it"))
        return is_saved and self._launch.gpus is None and not self._launch.is_invited

    def _forget_copy(self) -> None:
        """The weights of a spare are old, and must not pass for the final ones. ``--local`` needs them no more."""
        self._is_finished = True
        if self._saver is not None:
            self._saver.remove()

    def _deliver_shared_paths(self, final: Status) -> None:
        gather(self._group, 0, int)  # (afterward, no command runs)
        script = self._host.script
        if script is not None and script.files is not None and final.label == self._group.label:
            if line := script.files.deliver():
                report(line)
            return_archive(script.undo_log)

    def _keep_final(self, folder: RunFolder, state: RunState) -> None:
        if (saved := self._snapshot(state)) is None:
            return
        try:
            folder.create()
            write_run(folder.final_weights, saved.without_momentum())
            self._kept_as = display_name_of(folder.name, self._launch.resumes if folder is self._folder else ())
        except OSError as e:
            logger.warning(f"this machine cannot keep the final weights in {folder.path} ({e.strerror})")

    def keep_abandoned(self) -> str:
        if self._trainer != self._machine or (saved := self._snapshot(self._state_of_weights)) is None:
            return ""
        folder = RunFolder(new_name(Job(script="", command=self._launch.command)), None)
        try:
            folder.create()
            write_run(folder.final_weights, saved.without_momentum())
        except OSError as e:
            raise DataError(
                f"the training must begin again, but its weights cannot be kept: {e}. The save stays"
            ) from e
        return f"To get the weights so far, run on this machine: stretto weights FILE {folder.name}"

    def _offer_final(self, state: RunState) -> str:
        is_oldest = self._group.labels[0] == self._group.label
        if self._folder is None and (is_oldest if self._trainer is None else self._trainer == self._machine):
            remove_old_weights()
            self._keep_final(RunFolder(new_name(Job(script="", command=self._launch.command)), None), state)
        if self._folder is not None and not self._kept_as:
            return "To keep the final weights, run stretto weights on another machine"
        return f"To keep the final weights, run: stretto weights FILE {self._kept_as}".rstrip()


def _choose_copy(own: SavedRun | None, other: SavedRun | None) -> SavedRun | None:
    """Return the better one. An earlier copy cannot restore the tensors that the run has begun to train since."""
    if own is None or other is None:
        return own or other
    mine, its = own.header, other.header
    is_whole = its.config.stages == mine.config.stages or its.state.global_step >= mine.state.global_step
    return other if is_whole and its.worth > mine.worth else own
