"""The loop of a toy command whose machines divide the epochs."""

from __future__ import annotations

from stretto.hooks.messages.data import DataState, Reading
from stretto.hooks.step.values import EpochProgress
from stretto.joined.protocol.status import Effort, Report
from stretto.simulation.joined.command import START_SECONDS, Pauses, ToyCommand
from stretto.simulation.joined.disk import Checkpoint
from stretto.simulation.joined.training import COUNTING, Step


class EpochLoop:
    """``steps``: those of all commands of the run, by cell. This loop appends its own."""

    def __init__(self, command: ToyCommand, steps: list[Step]) -> None:
        self._command = command
        self._training = command.training
        self._all_steps = steps
        self._size = self._training.batches[command.machine]
        self._seconds = self._training.step_seconds[command.machine]
        self._middle = self._training.steps_of(command.machine) // 2
        self._epoch = command.start.epoch
        self._batch = min(command.start.batch, self._size)
        self._left_out = 0
        self._has_edited = False
        self._is_frozen = self._training.twist == "unfreeze" and command.global_step <= self._middle

    def run(self) -> Pauses:
        command = self._command
        yield START_SECONDS
        while (self._epoch + 1, self._batch) != (self._training.epochs, self._size):
            if command.is_checkpoint_due:
                self._save()
            self._find_batch()
            self._step()
            if command.controller.syncs.is_due:
                yield from self._arrive()
            yield self._seconds

    def _save(self) -> None:
        """The script has not noticed the batches that were left out."""
        command = self._command
        batch = self._batch if self._batch == self._size else self._batch - self._left_out
        command.save(Checkpoint(command.weights.copy(), command.global_step, tuple(command.cells), self._epoch, batch))

    def _find_batch(self) -> None:
        """As with the hooks, a shortened epoch keeps its first and its last batch."""
        if self._batch == self._size:
            self._epoch = self._epoch + 1
            self._batch = 0
            self._left_out = 0
        elif (order := self._command.controller.orders.latest.data) is not None and not self._left_out:
            batch = min(self._size - 1, (order.epoch - self._epoch) * self._size + order.position)
            self._batch, self._left_out = max(self._batch, batch), max(0, batch - self._batch)

    def _step(self) -> None:
        cell = len(self._all_steps)
        command = self._command
        training = self._training
        if command.global_step == self._middle:
            self._is_frozen = False
            self._has_edited = training.twist == "edit"
            command.weights[COUNTING] *= 0.5 if self._has_edited else 1.0
        command.weights[:, cell] += [1] * COUNTING + [not self._is_frozen, training.has_buffer]
        self._all_steps.append(Step(command.machine, self._epoch, self._batch))
        command.cells.append(cell)
        self._batch += 1
        command.end_step(EpochProgress(self._size, may_have_ended=self._batch == self._size))

    def _arrive(self) -> Pauses:
        slots = self._training.slots[: COUNTING if self._is_frozen else None]
        made = self._command.global_step - self._command.start.global_step
        report = Report(
            steps=self._command.new_steps,
            step_seconds=self._seconds,
            effort=Effort(made, made * self._seconds, self._command.waited),
            written=frozenset([slots[-1].tensor] if self._has_edited else []),
            data=self._describe_data() if self._training.is_divided else DataState(),
        )
        self._has_edited = False
        return self._command.arrive(report, slots)

    def _describe_data(self) -> DataState:
        start = self._command.start
        reading = Reading(
            loader="the loader",
            unit="batches",
            epoch=self._epoch,
            position=self._batch,
            size=self._size,
            trained=self._command.global_step - start.global_step,
            order=str(self._epoch),
            is_shortened=self._left_out > 0,
            resumes_first_epoch=start.global_step > 0 and not self._epoch,
        )
        return DataState(is_divided=True, steps_per_epoch=self._size, reading=reading)
