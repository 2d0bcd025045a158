"""The loop of a toy command with shared steps or turns. It stands for a script, its framework and PyTorch.

The real controller decides what it computes, scales, applies and saves. A gradient is only a size here: 1 for a mean
over any samples. Its cell gets the ratio of that size to the right one, so any wrong factor shows in the weights.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Generator, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, cast

import numpy as np

from stretto.hooks.messages.data import DataState, Reading
from stretto.hooks.messages.gradients import Gradients, Proceed, Reply, SummandMeasures
from stretto.hooks.messages.rounds import StepParts, Work
from stretto.hooks.shared.assignments import StepAssignment
from stretto.hooks.shared.cycles import COMMON_STEPS, LEAST_STEPS, Turn, find_cycle, find_turn
from stretto.hooks.step.values import EpochProgress
from stretto.joined.protocol.status import Effort, Report
from stretto.simulation.joined.buckets import ToySummand
from stretto.simulation.joined.command import PARAMETERS, START_SECONDS, Pauses, ToyCommand
from stretto.simulation.joined.disk import Checkpoint
from stretto.simulation.joined.step_clock import StepClock
from stretto.simulation.joined.training import COUNTING, ROUNDING, Step, ToySteps

_CHANGES_EVERY: Final = 11
_SKETCH_SIZE: Final = 64
_QUANTIZATION_ERROR: Final = 0.01
_LAST_BUCKET: Final = 0.01
"""The part of a step by which it follows the first one."""


class StepLoop:
    """``steps``: what all commands of the run have computed, by cell. This loop appends its own."""

    def __init__(self, command: ToyCommand, steps: list[Step], toy: ToySteps) -> None:
        self._command = command
        self._training = command.training
        self._all_steps = steps
        self._toy = toy
        self._size = self._training.batches[0]
        self._recipe = replace(toy.recipe, is_mean=not toy.recipe.loss_obstacle, steps=toy.planned_steps)
        self._controller = command.controller
        self._controller.training.adopt_recipe(toy.recipe, has_told_length=False)
        self._controller.training.end_first_steps(self._recipe, has_told_length=False)
        if toy.hides_gradients:
            self._controller.all_reduce.give_up("the toy")
        self._is_sliced = self._controller.division.cut is not None
        self._read_ahead = toy.read_ahead if self._is_sliced else 0
        self._loaded: dict[int, StepAssignment | None] = {}
        """By step, the assignment by which the loader has cut its slices; None for whole batches."""
        self._sizes: dict[int, float] = {}
        """By cell, the sizes of the gradients that the next update gets."""
        self._clock = StepClock()
        self._rng = random.Random(command.machine)
        weights = command.weights[:-1]
        self._origin: tuple[float, ...] = 0, zlib.crc32(weights.tobytes()), float(weights.sum()), 1.0

    def run(self) -> Pauses:
        yield START_SECONDS
        for step in range(self._command.global_step + 1, self._training.steps_of(0) + 1):
            yield from self._step(step)
        yield START_SECONDS

    def _step(self, step: int) -> Pauses:
        """The script evaluates after each epoch. A framework announces that, and its checkpoints."""
        controller = self._controller
        has_framework = self._recipe.counts_steps
        ends_epoch = step % self._size == 0
        every = self._training.saves_every
        saves = every > 0 and step % every == 0 and step < self._training.steps_of(0)
        if has_framework:
            controller.announce_step(step, needs_full_sync=ends_epoch or saves)
        self._load(step)
        controller.orders.set_turn(self._find_turn(step))
        if controller.orders.is_fast_forwarding:
            self._clock.clear()
            self._sizes = {}
            yield self._toy.fast_forward_seconds
        else:
            yield from self._train(step)
        if controller.orders.may_update(PARAMETERS):
            self._update(step)
        self._command.end_step(EpochProgress(self._size, may_have_ended=ends_epoch))
        controller.orders.set_turn(None)
        if controller.syncs.is_due:
            yield from self._sync()
        if (ends_epoch or (saves and has_framework)) and controller.syncs.is_due_before_save:
            yield from self._sync(before_save=True)
        if ends_epoch and has_framework and controller.orders.may_save:
            yield from self._command.evaluate()
        if saves and (controller.orders.may_save or not has_framework):
            self._save()

    @property
    def _seconds_alone(self) -> float:
        """Of a whole step."""
        seconds = self._training.step_seconds
        return seconds[self._command.machine % len(seconds)] * self._command.slowdown

    def _load(self, step: int) -> None:
        end_of_epoch = step + -step % self._size
        for later in range(step, min(step + self._read_ahead, end_of_epoch) + 1):
            if later not in self._loaded:
                is_whole = self._has_first_batches or self._controller.orders.keeps_whole(later)
                self._loaded[later] = None if is_whole else self._find_assignment(later)
                self._controller.orders.note_batch(later, is_cut=self._is_sliced and not is_whole)

    @property
    def _has_first_batches(self) -> bool:
        return self._toy.may_train_alone and not (self._recipe.framework or self._controller.syncs.has_synced)

    def _find_assignment(self, step: int) -> StepAssignment:
        return self._controller.orders.assignment_for(step, self._recipe.micro_batches)

    def _find_turn(self, step: int) -> Turn | None:
        """All machines compute the first steps of an epoch, and the last one."""
        if (assignment := self._controller.orders.find_turns(step)) is None or self._size < LEAST_STEPS:
            return None
        end_of_epoch = step + -step % self._size
        whole = find_cycle(assignment, step)
        cycle = range(max(whole.start, end_of_epoch - self._size + COMMON_STEPS), min(whole.stop, end_of_epoch))
        return find_turn(assignment, self._command.machine, step, cycle) if step in cycle else None

    def _time_step(self, step: int) -> float:
        """Return the seconds of the step in progress, and note them as the clock of a real rank does."""
        work = self._controller.work
        workload = 0.0 if work.is_idle else work.workload or 1.0
        least = self._toy.idle_work if work.is_idle else self._toy.least_work / self._recipe.micro_batches
        seconds = max(workload, least) * self._seconds_alone * (1 + self._toy.noise * self._rng.uniform(-1, 1))
        self._clock.add(
            Work(workload, seconds),
            is_whole=work.is_whole and self._controller.syncs.has_synced,
            has_turns=self._controller.orders.find_turns(step) is not None,
        )
        return seconds

    def _train(self, step: int) -> Pauses:
        controller = self._controller
        count = self._recipe.micro_batches
        if self._recipe.framework:
            counted = controller.begin_step(count).assigned
            indices = [n for i in range(count) for n in controller.work.take_micro_batches(i, ends_step=i == count - 1)]
        else:
            counted = self._find_assignment(step).micro_batches
            indices = [0]
        yield self._time_step(step)
        self._add_cell(step, counted, sum(self._backward(step, index) for index in indices))
        if controller.after_backward():
            yield from self._all_reduce(step)
        else:
            self._fill_gradient(controller.finish_locally(), is_summand=False)
        if not controller.all_reduce.skips_update:
            self._sizes = {}
            self._clock.lap()

    def _backward(self, step: int, index: int) -> float:
        """Return the size of a micro-batch's gradient. Its loss is a mean, divided by the number of micro-batches."""
        is_sliced = self._controller.orders.division.cut is not None
        sliced = len(self._slice(step, index)) / self._recipe.batch_size if is_sliced else None
        if self._recipe.framework:
            self._controller.work.begin_micro_batch(sliced)
        return self._controller.work.loss_scale(sliced) / self._recipe.micro_batches

    def _add_cell(self, step: int, indices: Sequence[int], size: float) -> None:
        command = self._command
        orders = self._controller.orders
        turn = orders.turn
        if (batch := step if turn is None else turn.batch) is None:
            return
        if orders.fast_forwards(batch):  # The loader has dropped it.
            batch = step
        cell = len(self._all_steps)
        samples = tuple(index * self._recipe.batch_size + n for index in indices for n in self._slice(step, index))
        basis = int(np.count_nonzero(command.weights[0] > ROUNDING))
        is_common = orders.has_whole_steps and turn is None
        self._all_steps.append(Step(command.machine, *divmod(batch - 1, self._size), samples, basis, is_common))
        command.cells.append(cell)
        self._sizes[cell] = size if np.isfinite(command.weights[0]).all() else np.nan

    def _fill_gradient(self, factor: float, *, is_summand: bool) -> None:
        """A summand of an all-reduce must be as large as its fraction of the samples, and else have size 1."""
        gradient = self._command.gradient
        gradient[:] = 0
        for cell, size in self._sizes.items():
            right = self._find_fraction(self._all_steps[cell]) if is_summand else 1.0
            gradient[cell] = size * factor / right if right else 1 + size * factor

    def _find_fraction(self, step: Step) -> float:
        orders = self._controller.orders
        if step.is_common:
            return orders.usual_fraction
        return len(step.samples) / self._toy.samples / (1 if orders.turn is None else orders.turn.length)

    def _update(self, step: int) -> None:
        command = self._command
        command.optimizer_state += 1
        if self._controller.all_reduce.skips_update:
            return
        command.weights[:COUNTING] += command.gradient
        command.weights[COUNTING] += command.gradient * command.optimizer_state / step
        command.weights[-1, command.cells[-1:]] += self._training.has_buffer

    def _slice(self, step: int, batch: int) -> range:
        """Of a whole batch that several machines compute, each one's cell stands for its part."""
        size = self._recipe.batch_size
        number = (step - 1) % self._size * self._recipe.micro_batches + batch
        cut = self._controller.orders.division.cut
        assert cut or not (self._is_sliced and self._loaded[step]), f"step {step} has turns, but its batch was sliced"
        return (
            range(size) if cut is None else cut(self._loaded[step] or self._find_assignment(step), size, size, number)
        )

    def _all_reduce(self, step: int) -> Pauses:
        controller = self._controller
        seconds = self._clock.lap()
        is_sent = yield from self._send_early(step)
        while True:
            offered = controller.contribute(can_recompute=self._toy.recomputes and not self._is_sliced)
            self._fill_gradient(offered.weight, is_summand=True)
            offer = offered.to_message(
                norm=sum(self._sizes.values()),
                sizes=(self._training.sizes,),
                is_sent=is_sent,
                origin=self._origin,
                seconds=seconds,
            )
            if controller.orders.has_whole_steps:
                turn = controller.orders.turn
                offer = replace(offer, is_whole=turn is None, steps=1 if turn is None else turn.length)
            offer = replace(offer, can_go_alone=self._has_first_batches, deviation=controller.training.deviation)
            answer = yield from self._offer(offer)
            factor = controller.on_reduced(offered, answer)
            if not (indices := answer.recompute):
                break
            is_sent = False
            fraction = len(indices) / self._recipe.micro_batches
            seconds = fraction * self._seconds_alone
            yield seconds
            self._add_cell(step, indices, fraction * controller.work.loss_scale())
        self._origin = ()
        if answer.is_alone:
            self._sizes = {}
            self._add_cell(step, [0], 1.0)
            self._fill_gradient(1.0, is_summand=False)
        elif not answer.is_reduced:
            self._fill_gradient(factor * offered.fraction, is_summand=True)

    def _send_early(self, step: int) -> Generator[float, None, bool]:
        """Return whether the first bucket has left. Now and then, a gradient changes afterward."""
        command = self._command
        foreseen = self._controller.work.foresee_contribution()
        if not self._toy.sends_early or foreseen is None or command.sums.plan is None:
            return False
        is_final = (step + command.machine) % _CHANGES_EVERY > 0
        self._fill_gradient(foreseen.weight * is_final, is_summand=True)
        transfer = command.sums.begin(ToySummand(command, command.sums.plan))
        transfer.write_next()
        transfer.flush()
        yield _LAST_BUCKET * self._seconds_alone
        if not is_final:
            command.sums.drop_plan()
        return is_final

    def _offer(self, offer: Gradients) -> Generator[float | None, None, Proceed]:
        command = self._command
        sums = command.sums
        if sums.plan is not None:
            (sums.transfer or sums.begin(ToySummand(command, sums.plan))).write_rest()
        steps = sums.complete(offer, partial(ToySummand, command), partial(self._measure, offer))
        reply: Reply | None = None
        while True:
            try:
                command.offer = steps.send(reply)
            except StopIteration as end:
                return cast("Proceed", end.value)
            if command.offer is None:
                yield from command.wait_for_communicator()
                reply = None
            else:
                yield None
                reply = command.reply

    def _measure(self, offer: Gradients) -> SummandMeasures:
        """The gradient of a batch is pure noise, with a variance of 1."""
        sketch = np.eye(_SKETCH_SIZE)[self._command.machine % _SKETCH_SIZE] * offer.fraction**0.5
        is_early = offer.global_step <= self._toy.early_steps
        error = offer.fraction * (self._toy.early_error if is_early else _QUANTIZATION_ERROR)
        return SummandMeasures(error / 256, error, tuple(sketch.tolist()))

    def _sync(self, *, before_save: bool = False) -> Pauses:
        command = self._command
        report = Report(
            steps=command.new_steps,
            step_seconds=self._clock.step_seconds or self._toy.fast_forward_seconds,
            effort=Effort(command.global_step - command.start.global_step, self._clock.working, command.waited),
            whole_seconds=self._clock.whole_seconds,
            data=self._describe_data(),
            work=self._clock.describe(),
            parts=StepParts(self._seconds_alone, 0.0),
        )
        return command.arrive(report, self._training.slots, before_save=before_save)

    def _describe_data(self) -> DataState:
        (epoch, before) = divmod(self._command.global_step - 1, self._size)
        samples = self._toy.samples
        has_obstacle = 0 < self._toy.obstacle_at <= self._command.global_step
        whole = self._seconds_alone / self._recipe.micro_batches
        is_timed = self._toy.times_slice and not self._recipe.framework
        return DataState(
            is_divided=True,
            steps_per_epoch=self._size,
            reading=Reading(epoch=epoch, position=(before + 1) * samples, size=self._size * samples, order=str(epoch)),
            division=self._controller.division.name,
            recipe=replace(self._recipe, turn_obstacle="the toy has changed") if has_obstacle else self._recipe,
            read_ahead=self._read_ahead,
            is_alone=self._controller.training.is_alone and self._controller.all_reduce.is_enabled,
            has_batch_norm=self._toy.has_batch_norm,
            pass_seconds=((whole, max(0.5, self._toy.least_work) * whole),) if is_timed else (),
            noise_scale=self._toy.noise_scale if self._command.global_step >= self._toy.first_turn else None,
        )

    def _save(self) -> None:
        command = self._command
        if self._toy.saves_only_weights:
            command.save(Checkpoint(command.weights.copy()))
            return
        command.save(
            Checkpoint(
                command.weights.copy(),
                command.global_step,
                optimizer_state=float(command.optimizer_state[0]),
                is_replayed=not self._controller.orders.may_save,
            )
        )
