"""Watches the tables that a loss reads, with a row for each sample. A replay fills them with other weights."""

from __future__ import annotations

from collections.abc import Sequence
from weakref import ref

from torch import Tensor

from ..shared.reasons import Cause, because
from ..shared.torch_internals import count_writes
from ..step.controller import StepController


class TableWatch:
    """The tables of one test. One that never changes may be the data itself."""

    def __init__(self, controller: StepController, tables: Sequence[Tensor]) -> None:
        self._controller = controller
        self._tables = [(ref(x), count_writes(x)) for x in tables]
        self._has_replayed = False

    def on_step(self) -> None:
        self._has_replayed |= self._controller.orders.is_fast_forwarding
        if self._has_replayed and any((x := find()) is None or count_writes(x) != old for find, old in self._tables):
            self._controller.training.note_deviation(because(Cause.LACKS_STATE, "its table with a row for each sample"))
