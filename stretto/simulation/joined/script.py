"""The script of a simulated machine, across the restarts of its toy command."""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from stretto.hooks.messages.gradients import AppliedSums, Gradients, Reply, StartSum
from stretto.hooks.messages.leader import Answer, Briefing, Question, TrainingHistory
from stretto.hooks.messages.rounds import Resume, StateTensor
from stretto.joined.machine.life_cycle import LifeCycle
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ports import Block
from stretto.joined.protocol.run_state import RunConfig
from stretto.joined.protocol.status import Report, State
from stretto.simulation.channel import SimulatedPort
from stretto.simulation.joined.command import KILLED, ToyCommand
from stretto.simulation.joined.timer import Timer

type _Row = NDArray[np.float32]


class ToyScript:
    """Implements :class:`stretto.joined.protocol.ports.Script`.

    As a real machine does, it learns of an arrival only in :meth:`wait`, and of a death also when it gives an order.
    """

    def __init__(
        self,
        machine: int,
        config: RunConfig,
        briefing: Briefing,
        start: Callable[[RunConfig, Briefing], ToyCommand],
        memory: SharedMemory,
        timer: Timer,
    ) -> None:
        self._start_command = start
        self._memory = memory
        self._timer = timer
        self.config = config
        self.briefing = briefing
        self._life = LifeCycle(machine, None, lambda: timer.now)
        self.machine = machine
        self.folder = "/"
        self.start()

    def start(self) -> None:
        self.command = self._start_command(self.config, self.briefing)
        self.is_waiting = False
        self._life.on_start()
        self.slots: Collection[Slot] = ()
        self.report: Report | None = None
        self.gradients: Gradients | None = None
        self.question: Question | None = None

    @property
    def is_start_due(self) -> bool:
        return self._life.is_start_due

    @property
    def state(self) -> State:
        has_report = self.report is not None
        return self._life.find_state(has_arrived=bool(self.slots), has_report=has_report, have_ranks_ended=False)

    @property
    def exit_code(self) -> int | None:
        return self._life.exit_code

    @property
    def global_step(self) -> int:
        return self.command.global_step

    @property
    def quiet_seconds(self) -> float:
        return self._life.quiet_seconds

    @property
    def has_stepped(self) -> bool:
        return self.command.new_steps > 0

    @property
    def has_exited(self) -> bool:
        return self.command.exit_code is not None

    @property
    def checksum(self) -> int:
        return self.command.checksum

    @property
    def evaluation(self) -> None:
        """It has no loss."""

    @property
    def changed_buffers(self) -> list[StateTensor]:
        raw = self.command.weights[-1].tobytes()
        return [StateTensor("buffer", "torch.float32", len(raw), zlib.crc32(raw), is_averaged=True)]

    def wait(self, seconds: float) -> None:
        command = self.command
        self._timer.sleep(seconds, self._has_news)
        if command.exit_code is not None and self.exit_code is None:
            self._life.on_exit(command.exit_code)
        self._life.see_steps(command.new_steps)
        if command.summing_since is not None and not command.is_hanging:
            self._life.see_heartbeat(int(self._timer.now))
        self.report = command.report
        self.gradients = command.offer
        self.question = command.question
        self.slots = command.rows
        self.is_waiting = self.report is not None

    def _has_news(self) -> bool:
        command = self.command
        has_request = bool(command.offer or command.question)
        return command.report is not self.report or command.exit_code != self.exit_code or has_request

    # In a round

    def digest_weights(self) -> int | None:
        weights = self.command.weights[sorted(self.command.rows.values())]
        self._order([(weights, 0)])
        return zlib.crc32(weights.tobytes()) if self.is_waiting and np.isfinite(weights).all() else None

    def write(self, blocks: Iterable[Block], *, initial: bool = False) -> None:
        weights = self.command.start.weights if initial else self.command.weights
        self._copy([(weights[self.command.rows[b.slot]], self._memory.offsets[b.slot]) for b in blocks], writes=True)

    def read(self, slots: Iterable[Slot], *, repairs: bool = False) -> None:
        self._copy([(self._row(slot), self._memory.offsets[slot]) for slot in slots], writes=False)
        if repairs:
            self.command.optimizer_state[:] = 0

    def add(self, offsets: Mapping[Block, int]) -> None:
        assert self.report is not None
        kept = [(self._row(b.slot), at) for b, at in offsets.items() if b.slot.tensor not in self.report.written]
        for row, offset in self._order(kept):
            row[:] += self._load(row, offset)

    @property
    def history(self) -> TrainingHistory:
        return TrainingHistory(
            training=1, global_step=self.global_step, state=json.dumps([*self.command.metrics.items()])
        )

    @property
    def record(self) -> None:
        """A simulated script reads no tensors."""

    @property
    def has_false_past(self) -> bool:
        return False

    @property
    def suspects(self) -> frozenset[str]:
        return frozenset()

    @property
    def reason_to_train_again(self) -> str:
        return ""

    @property
    def mismatch(self) -> None:
        return None

    @property
    def may_have_successor(self) -> bool:
        """An exception would come back."""
        return self.exit_code == KILLED and not self._life.is_given_up

    def adopt_history(self, history: TrainingHistory) -> None:
        self.command.metrics = dict(json.loads(history.state))

    def list_optimizer_state(self) -> list[StateTensor]:
        optimizer_state = self.command.optimizer_state
        self._order([(optimizer_state, 0)])
        return (
            [StateTensor("optimizer_state", "torch.float32", optimizer_state.nbytes, 0, is_averaged=False)]
            if self.is_waiting
            else []
        )

    def copy_state(self, offsets: Mapping[str, int], *, writes: bool) -> None:
        rows = {"buffer": self.command.weights[-1], "optimizer_state": self.command.optimizer_state}
        self._copy([(rows[name], offset) for name, offset in offsets.items()], writes=writes)

    def _row(self, slot: Slot) -> _Row:
        return np.asarray(self.command.weights[self.command.rows[slot]])

    def _copy(self, pairs: list[tuple[_Row, int]], *, writes: bool) -> None:
        for row, offset in self._order(pairs):
            if writes:
                os.pwrite(self._memory.file, row.tobytes(), offset)
            else:
                row[:] = self._load(row, offset)

    def _load(self, like: _Row, offset: int) -> _Row:
        return np.frombuffer(os.pread(self._memory.file, like.nbytes, offset), np.float32)

    def _order(self, pairs: list[tuple[_Row, int]]) -> list[tuple[_Row, int]]:
        """Return those of these rows and offsets that the command gets to copy."""
        if not pairs:
            return []
        has_exited = self.has_exited
        assert self.report or self.gradients or has_exited, f"machine {self.machine} orders a script that trains"
        self.command.copies_left -= 1
        if not self.command.copies_left:
            self.command.end(KILLED)
        if not self.has_exited:
            return pairs
        self.is_waiting = False
        self.gradients = None
        return [] if has_exited else pairs[: len(pairs) // 2]

    def resume(self, order: Resume) -> None:
        assert self.report is not None, f"machine {self.machine} resumes a script that trains"
        self.report = None
        self.is_waiting = False
        self._life.on_release()
        if not self.has_exited:
            self.command.sums.renew(self.briefing.sum_plan)
            self.command.resume(order)

    # In an all-reduce

    @property
    def applied_sums(self) -> AppliedSums | None:
        return self.command.applied_sums

    @property
    def sum_wait(self) -> tuple[float, float] | None:
        since = self.command.summing_since
        return None if since is None else (self._timer.now - since, 0.0)

    def start_sum(self, order: StartSum, ports: Sequence[SimulatedPort]) -> None:
        self.proceed(order, *ports)

    def proceed(self, order: Reply, port: SimulatedPort | None = None) -> None:
        assert self.gradients or self.has_exited, (
            f"machine {self.machine} answers a script that waits for no all-reduce"
        )
        self.gradients = None
        self._life.on_release(self.command.new_steps)
        if not self.has_exited:
            self.command.proceed(order, port)

    # Questions

    def answer(self, answer: Answer) -> None:
        assert self.question is not None, f"machine {self.machine} answers a script that has not asked"
        self.question = None
        self._life.on_release(self.command.new_steps)
        if not self.has_exited:
            self.command.sums.renew(self.briefing.sum_plan)
            self.command.take_answer(answer)

    def interrupt(self) -> None:
        raise AssertionError("no toy runs out of memory")

    # Failures

    def restart_if_failed(self) -> None:
        if warning := self._life.plan_restart(self.global_step):
            self.command.process.log_message(warning)

    def give_up(self, exit_code: int) -> None:
        self.close()
        self.command.exit_code = exit_code
        self.question = None
        self.report = None
        self.gradients = None
        self._life.give_up()
        self._life.on_exit(exit_code)

    def terminate(self, number: int) -> None:
        self._life.give_up()
        self.command.end(128 + number)

    def close(self) -> None:
        self.command.end(KILLED)
