"""What a machine keeps of its script after each round: the framework's history, and the optimizer state."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from stretto.hooks.messages.leader import TrainingHistory
from stretto.hooks.shared.checkpoints import list_whole
from stretto.joined.machine import optimizer_state
from stretto.joined.machine.checkpoints import Checkpoints, take_from
from stretto.joined.machine.continuation import Continuation
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.ports import Script
from stretto.joined.saved.run import OptimizerState


class ScriptState:
    """A copy of the script's history and optimizer state, for a script that starts again.

    Attributes:
        history, optimizer: each names its step.
        folders: in which a script of this run has last saved its checkpoints on this disk.
        has_skipped: whether the last round has copied no optimizer state.
    """

    def __init__(self, label: int, memory: SharedMemory, disk: DiskTensors, continuation: Continuation) -> None:
        self._continuation = continuation
        self._label = label
        self._memory = memory
        self._disk = disk
        self._checkpoints: Checkpoints | None = None
        self._past: TrainingHistory | None = None
        self._past_round = 0
        self._ahead: OptimizerState | None = None
        self._former_roots: Sequence[str] = ()
        self.history: TrainingHistory | None = None
        self.folders: Sequence[str] = ()
        self.optimizer: OptimizerState | None = None
        self.has_skipped = False

    def close(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.close()

    def follow(self, script: RunningScript, sources: Sequence[int]) -> None:
        """Serve the script's checkpoints, and note which machines could supply those that it lacks."""
        if script.history is not None and (script.history.folders or any(_roots_of(script.history))):
            self._checkpoints = self._checkpoints or Checkpoints(self._label, self._memory)
            self._checkpoints.folders = script.history.folders
            self._checkpoints.roots = _roots_of(script.history)
            self._checkpoints.sources = sources

    def keep_history(self, script: RunningScript) -> None:
        """The script is at the run's step, or has just been admitted with the history of that step."""
        adopted = script.pop_adopted()
        former_roots = _roots_of(self.history)
        if adopted is not None and adopted.own is not None:
            adopted = replace(adopted, own=replace(adopted.own, roots=_roots_of(script.history)))
        self.history = adopted or script.history
        if former_roots != _roots_of(self.history):
            self._former_roots = former_roots
        self.folders = self.history.folders if self.history is not None else ()
        if adopted is not None and self._checkpoints is not None:
            self._checkpoints.catch_up(adopted, former_roots)

    def restore_history(self, script: Script, history: TrainingHistory) -> None:
        """Each start of a script may choose new folders, as Lightning does with its versions."""
        own = script.history
        if self._continuation.is_rewound:  # The script gets its files when it arrives at the save.
            files = history.own and replace(history.own, files=())
            script.adopt_history(replace(history, checkpoints=frozenset(), removed=frozenset(), own=files))
            return
        if own is not None and own.training == history.training:
            for index, (former, folder) in enumerate(zip(self.folders, own.folders, strict=False)):
                for name in (name for at, name in history.checkpoints if at == index):
                    take_from(Path(former), Path(folder), name)
        script.adopt_history(_without_present(history, script))

    def keep_past(self, history: TrainingHistory | None, last_round: int) -> None:
        """Leave out the framework's state and checkpoints, which are bound to the steps of one script."""
        if history is not None and history.own is not None:
            self._past = TrainingHistory(
                training=history.training, global_step=history.global_step, state="", own=history.own
            )
            self._past_round = last_round

    def find_past(self, last_round: int) -> TrainingHistory | None:
        return self._past if self._past_round >= last_round else None

    def restore_past(self, script: RunningScript, past: TrainingHistory) -> None:
        if past.own is None or script.history is None or script.history.training != past.training:
            return
        script.adopt_history(past)
        script.pop_adopted()  # (its framework's history stays its own)
        if self._checkpoints is not None:
            here = replace(past, own=replace(past.own, roots=_roots_of(script.history)))
            # A machine resumes with its own files, also if the run's history is from another machine's save.
            is_own = all(file.machine == script.machine for file in past.own.files)
            self._checkpoints.catch_up(here, past.own.roots if is_own else self._former_roots)

    def history_with_past(self, last_round: int) -> TrainingHistory | None:
        """Return the history to save. What the callbacks of a script note while it repeats its shard is wrong."""
        if (past := self.find_past(last_round)) is None:
            return self.history and replace(self.history, own=None)
        return replace(self.history or past, training=past.training, global_step=past.global_step, own=past.own)

    def copy_ahead(self, script: Script) -> None:
        self._ahead = self._copy_optimizer(script, script.global_step)

    def _copy_optimizer(self, script: Script, global_step: int) -> OptimizerState | None:
        state = optimizer_state.copy_from(script, self._memory, self._disk, global_step)
        return self._continuation.pack(state) if state is not None and script.briefing.is_alone else state

    def keep_optimizer(self, script: Script, global_step: int) -> None:
        ahead = self._ahead
        self._ahead = None
        if ahead is not None and ahead.global_step == global_step:
            self.has_skipped = False
            self.optimizer = ahead
        elif script.is_waiting:
            self.has_skipped = False
            self.optimizer = self.optimizer_at(global_step)  # (to free the space of an earlier one first)
            self.optimizer = self._copy_optimizer(script, global_step) or self.optimizer

    def skip_optimizer(self) -> None:
        """The round has not copied the weights, so the optimizer state stays that of the earlier ones."""
        self.has_skipped = True

    def optimizer_at(self, global_step: int) -> OptimizerState | None:
        state = self.optimizer
        return state if state is not None and state.global_step == global_step else None

    def restore_optimizer(self, script: Script, global_step: int) -> bool:
        """The weights go first, since new weights also shift the copies of them that some optimizers keep."""
        if (state := self.optimizer_at(global_step)) is None:
            return False
        script.read([slot for slot in script.slots if slot in self._memory.offsets])
        return optimizer_state.copy_to(script, self._memory, state)


def _roots_of(history: TrainingHistory | None) -> tuple[str, ...]:
    return history.own.roots if history is not None and history.own is not None else ()


def _without_present(history: TrainingHistory, script: Script) -> TrainingHistory:
    """Return the history with only the checkpoints that this script lacks. No other machine has better ones."""
    folders = script.history.folders if script.history is not None else ()
    present = {(index, path.name) for index, folder in enumerate(folders) for path in list_whole(Path(folder))}
    return replace(history, checkpoints=history.checkpoints - present)
