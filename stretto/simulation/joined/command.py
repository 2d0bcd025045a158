"""One start of a toy command, in place of a user's script and its hooks."""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable
from typing import Final

import numpy as np

from stretto.hooks.data_messages import DataState, Reading
from stretto.hooks.messages import Resume
from stretto.joined.protocol import frozen
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.run_state import FIRST_STEPS
from stretto.joined.protocol.status import Report
from stretto.simulation.joined.disk import Checkpoint, Files
from stretto.simulation.joined.training import COUNTING, Step, ToyTraining
from stretto.simulation.process import SimulatedProcess

_START_SECONDS: Final = 0.5


class ToyCommand:
    """Makes its steps by the virtual clock, whatever its machine does meanwhile.

    Args:
        steps: those of all commands of the run, by cell. This command appends its own.
        on_change: called when it has arrived or ended.

    Attributes:
        weights: a row for each tensor, and a last one for the buffer.
        rows: of the slots that it has reported.
        start: the checkpoint that it has loaded, or an empty one.
        cells: of its steps, with those of the checkpoint.
        report: while it waits for its machine.
        computes_nan: its next step makes its weights NaN.
        hangs_until: it makes no step before this time.
    """

    def __init__(
        self,
        process: SimulatedProcess,
        training: ToyTraining,
        machine: int,
        steps: list[Step],
        files: Files,
        on_change: Callable[[], None],
    ) -> None:
        self.process, self._training, self.machine, self._all_steps = process, training, machine, steps
        self._clock, self._random, self._on_change = process.cluster.clock, random.Random(process.uid), on_change
        self.start = files.checkpoint or Checkpoint(np.zeros((COUNTING + 2, training.cells), np.float32))
        self._files, self.weights = files, self.start.weights.copy()
        self.rows: dict[Slot, int] = {}
        self.cells = list(self.start.cells)
        self.report: Report | None = None
        self.exit_code: int | None = None
        self.hangs_until = self._clock.now
        self._order, self._size = Resume(FIRST_STEPS), training.batches[machine]
        self._epoch, self._batch, self.new_steps = self.start.epoch, min(self.start.batch, self._size), 0
        self._left_out = 0
        self._has_edited = self.computes_nan = False
        self._is_frozen = training.twist == "unfreeze" and len(self.cells) <= training.steps_of(machine) // 2
        self._go_on(_START_SECONDS)

    @property
    def checksum(self) -> int:
        return zlib.crc32(self.weights.tobytes())

    def resume(self, order: Resume) -> None:
        self._order, self.report, self.new_steps = order, None, 0
        self._go_on(self._training.step_seconds[self.machine])

    def end(self, exit_code: int) -> None:
        if self.exit_code is None:
            self.exit_code, self.report = exit_code, None
            self._on_change()

    def _go_on(self, seconds: float) -> None:
        self._clock.after(seconds * self._random.uniform(0.8, 1.2), self.process, self._run)

    def _run(self) -> None:
        if self._clock.now < self.hangs_until:
            self._clock.at(self.hangs_until, self.process, self._run)
        elif (self._epoch + 1, self._batch) == (self._training.epochs, self._size):
            self.end(0)
        elif self.exit_code is None:
            self._save_if_due()
            self._find_batch()
            self._step()
            if self.new_steps == self._order.steps or self._batch == self._size:
                self._arrive()
            else:
                self._go_on(self._training.step_seconds[self.machine])

    def _save_if_due(self) -> None:
        """The script has not noticed the batches that were left out."""
        every = self._training.saves_every
        if every and len(self.cells) % every == 0 and np.isfinite(self.weights).all():
            batch = self._batch if self._batch == self._size else self._batch - self._left_out
            self._files.checkpoint = Checkpoint(self.weights.copy(), tuple(self.cells), self._epoch, batch)

    def _find_batch(self) -> None:
        """As with the hooks, a shortened pass keeps its first and its last batch."""
        if self._batch == self._size:
            self._epoch, self._batch, self._left_out = self._epoch + 1, 0, 0
        elif (order := self._order.data) is not None and not self._left_out:
            batch = min(self._size - 1, (order.epoch - self._epoch) * self._size + order.position)
            self._batch, self._left_out = max(self._batch, batch), max(0, batch - self._batch)

    def _step(self) -> None:
        cell, training = len(self._all_steps), self._training
        if len(self.cells) == training.steps_of(self.machine) // 2:
            self._is_frozen, self._has_edited = False, training.twist == "edit"
            self.weights[COUNTING] *= 0.5 if self._has_edited else 1.0
        self.weights[:, cell] += [1] * COUNTING + [not self._is_frozen, training.has_buffer]
        if self.computes_nan:
            self.weights[:COUNTING], self.computes_nan = np.nan, False
        self._all_steps.append(Step(self.machine, self._epoch, self._batch))
        self.cells.append(cell)
        self._batch, self.new_steps = self._batch + 1, self.new_steps + 1

    def _arrive(self) -> None:
        slots, is_last = self._training.slots[: COUNTING if self._is_frozen else None], self._batch == self._size
        self.report = Report(
            steps=self.new_steps,
            step_seconds=self._training.step_seconds[self.machine],
            is_first=not self.rows,
            is_last=is_last,
            written=frozenset([slots[-1].tensor] if self._has_edited else []),
            has_followers=is_last and self._training.has_buffer,
            new=[
                (x, zlib.crc32(self.start.weights[row].tobytes())) for row, x in enumerate(slots) if x not in self.rows
            ],
            has_loaded_state=bool(self.start.cells),
            optimizers=frozenset("0"),
            data=self._describe_data() if self._training.is_divided else DataState(),
            frozen=b"" if self.rows else frozen.pack([]),
        )
        self.rows, self._has_edited = {slot: row for row, slot in enumerate(slots)}, False
        self._on_change()

    def _describe_data(self) -> DataState:
        reading = Reading(
            loader="the loader",
            unit="batches",
            epoch=self._epoch,
            position=self._batch,
            size=self._size,
            trained=len(self.cells) - len(self.start.cells),
            order=str(self._epoch),
            is_shortened=self._left_out > 0,
            resumes_first_epoch=bool(self.start.cells) and not self._epoch,
        )
        return DataState(is_divided=True, steps_per_pass=self._size, reading=reading)
