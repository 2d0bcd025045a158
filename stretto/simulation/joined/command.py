"""One start of a toy command: the process in which a toy loop runs, in place of a user's script."""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeAlias

import numpy as np
from msgspec.structs import replace

from stretto.hooks.messages.gradients import Gradients, Proceed
from stretto.hooks.messages.leader import Answer, Question
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.script.link.grants import Grants
from stretto.hooks.settings import Settings
from stretto.hooks.step.controller import StepController
from stretto.hooks.step.optimizer_calls import ParameterSet
from stretto.hooks.step.values import EpochProgress
from stretto.joined.protocol import frozen
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.status import Report
from stretto.simulation.joined.disk import Checkpoint, Files
from stretto.simulation.joined.training import COUNTING, ToyTraining
from stretto.simulation.process import SimulatedProcess

START_SECONDS: Final = 0.5
PARAMETERS: Final = ParameterSet(optimizer=0, number=0)
Pauses: TypeAlias = Iterator[float | None]
"""A loop yields the seconds for which it computes, or None to wait for its machine."""


class ToyCommand:
    """Runs a loop by the virtual clock, whatever its machine does meanwhile.

    Args:
        on_change: called when it waits for its machine, or has ended.

    Attributes:
        weights: a row for each tensor, and a last one for the buffer.
        optimizer_state: the state of its optimizer, which counts the steps that it has applied.
        rows: of the slots that it has reported.
        start: the checkpoint that it has loaded, or an empty one.
        cells: that it has computed, with those of the checkpoint.
        report, offer: while it waits for a round, or for the all-reduce of its ``gradient``.
        answer: the reply to its latest offer.
        question: while it waits for the leader's metrics.
        metrics: by step, those that it has adopted. They name the machine that has computed them.
        controller, grants: those that the hooks of a real script have.
        computes_nan: its next step makes its weights NaN.
        hangs_until: it makes no step before this time.
        waited: the seconds for which it has waited for its machine.
        slowdown: the factor on the time of its shared steps.
    """

    def __init__(
        self,
        process: SimulatedProcess,
        training: ToyTraining,
        settings: Settings,
        files: Files,
        grants: Grants,
        on_change: Callable[[], None],
    ) -> None:
        self.process = process
        self.training = training
        self.machine = settings.machine
        self.disabled_shortcuts = settings.disabled_shortcuts
        self._files = files
        self._clock = process.cluster.clock
        self._random = random.Random(process.uid)
        self._on_change = on_change
        self.start = files.checkpoint or Checkpoint(np.zeros((COUNTING + 2, training.cells), np.float32))
        self.weights = self.start.weights.copy()
        self.cells = list(self.start.cells)
        self.gradient = np.zeros(training.cells, np.float32)
        self.optimizer_state = np.array([self.start.optimizer_state], np.float32)
        self.grants = grants
        self.controller = StepController(settings)
        self.controller.counter.begin_training(loaded_steps=self.start.global_step)
        self.rows: dict[Slot, int] = {}
        self.report: Report | None = None
        self.offer: Gradients | None = None
        self.question: Question | None = None
        self.metrics: dict[int, str | None] = {}
        self._orders = Resume(None)
        self.answer = Proceed()
        self.exit_code: int | None = None
        self.hangs_until = self._clock.now
        self.computes_nan = False
        self.slowdown = 1.0
        self.waited = 0.0
        self._waits_since: float | None = None
        self._loop: Pauses = iter(())

    @property
    def global_step(self) -> int:
        return self.controller.counter.global_step

    @property
    def new_steps(self) -> int:
        return self.controller.syncs.steps_since_sync

    @property
    def checksum(self) -> int:
        return zlib.crc32(self.weights.tobytes())

    # Called by its machine

    def run(self, loop: Pauses) -> None:
        self._loop = loop
        self._go_on()

    def resume(self, order: Resume) -> None:
        self._orders = order
        self.report = None
        self._go_on()

    def proceed(self, answer: Proceed) -> None:
        self.answer = answer
        self.offer = None
        self._go_on()

    def take_answer(self, answer: Answer) -> None:
        self.metrics[self.global_step] = answer.value
        self.question = None
        self._go_on()

    def end(self, exit_code: int) -> None:
        if self.exit_code is None:
            self.exit_code = exit_code
            self.question = None
            self.report = None
            self.offer = None
            self._on_change()

    def _go_on(self) -> None:
        if self._waits_since is not None:
            self.waited += self._clock.now - self._waits_since
            self._waits_since = None
        try:
            seconds = next(self._loop)
        except StopIteration:
            self.end(0)
            return
        if seconds is None:
            self._waits_since = self._clock.now
            self._on_change()
        else:
            self._clock.after(seconds * self._random.uniform(0.8, 1.2), self.process, self._wake)

    def _wake(self) -> None:
        if self._clock.now < self.hangs_until:
            self._clock.at(self.hangs_until, self.process, self._wake)
        elif self.exit_code is None:
            self._go_on()

    # Called by its loop

    def end_step(self, epoch: EpochProgress) -> None:
        self.controller.end_step(PARAMETERS, epoch)
        if self.computes_nan:
            self.weights[:COUNTING] = np.nan
            self.computes_nan = False

    @property
    def is_checkpoint_due(self) -> bool:
        return bool(self.training.saves_every) and self.global_step % self.training.saves_every == 0

    def evaluate(self) -> Pauses:
        step = self.global_step
        self.question = Question(topic=f"metrics {step}", global_step=step, value=str(self.machine))
        yield None

    def save(self, checkpoint: Checkpoint) -> None:
        if np.isfinite(checkpoint.weights).all():
            self._files.checkpoint = checkpoint

    def arrive(self, report: Report, slots: Sequence[Slot], *, before_save: bool = False) -> Pauses:
        """Complete the report, and wait for a round."""
        self.controller.begin_sync(before_save=before_save)
        initial = self.start.weights
        self.report = replace(
            report,
            is_first=not self.rows,
            needs_full_sync=self.controller.syncs.needs_full_sync,
            hides_gradients=self.controller.all_reduce.hides_gradients,
            has_changed_buffers=self.controller.syncs.needs_full_sync and self.training.has_buffer,
            new=[(x, zlib.crc32(initial[row].tobytes())) for row, x in enumerate(slots) if x not in self.rows],
            has_loaded_state=self.start.global_step > 0,
            optimizers=frozenset("0"),
            frozen=b"" if self.rows else frozen.pack([]),
        )
        self.rows = {slot: row for row, slot in enumerate(slots)}
        yield None
        self.controller.end_sync(self._orders, before_save=before_save)
