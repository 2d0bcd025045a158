"""The loop of a toy command whose machines share each step. It follows the deals with the code of the hooks."""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Sequence
from statistics import fmean
from typing import Final

import numpy as np

from stretto.hooks.data.step_parts import StepParts
from stretto.hooks.data_messages import DataState, Reading
from stretto.hooks.gradient_messages import Gradients
from stretto.hooks.messages import Work
from stretto.hooks.shared.assignments import StepAssignment
from stretto.hooks.shared.recipes import SLICES
from stretto.joined.protocol.replicas import FIRST_STEPS
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Report
from stretto.simulation.joined.command import START_SECONDS, Pauses, ToyCommand
from stretto.simulation.joined.disk import Checkpoint
from stretto.simulation.joined.training import COUNTING, ROUNDING, Step, ToySteps

_MEASURED_STEPS: Final = 8


class StepLoop:
    """``steps``: what all commands of the run have computed, by cell. This loop appends its own."""

    def __init__(self, command: ToyCommand, steps: list[Step], toy: ToySteps, config: RunConfig) -> None:
        self._command, self._training, self._all_steps, self._toy = command, command.training, steps, toy
        self._size, self._recipe = self._training.batches[0], toy.recipe
        self._parts = StepParts(config.division or config.options.divide, command.machine, config.first_fractions)
        self._parts.adopt(self._recipe, has_told_length=False)
        self._is_sliced = self._parts.division == SLICES
        self._read_ahead = toy.read_ahead if self._is_sliced else 0
        self._loaded: dict[int, StepAssignment] = {}
        """By step, the part by which the loader has cut its slices."""
        self._work = deque[Work](maxlen=_MEASURED_STEPS)
        self._sums, self._needs_sync = config.may_all_reduce, False
        self._origin = zlib.crc32(command.weights[:-1].tobytes())

    def run(self) -> Pauses:
        command = self._command
        yield START_SECONDS
        for step in range(command.global_step + 1, self._training.steps_of(0) + 1):
            self._load(step)
            yield from self._pass() if self._parts.passes(step) else self._train(step)
            command.count_step()
            saves = command.is_checkpoint_due and step < self._training.steps_of(0)
            needs_full_sync = step % self._size == 0 or (saves and self._recipe.counts_steps)
            needs_full_sync &= not self._parts.passes(step)
            is_due = self._needs_sync or command.new_steps >= (command.order.steps or 0)
            if needs_full_sync or (is_due and step - command.start.global_step >= FIRST_STEPS):
                yield from self._sync(needs_full_sync=needs_full_sync)
            if saves and not (self._recipe.counts_steps and self._parts.passes(step)):
                self._save()
        yield START_SECONDS

    @property
    def _seconds_alone(self) -> float:
        """Of a whole step."""
        seconds = self._training.step_seconds
        return seconds[self._command.machine % len(seconds)] * self._command.slowdown

    def _load(self, step: int) -> None:
        end_of_epoch = step + -step % self._size
        for later in range(step, min(step + self._read_ahead, end_of_epoch) + 1):
            if later not in self._loaded:
                self._loaded[later] = self._parts.find(later, self._recipe.micro_batches)

    def _pass(self) -> Pauses:
        self._work.clear()
        yield self._toy.fast_forward_seconds

    def _train(self, step: int) -> Pauses:
        command = self._command
        part = self._parts.find(step, self._recipe.micro_batches) if self._read_ahead else self._loaded[step]
        size = max(1, len(part.micro_batches)) * part.slice_fraction / self._recipe.micro_batches
        self._work.append(Work(size, size * self._seconds_alone))
        command.gradient[:] = 0
        yield self._work[-1].seconds
        self._compute(step, part.micro_batches)
        if self._sums and not self._toy.hides_gradients:
            yield from self._sum(step, part)
        command.moment += 1
        command.weights[:COUNTING] += command.gradient
        command.weights[COUNTING] += command.gradient * command.moment / step
        command.weights[-1, command.cells[-1]] += self._training.has_buffer

    def _compute(self, step: int, batches: Sequence[int]) -> None:
        command, size = self._command, self._recipe.batch_size
        samples = tuple(batch * size + sample for batch in batches for sample in self._slice(step, batch))
        command.cells.append(len(self._all_steps))
        command.gradient[command.cells[-1]] = 1 if np.isfinite(command.weights[0]).all() else np.nan
        basis = int(np.count_nonzero(command.weights[0] > ROUNDING))
        self._all_steps.append(Step(command.machine, *divmod(step - 1, self._size), samples, basis))

    def _slice(self, step: int, batch: int) -> range:
        part, size = self._loaded[step], self._recipe.batch_size
        if not self._is_sliced:
            return range(size)
        return (
            part.slice(size, size, (step - 1) % self._size * self._recipe.micro_batches + batch)
            if part.micro_batches
            else range(0)
        )

    def _sum(self, step: int, part: StepAssignment) -> Pauses:
        command, count, done = self._command, self._recipe.micro_batches, set(part.micro_batches)
        can_repeat, seconds = self._toy.recomputes and not self._is_sliced, self._work[-1].seconds
        while True:
            command.offer = Gradients(
                global_step=step,
                numel=len(command.gradient),
                origin=self._origin,
                fraction=len(done) / count * part.slice_fraction,
                others=tuple(n for n in range(count) if n not in done) if can_repeat else (),
                seconds=seconds,
            )
            yield None
            if not (batches := command.answer.recompute):
                break
            yield (seconds := len(batches) / count * self._seconds_alone)
            self._compute(step, batches)
            done.update(batches)
        self._sums, self._origin = command.answer.is_reduced, 0
        self._needs_sync |= command.answer.needs_sync

    def _sync(self, *, needs_full_sync: bool) -> Pauses:
        command = self._command
        seconds = fmean([x.seconds for x in self._work] or [self._toy.fast_forward_seconds])
        report = Report(
            steps=command.new_steps,
            step_seconds=seconds,
            needs_full_sync=needs_full_sync,
            data=self._describe_data(),
            work=Work(fmean(x.fraction for x in self._work), seconds) if len(self._work) == _MEASURED_STEPS else None,
            hides_gradients=self._toy.hides_gradients,
        )
        yield from command.arrive(report, self._training.slots)
        self._sums, self._needs_sync = command.order.all_reduces, False
        self._parts.follow(command.order.assignments, command.order.fast_forward_until)

    def _describe_data(self) -> DataState:
        (epoch, before), samples = divmod(self._command.global_step - 1, self._size), self._toy.samples
        return DataState(
            is_divided=True,
            steps_per_epoch=self._size,
            reading=Reading(epoch=epoch, position=(before + 1) * samples, size=self._size * samples, order=str(epoch)),
            division=self._parts.division,
            recipe=self._recipe,
            read_ahead=self._read_ahead,
        )

    def _save(self) -> None:
        command = self._command
        if self._toy.saves_only_weights:
            command.save(Checkpoint(command.weights.copy()))
        else:
            command.save(Checkpoint(command.weights.copy(), command.global_step, moment=float(command.moment[0])))
