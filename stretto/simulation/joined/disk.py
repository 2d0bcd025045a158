"""The disk of a simulated machine."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from stretto.joined.machine import optimizer_state
from stretto.joined.machine.adapter import AgentCollectives
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.model import Model
from stretto.joined.machine.saved_transfer import fetch_saved
from stretto.joined.protocol.disk import Disk, Saved
from stretto.joined.protocol.divisions import sync_mode_of
from stretto.joined.protocol.ports import Script
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status
from stretto.joined.saved.header import decode_header, encode_header
from stretto.joined.saved.run import OptimizerState, SavedRun

_SAVED_ROUNDS: Final = 0.3


class Checkpoint(NamedTuple):
    """What a toy command saves by itself."""

    weights: NDArray[np.float32]
    global_step: int = 0
    cells: tuple[int, ...] = ()
    epoch: int = 0
    batch: int = 0
    optimizer_state: float = 0.0
    is_replayed: bool = False


@dataclass(slots=True)
class Files:
    """What one machine has on its disk. While it trains alone, its spares fetch the ``offered`` run."""

    run: SavedRun | None = None
    checkpoint: Checkpoint | None = None
    offered: SavedRun | None = None


class ToyDisk(Disk):
    """Saves the run after some rounds, and copies checkpoints as ``--output`` does.

    The copy for a spare travels from one gather to the next.

    ``files`` are by label. ``on_dropped`` is called if the run continues without its saved state.
    """

    def __init__(
        self,
        files: Mapping[int, Files],
        group: AgentCollectives,
        model: Model,
        memory: SharedMemory,
        rng: random.Random,
        on_dropped: Callable[[], None],
    ) -> None:
        super().__init__()
        self._memory = memory
        self._on_dropped = on_dropped
        self._found: SavedRun | None = None
        self._optimizer: OptimizerState | None = None
        self._files = files
        self._group = group
        self._model = model
        self._random = rng
        self._machine: int | None = None
        self._wants_weights = True
        self._state_of_weights = RunState()
        self._ahead: OptimizerState | None = None
        self._traveling: Files | None = None
        self._fetched: SavedRun | None = None

    def find_saved(self) -> Saved | None:
        own = self._files[self._group.label].run
        self._found = fetch_saved(self._group, None if own is None else self._copy(own), DiskTensors())
        if self._found is None:
            return None
        header = self._found.header
        return Saved(header.config, header.state, None if own is None else own.header.machine, header.is_complete)

    def find_last_copy(self) -> Saved | None:
        own = self._find_own_copy()
        on_disk = self._files[self._group.label].run if own is not None and not own.header.is_complete else None
        copies = filter(None, (own, self._fetched, on_disk and self._copy(on_disk)))
        best = max(copies, key=lambda saved: saved.header.worth, default=None)
        self._found = fetch_saved(self._group, best, DiskTensors())
        if self._found is None:
            return None
        header = self._found.header
        return Saved(header.config, header.state, self._machine, header.is_complete)

    def _find_own_copy(self) -> SavedRun | None:
        state = self._state_of_weights
        if not state.round:
            return None
        return self._model.snapshot(state).with_optimizer_state(self._optimizer_at(state.global_step))

    def on_statuses(self, statuses: Sequence[Status], state: RunState) -> None:
        own = self._files[self._group.label]
        self._machine = next(s.machine for s in statuses if s.label == self._group.label)
        others = (s for s in statuses if s.label != self._group.label and state.use.has_trained)
        source = next((self._files[s.label] for s in others if s.machine == state.use.trainer), None)
        if source and self._traveling and self._traveling.offered:
            own.run = self._fetched = self._copy(self._traveling.offered)
            if state.use.is_spare(self._machine):
                own.checkpoint = self._traveling.checkpoint
        self._traveling = copy(source)

    def settle_saved(self, *, loads: bool) -> None:
        if self._found is not None and loads:
            if self._model.slots:
                self._model.go_back(self._found)
            else:
                self._model.load(self._found)
            self._optimizer = self._found.optimizer_state()
        else:
            self._on_dropped()

    @property
    def wants_weights(self) -> bool:
        return self._wants_weights

    def keep_ahead(self, script: Script) -> None:
        self._ahead = optimizer_state.copy_from(script, self._memory, DiskTensors(), script.global_step)

    def keep(self, script: Script, state: RunState) -> None:
        ahead = self._ahead
        self._ahead = None
        is_active = not state.of(script.machine).is_behind and not self._model.skipped_rounds
        if not (is_active and sync_mode_of(self._model.config, state).is_synchronous):
            return
        if ahead is not None and ahead.global_step == state.global_step:
            self._optimizer = ahead
        elif script.is_waiting:
            self._optimizer = optimizer_state.copy_from(script, self._memory, DiskTensors(), state.global_step)

    def _optimizer_at(self, global_step: int) -> OptimizerState | None:
        return self._optimizer if self._optimizer and self._optimizer.global_step == global_step else None

    def restore_optimizer(self, script: Script, global_step: int) -> bool:
        state = self._optimizer_at(global_step)
        return state is not None and optimizer_state.copy_to(script, self._memory, state)

    def advance(self, change: Callable[[], RunState]) -> RunState:
        state = change()
        is_due = self._is_due(state)
        self._wants_weights = is_due and self._model.skipped_rounds > 0
        if not (self._model.skipped_rounds and state.round):
            self._state_of_weights = state
            self._store(is_due=is_due)
        return state

    def _store(self, *, is_due: bool) -> None:
        files = self._files[self._group.label]
        trainer = self._state_of_weights.use.trainer
        saved = self._find_own_copy() if is_due or trainer is not None else None
        files.offered = self._copy(saved) if saved and trainer is not None and saved.header.is_complete else None
        if saved and is_due and (saved.header.is_complete or trainer in (None, self._machine)):
            files.run = self._copy(saved)

    def _is_due(self, state: RunState) -> bool:
        return state.round > 0 and self._random.random() < _SAVED_ROUNDS

    def has_output(self, machine: int, leader: Status | None) -> bool:
        self._machine = machine
        share_of = self._model.config.share_of
        if leader is not None and share_of(machine) == share_of(leader.machine or 0):
            self._files[self._group.label].checkpoint = self._files[leader.label].checkpoint
        return True

    def _copy(self, saved: SavedRun) -> SavedRun:
        header = encode_header(replace(saved.header, machine=self._machine))
        return SavedRun(decode_header(header), [x.clone() for x in saved.tensors])
