"""Turns a call that needs all processes of an agent, and that only some of them make, into an error.

A time limit would not do: the first process may be busy for minutes before it comes to the call. So the processes look
for a deadlock, whatever the call is: *all* have been waiting for some seconds, at different places, and send no data.

Stretto's own calls begin with :meth:`Attendance.meet`, so that the script gets an exception, and two different calls
never exchange data. A wait inside PyTorch cannot be interrupted. Then the first process logs the error, and exits.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple
from zlib import crc32

import msgspec

from stretto.agent.implicit import frames_of
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.errors import UsageError

_INTERVAL: Final = 0.5
_LOOKS: Final = 8
"""A process is stuck if it waits at the same place this many times in a row."""
_IDLE_BYTES: Final = 1 << 10
"""What an idle process may write between two looks, for each pair of processes: the first one has the store."""
_ADVICE: Final = "make the same calls in all of them, and none under `if agent.team.leads`"


class _Wait(NamedTuple):
    """Where a process waits.

    Attributes:
        call: the name of the call, if it waits in :meth:`Attendance.meet`.
        line: the line of the script.
        stack: a checksum of all lines on the stack, except those of PyTorch.
        activity: a number that changes when the process goes on.
    """

    call: str
    line: str
    stack: int
    activity: int


class Attendance:
    """Lets the processes of an agent meet, through their store."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store, self._rank, self._size = store, rank, size
        self._calls, self._present_call, self._deadlock = 0, "", ""
        self._thread = threading.get_ident()
        self._clock = time.pthread_getcpuclockid(self._thread)
        self._closed = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._watcher.start()

    def close(self) -> None:
        self._closed.set()
        self._watcher.join()

    def meet(self, call: str) -> None:
        """Return when all processes have come to this call.

        Raises:
            UsageError: the others wait elsewhere for this process.
        """
        self._calls += 1
        keys = [f"call {self._calls} of {rank}" for rank in range(self._size)]
        self._store.set(keys[self._rank], call)
        self._present_call, self._deadlock, start = call, "", time.monotonic()
        try:
            while not self._store.check(keys):
                if self._deadlock:
                    raise UsageError(self._deadlock)
                time.sleep(0.001 if time.monotonic() < start + _INTERVAL else 0.02)
        finally:
            self._present_call = ""
        for rank, key in enumerate(keys):
            if (other := self._store.get(key).decode()) != call:
                raise UsageError(
                    f"{call} needs all {self._size} processes of the agent, and process {rank} is in {other} instead: "
                    + _ADVICE
                )
        self._store.delete_key(f"call {self._calls - 1} of {self._rank}")  # (all have left that call)

    def _watch(self) -> None:
        """While this process is stuck, tell the others, and look whether they are stuck too."""
        wait: _Wait | None = None
        written, looks, counts = 0, 0, list[int]()
        with suppress(RuntimeError):  # (the first process has ended, and the store with it)
            while not self._closed.wait(_INTERVAL):
                before, written_before = wait, written
                wait, written = self._find_wait(), _written_bytes()
                sends = written - written_before > _IDLE_BYTES * self._size**2
                looks = looks + 1 if wait is not None and wait == before and not sends else 0
                if looks < _LOOKS:
                    counts = []
                    continue
                self._store.set(f"wait of {self._rank}", msgspec.json.encode([looks, wait]))
                counts = self._look_for_deadlock(counts)

    def _look_for_deadlock(self, earlier: list[int]) -> list[int]:
        """Return for how many looks each process has waited. Only a count that has grown is up to date."""
        keys = [f"wait of {rank}" for rank in range(self._size)]
        if not self._store.check(keys):
            return []
        found = [decode_json(self._store.get(key), tuple[int, _Wait]) for key in keys]
        counts, waits = [count for count, _ in found], [wait for _, wait in found]
        if earlier and all(now > then for now, then in zip(counts, earlier, strict=True)):
            self._report(waits)
        return counts

    def _report(self, waits: list[_Wait]) -> None:
        if call := waits[self._rank].call:
            absent = next((rank for rank, wait in enumerate(waits) if not wait.call), None)
            if absent is not None:
                self._deadlock = (
                    f"{call} needs all {self._size} processes of the agent, and process {absent} waits in another "
                    f"call, at {waits[absent].line}: {_ADVICE}"
                )
        elif not self._rank and not any(wait.call for wait in waits) and len({wait.stack for wait in waits}) > 1:
            places = ", ".join(f"process {rank} at {wait.line}" for rank, wait in enumerate(waits))
            logger.error(
                f"a call needs all {self._size} processes of the agent, and they wait for each other ({places}): "
                + _ADVICE
            )
            with suppress(OSError, ValueError):
                sys.stdout.flush()
            os._exit(1)

    def _find_wait(self) -> _Wait | None:
        """Return where the script waits for other processes of the agent, if it does."""
        call, frames = self._present_call, frames_of(self._thread)
        if not call and not _is_in_torch_distributed(frames):
            return None
        frames = [frame for frame in frames if _package(frame) != "torch" and frame.f_globals is not globals()]
        lines = {frame: f"{frame.f_code.co_filename}:{frame.f_lineno}" for frame in frames}
        own = (line for frame, line in lines.items() if _package(frame) != "stretto" and "-packages" not in line)
        activity = self._calls if call else time.clock_gettime_ns(self._clock)
        return _Wait(call, next(own, "the end of the script"), crc32(ascii([*lines.values()]).encode()), activity)


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_in_torch_distributed(frames: list[FrameType]) -> bool:
    """A hook that ``torch.distributed`` has called does not count: it may wait for other agents."""
    for frame in frames:
        if (module := str(frame.f_globals.get("__name__"))).startswith("torch.distributed."):
            return not module.startswith("torch.distributed.checkpoint.")  # (that waits for a disk)
        if _package(frame) != "torch":
            break
    return False


def _written_bytes() -> int:
    """Return what this process has written so far. That includes what Gloo has sent, however slow the network is."""
    try:
        return int(Path("/proc/self/io").read_bytes().split(b"wchar:")[1].split()[0])
    except OSError, IndexError:
        return 0
