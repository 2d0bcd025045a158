"""The disk of a simulated machine."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from stretto.joined.machine.model import Model
from stretto.joined.protocol.disk import Disk
from stretto.joined.protocol.ports import Group
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status
from stretto.joined.saved_run import SavedRun

_SAVED_ROUNDS: Final = 0.3


class ToyDisk(Disk):
    """Saves the run after some rounds, in ``saved`` under the machine's label."""

    def __init__(self, saved: dict[int, SavedRun], group: Group, model: Model, rng: random.Random) -> None:
        self._saved, self._group, self._model, self._random = saved, group, model, rng
        self._machine: int | None = None

    def restore(self) -> tuple[RunState, int | None] | None:
        own = self._saved.get(self._group.label)
        header = self._model.restore(self._group, None if own is None else self._copy(own))
        return None if header is None else (header.state, None if own is None else own.header.machine)

    def advance(self, change: Callable[[], RunState]) -> RunState:
        state = change()
        if state.round and self._random.random() < _SAVED_ROUNDS:
            self._saved[self._group.label] = self._copy(self._model.snapshot(state))
        return state

    def has_output(self, machine: int, leader: Status | None) -> bool:
        self._machine = machine
        return True

    def _copy(self, saved: SavedRun) -> SavedRun:
        return SavedRun(replace(saved.header, machine=self._machine), [x.clone() for x in saved.tensors])
