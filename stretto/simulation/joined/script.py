"""The script of a simulated machine, across the restarts of its toy command."""

from __future__ import annotations

import os
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

import numpy as np
from numpy.typing import NDArray

from stretto.hooks.gradient_messages import Proceed
from stretto.hooks.messages import Follower, Resume
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ports import Block
from stretto.joined.protocol.run_state import Record
from stretto.joined.protocol.status import Report, State
from stretto.launch.agent_process import RestartPolicy
from stretto.simulation.joined.command import ToyCommand
from stretto.simulation.joined.timer import Timer

KILLED: Final = 137
"""The exit code after SIGKILL, which ``signal`` lacks on Windows."""


class ToyScript:
    """Implements :class:`stretto.joined.protocol.ports.Script`.

    As a real machine does, it learns of an arrival only in :meth:`wait`, and of a death also when it gives an order.

    Attributes:
        orders_left: if positive, the command dies in the middle of this order.
    """

    def __init__(self, start: Callable[[], ToyCommand], memory: SharedMemory, timer: Timer) -> None:
        self._start_command, self._memory, self._timer = start, memory, timer
        self._restarts, self._is_given_up, self.orders_left = RestartPolicy(), False, 0
        self._start()
        self.machine, self.folder = self.command.machine, "/"

    def _start(self) -> None:
        self.command, self.is_waiting = self._start_command(), False
        self.slots: Collection[Slot] = ()
        self.report: Report | None = None
        self.exit_code: int | None = None
        self._restart_at: float | None = None

    @property
    def state(self) -> State:
        if self._restart_at is not None:
            return "starting"
        if self.exit_code is not None:
            return "failed" if self.exit_code else "finished"
        return "waiting" if self.report else "stepping" if self.slots else "starting"

    @property
    def position(self) -> int:
        return len(self.command.cells)

    @property
    def quiet_seconds(self) -> float:
        return self._timer.now - self.command.active_at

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
    def followers(self) -> list[Follower]:
        raw = self.command.weights[-1].tobytes()
        return [Follower("buffer", "torch.float32", len(raw), zlib.crc32(raw), is_averaged=True)]

    def wait(self, seconds: float) -> None:
        if self._restart_at is not None and self._timer.now >= self._restart_at:
            self._start()
        command = self.command
        self._timer.sleep(seconds, lambda: command.report is not self.report or command.exit_code != self.exit_code)
        self.report, self.exit_code, self.slots = command.report, command.exit_code, command.rows
        self.is_waiting = self.report is not None

    # In a round

    def write(self, blocks: Iterable[Block], *, initial: bool = False) -> None:
        offsets = {self.command.rows[b.slot]: self._memory.offsets[b.slot] for b in blocks}
        for row, offset in self._order(offsets, initial=initial):
            os.pwrite(self._memory.file, row.tobytes(), offset)

    def read(self, slots: Iterable[Slot], *, repairs: bool = False) -> None:
        for row, offset in self._order({self.command.rows[slot]: self._memory.offsets[slot] for slot in slots}):
            row[:] = self._load(offset)

    def add(self, offsets: Mapping[Block, int]) -> None:
        assert self.report is not None
        kept = {self.command.rows[b.slot]: at for b, at in offsets.items() if b.slot.tensor not in self.report.written}
        for row, offset in self._order(kept):
            row[:] += self._load(offset)

    def copy_followers(self, offsets: Mapping[str, int], *, writes: bool) -> None:
        for row, offset in self._order({-1: offsets["buffer"]}):
            if writes:
                os.pwrite(self._memory.file, row.tobytes(), offset)
            else:
                row[:] = self._load(offset)

    def _load(self, offset: int) -> NDArray[np.float32]:
        return np.frombuffer(os.pread(self._memory.file, self.command.weights[0].nbytes, offset), np.float32)

    def _order(self, offsets: Mapping[int, int], *, initial: bool = False) -> list[tuple[NDArray[np.float32], int]]:
        """Return the rows that the command gets to copy, with their offsets."""
        if not offsets:
            return []
        assert self.report is not None, f"machine {self.machine} gives an order to a script that trains"
        weights = self.command.start.weights if initial else self.command.weights
        pairs = [] if self.has_exited else [(weights[row], at) for row, at in offsets.items()]
        self.orders_left -= 1
        if not self.orders_left:
            self.command.end(KILLED)
        self.is_waiting = not self.has_exited
        return pairs if self.is_waiting else pairs[::2]

    def resume(self, order: Resume) -> None:
        assert self.report is not None, f"machine {self.machine} resumes a script that trains"
        self.report, self.is_waiting = None, False
        if not self.has_exited:
            self.command.resume(order)

    gradients = None
    record: Record

    def copy_gradients(self, offsets: Sequence[int], *, writes: bool) -> None:
        raise AssertionError("a script that divides epochs offers no gradients")

    def proceed(self, order: Proceed) -> None:
        raise AssertionError("a script that divides epochs offers no gradients")

    def list_moments(self) -> list[Follower]:
        return []

    # Failures

    def restart_if_failed(self) -> None:
        if self.state == "failed" and not self._is_given_up:
            self._restarts = self._restarts.after_death(self._timer.now - self.command.started_at)
            self._is_given_up = self._restarts.refusal is not None
            self._restart_at = None if self._is_given_up else self._timer.now + self._restarts.delay

    def give_up(self, exit_code: int) -> None:
        self.close()
        self.command.exit_code = exit_code
        self.report, self.exit_code, self._is_given_up = None, exit_code, True

    def terminate(self, number: int) -> None:
        self._is_given_up, self._restart_at = True, None
        self.command.end(128 + number)

    def close(self) -> None:
        self.command.end(KILLED)
