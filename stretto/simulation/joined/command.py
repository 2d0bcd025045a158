"""One start of a toy command: the process in which a toy loop runs, in place of a user's script."""

from __future__ import annotations

import mmap
import random
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from stretto.hooks.messages.gradients import AppliedSums, Gradients, Proceed, Reply
from stretto.hooks.messages.leader import Answer, Question
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.script.gradients.sums import Sums
from stretto.hooks.settings import Settings
from stretto.hooks.step.controller import StepController
from stretto.hooks.step.optimizer_calls import ParameterSet
from stretto.hooks.step.values import EpochProgress
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol import frozen
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.status import Report
from stretto.simulation.channel import SimulatedPort
from stretto.simulation.joined.disk import Checkpoint, Files
from stretto.simulation.joined.training import COUNTING, ToyTraining
from stretto.simulation.process import SimulatedProcess

START_SECONDS: Final = 0.5
KILLED: Final = 137
"""The exit code after SIGKILL, which ``signal`` lacks on Windows."""
PARAMETERS: Final = ParameterSet(optimizer=0, number=0)
type Pauses = Iterator[float | None]
"""A loop yields the seconds for which it computes, or None to wait for its machine or its communicator."""


class _Killed(Exception):
    """Ends a loop in the middle of a call."""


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
        reply: to its latest offer.
        summing_since: while it waits for its communicator.
        copies_left: if positive, it dies in the middle of this copy from or to its memory.
        question: while it waits for the leader's metrics.
        metrics: by step, those that it has adopted. They name the machine that has computed them.
        controller, sums: those that the hooks of a real script have.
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
        memory: SharedMemory,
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
        self._memory = memory
        self.rank = 0
        self.port: SimulatedPort | None = None
        self.wants_round = False
        self.sums = Sums(self)
        self.applied_sums: AppliedSums | None = None
        self.summing_since: float | None = None
        self.copies_left = 0
        self.controller = StepController(settings)
        self.controller.counter.begin_training(loaded_steps=self.start.global_step)
        self.rows: dict[Slot, int] = {}
        self.report: Report | None = None
        self.offer: Gradients | None = None
        self.question: Question | None = None
        self.metrics: dict[int, str | None] = {}
        self._orders = Resume(None)
        self.reply: Reply = Proceed()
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

    def proceed(self, reply: Reply, port: SimulatedPort | None = None) -> None:
        if port is not None:
            self.port = port
            port.on_reply = self._on_arrival
        self.reply = reply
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
            self.summing_since = None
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
        except _Killed:
            self.end(KILLED)
            return
        if seconds is None:
            self._waits_since = self._clock.now
            self._on_change()
        else:
            self._clock.after(seconds * self._random.uniform(0.8, 1.2), self.process, self._wake)

    def _wake(self) -> None:
        if self.is_hanging:
            self._clock.at(self.hangs_until, self.process, self._wake)
        elif self.exit_code is None:
            self._go_on()

    def _on_arrival(self) -> None:
        if self.summing_since is not None:
            self.summing_since = None
            self._wake()

    @property
    def is_hanging(self) -> bool:
        return self._clock.now < self.hangs_until

    # Called by its all-reduces

    def map_place(self, start: int, stop: int) -> Tensor:
        return torch.frombuffer(mmap.mmap(self._memory.file, stop - start, offset=start), dtype=torch.uint8)

    def publish_sums(self, sums: AppliedSums) -> None:
        self.copy_or_die()
        self.applied_sums = sums

    def copy_or_die(self) -> None:
        self.copies_left -= 1
        if not self.copies_left:
            raise _Killed

    # Called by its loop

    def wait_for_communicator(self) -> Pauses:
        self.summing_since = self._clock.now
        yield None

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
        self.sums.transfer = None
        initial = self.start.weights
        self.report = replace(
            report,
            is_first=not self.rows,
            needs_full_sync=self.controller.syncs.needs_full_sync,
            hides_gradients=self.controller.all_reduce.hides_gradients,
            has_changed_buffers=self.controller.syncs.needs_full_sync and self.training.has_buffer,
            new=[(x, zlib.crc32(initial[row].tobytes())) for row, x in enumerate(slots) if x not in self.rows],
            has_loaded_state=self.start.global_step > 0,
            has_replayed_checkpoint=self.start.is_replayed and not self.rows,
            optimizers=frozenset("0"),
            frozen=b"" if self.rows else frozen.pack([]),
        )
        self.rows = {slot: row for row, slot in enumerate(slots)}
        yield None
        self.controller.end_sync(self._orders, before_save=before_save)
