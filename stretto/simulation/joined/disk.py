"""The disk of a simulated machine."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from stretto.joined.machine.model import Model
from stretto.joined.protocol.disk import Disk
from stretto.joined.protocol.ports import Group
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status
from stretto.joined.saved_header import decode_header, encode_header
from stretto.joined.saved_run import SavedRun

_SAVED_ROUNDS: Final = 0.3


class Checkpoint(NamedTuple):
    """What a toy command saves by itself."""

    weights: NDArray[np.float32]
    global_step: int = 0
    cells: tuple[int, ...] = ()
    epoch: int = 0
    batch: int = 0
    optimizer_state: float = 0.0


@dataclass(slots=True)
class Files:
    """What one machine has on its disk."""

    run: SavedRun | None = None
    checkpoint: Checkpoint | None = None


class ToyDisk(Disk):
    """Saves the run after some rounds, and copies checkpoints as ``--output`` does. ``files`` are by label."""

    def __init__(self, files: Mapping[int, Files], group: Group, model: Model, rng: random.Random) -> None:
        self._files = files
        self._group = group
        self._model = model
        self._random = rng
        self._machine: int | None = None

    def restore(self) -> tuple[RunState, int | None] | None:
        own = self._files[self._group.label].run
        header = self._model.restore(self._group, None if own is None else self._copy(own))
        return None if header is None else (header.state, None if own is None else own.header.machine)

    def advance(self, change: Callable[[], RunState]) -> RunState:
        state = change()
        if self._is_due(state):
            self._files[self._group.label].run = self._copy(self._model.snapshot(state))
        return state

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
