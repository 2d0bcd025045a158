"""Gives the logs of a restarted script that shares its steps each line once.

TensorBoard's event files count as logs, and so does one to which a shell script appends the script's output.

1. What it has appended before its first sync point is cut off again, if the log is from an earlier start of the run.
2. While it catches up, such a log gets only the lines of the steps that it lacks.
3. When it arrives, the log loses what earlier starts have appended after that place, as when all go back to a save.
   A log to which other jobs append is never cut. Instead, the script leaves out as many lines.

Under ``--local``, all copies write events into one folder, and the leader's file is the result. So there, a replay
writes all its events again, and then hides the files of earlier starts.

A log that has come with a backup has no notes on this disk. So the history has the sizes of those inside ``--output``,
and a replay goes by the time of their last change (``past/output.py``).
"""

from __future__ import annotations

import fcntl
import io
import os
import stat
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakSet
from zlib import crc32

from ...files.appended import AppendedPieces, Piece, open_unnoticed
from ...files.config import CACHES, TRACKERS, UndoConfig
from ...files.guard import guard_for
from ...files.logs import LogEnd, has_events, is_named_like_log, name_as_stale
from ...files.redirections import Redirection, Redirections
from ...intercept import points
from ...intercept.patch import Function, replace_raw_write
from ...shared.features import Feature
from ...shared.saved_files import sample_digest
from ...shared.torch_internals import find_rank


class _Found(NamedTuple):
    """A log of an earlier start. ``step`` is the last one after which that has written; None in a copy."""

    status: os.stat_result
    step: int | None


class AppendedLogs:
    """The logs of one rank. Without a ``config`` that has a folder for their notes, it follows none.

    ``is_catching_up`` tells whether the script is between its first sync point and its arrival.

    Attributes:
        needs_all_output: whether a shell script takes the output, and has none of it from an earlier start.
    """

    def __init__(self, config: UndoConfig | None, machine: int, is_catching_up: Callable[[], bool]) -> None:
        self._config = config = config or UndoConfig(folder="", root="", archive="")
        self._is_needed = bool(config.appended)
        self._pieces = AppendedPieces(config.appended)
        self._output = Path(config.root) if not Path.cwd().is_relative_to(config.root) else None
        self._started = config.started
        self._is_catching_up = is_catching_up
        self._machine = machine
        self._is_local = config.sharing is not None
        self._has_begun_again = False
        self._pid = os.getpid()
        self._position = self._step = 0
        self._names: set[str] = set()
        self._open_files = WeakSet[Any]()
        self._writers = WeakSet[Any]()
        self._found: dict[Path, _Found | None] = {}
        """How this start has found each log, and each folder of events; None unless an earlier one has written it."""
        self._repeated: dict[Path, LogEnd] = {}
        self._redirections: list[Redirection] = []
        self._piped_ends: dict[Path, int] = {}
        """The sizes that logs have once ``tee`` has written all."""
        self.needs_all_output = False

    def install(self) -> None:
        if self._is_needed:
            points.OPEN.set(Feature.LOGS, self._open)
            points.ADD_EVENT.set(Feature.LOGS, self._add_event)
            self._follow_output()

    def _follow_output(self) -> None:
        self._redirections = [one for one in Redirections(self._config.outputs).find() if one.appends]
        for one in self._redirections:
            file = sys.stdout if one.descriptor == 1 else sys.stderr
            with suppress(AttributeError, OSError):  # (the script has replaced it)
                self._follow(file, one.path, self._append if one.tee is None else self._pipe)
        with suppress(OSError):
            is_taken = os.fstat(1).st_ino not in self._config.outputs and not os.isatty(1)
            self.needs_all_output = is_taken and all(one.descriptor != 1 for one in self._redirections)

    # The script's writes

    def _open(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        file = proceed(*args, **kwargs)
        name = args[0] if args else kwargs["file"]
        if isinstance(name, int) or not _is_log(file, os.fsdecode(name)) or os.getpid() != self._pid:
            return file
        path = Path(os.path.realpath(os.fsdecode(name)))
        if any(part.startswith(CACHES) or part in TRACKERS for part in path.parts):
            return file
        descriptor = file.fileno()
        fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)
        self._follow(file, path, self._append)
        return file

    def _follow(self, file: Any, log: Path, append: Function) -> None:
        replace_raw_write(file, partial(append, log, file.fileno()))
        if self._is_in_output(log):
            self._names.add(os.path.relpath(log, self._output))
        self._look_at(log)
        self._open_files.add(file)

    def _is_in_output(self, path: Path) -> bool:
        return self._output is not None and path.is_relative_to(self._output)

    def _look_at(self, log: Path) -> None:
        """Each start writes its events into a new file, which continues the others in that folder."""
        if self._is_local and has_events(log):
            self._found[log] = None
        elif log not in self._found:
            earlier = [one for one in log.parent.glob("*tfevents*") if one != log] if has_events(log) else [log]
            candidates = filter(None, map(self._find_earlier, earlier))
            self._found[log] = max(candidates, key=lambda one: one.status.st_mtime, default=None)
            if has_events(log):
                self._found.setdefault(log.parent, self._found[log])
        elif (found := self._found[log]) and not has_events(log) and _measure(log) < found.status.st_size:
            self._found[log] = None  # The script has begun it anew.

    def _find_earlier(self, log: Path) -> _Found | None:
        with suppress(OSError):
            status = log.stat()
            if steps := [piece.step for piece in self._pieces.read(log) if piece.written_at < self._started]:
                return _Found(status, max(steps))
            if self._is_in_output(log) and status.st_size and status.st_ctime < self._started:
                return _Found(status, None)
        return None

    def list_earlier(self) -> list[Path]:
        """Return the logs that have lines from an earlier start of this run."""
        logs = self._pieces.list_logs() if self._is_needed else []
        return [log for log in logs if any(piece.written_at < self._started for piece in self._pieces.read(log))]

    def claim(self, log: Path) -> None:
        """Note the first line of a file that the script has written anew, so that a restart knows it for the run's."""
        with suppress(OSError), open_unnoticed(log) as file:
            if self._is_needed and (line := file.readline(io.DEFAULT_BUFFER_SIZE)):
                moment = 1, self._step, time.time()  # (no sync point is earlier, so it is never cut)
                self._pieces.add(log, Piece(0, len(line), 1, *moment, crc32(line), *self._find_writer()))

    def cut(self, log: Path, size: int) -> None:
        if self._is_needed and size < _measure(log):
            self._pieces.cut(log, size)

    def has_notes(self, log: Path) -> bool:
        """Return whether it is known which steps a log has from an earlier start."""
        found = self._found.get(log)
        return found is not None and found.step is not None

    def _is_repeated(self, log: Path) -> bool:
        found = self._found.get(log)
        return found is not None and found.step is not None and self._step <= found.step and self._is_catching_up()

    def _drop_repeated(self, log: Path, data: bytes) -> bytes:
        """``past/output.py`` keeps a replay from printing, and lets its last words pass."""
        is_output = any(one.path == log for one in self._redirections)
        if b"Traceback" in data:
            self._repeated.pop(log, None)
        elif not (is_output or has_events(log)) and self._is_repeated(log):
            return b""
        return self._repeated[log].add(data) if log in self._repeated else data

    def _pipe(self, log: Path, _: int, write: Callable[[bytes], int], data: bytes) -> int:
        """If the bytes do not arrive where they are expected, their note has no effect."""
        new = bytes(data)
        start = 0
        with suppress(Exception):  # (as below)
            new = self._drop_repeated(log, new)
            start = max(_measure(log), self._piped_ends.get(log, 0))
        if count := write(new):
            with suppress(Exception):
                self._piped_ends[log] = start + count
                self._note(log, new[:count], start + count)
        return len(data) - len(new) + count

    def _append(self, log: Path, descriptor: int, write: Callable[[bytes], int], data: bytes) -> int:
        new = bytes(data)
        before = None
        with suppress(Exception):  # (Python may flush a file after it has cleared the modules)
            new = self._drop_repeated(log, new)
            before = os.lseek(descriptor, 0, os.SEEK_END)
        count = write(new)
        with suppress(Exception):
            end = os.lseek(descriptor, 0, os.SEEK_CUR)
            # Under --local, a copy may write nothing, or to a hidden version.
            if count and end != before and os.path.samestat(os.fstat(descriptor), log.stat()):
                self._note(log, new[:count], end)
        return len(data) - len(new) + count

    def _note(self, log: Path, data: bytes, end: int) -> None:
        place = end - len(data), end, data.count(b"\n")
        moment = self._position, self._step, time.time()
        self._pieces.add(log, Piece(*place, *moment, crc32(data), *self._find_writer()))

    def _find_writer(self) -> tuple[int, int]:
        return self._machine, find_rank()

    def _add_event(self, proceed: Function, writer: Any, /, *args: Any, **kwargs: Any) -> Any:
        """TensorBoard writes in a thread, which may be steps behind."""
        self._writers.add(writer)
        if self._is_catching_up() and self._is_repeated(Path(os.path.realpath(writer.get_logdir()))):
            return None
        return proceed(writer, *args, **kwargs)

    def _flush(self) -> None:
        for file in [*self._writers, *self._open_files]:
            with suppress(ValueError, RuntimeError, OSError, AttributeError, TypeError):  # (it is closed, or in use)
                file.flush()
        for one in self._redirections if self._piped_ends else ():
            one.wait()
        self._piped_ends.clear()

    # The steps and the sync points

    def after_step(self, step: int, *, has_sync_point: bool) -> None:
        """What is still in a buffer belongs to the step before."""
        if has_sync_point or self._is_catching_up():
            self._flush()
        self._step = step

    def pass_sync_point(self, step: int, *, is_in_step: bool) -> None:
        self._flush()
        self._position = 2 * step + (not is_in_step)

    def drop_first_lines(self) -> None:
        """Call it at the first sync point of a script that has begun at step 0 again."""
        self._has_begun_again = True
        for log, found in list(self._found.items()):
            if found is not None and log.is_file():
                self._pieces.remove_last(log, lambda piece: piece.written_at > self._started and not piece.position)
                if _measure(log) == found.status.st_size:  # (the next start, too, goes by that time)
                    with suppress(OSError):
                        os.utime(log, ns=(found.status.st_atime_ns, found.status.st_mtime_ns))

    def describe(self) -> dict[str, tuple[int, str]]:
        """Return the size and the digest of each log inside ``--output``, by its name there."""
        found = {}
        for name in self._names.copy():
            if size := _measure(path := Path(self._output or "", name)):
                found[name] = size, sample_digest(path, size)
        return found

    def arrive(self, described: Mapping[str, Sequence[Any]], *, is_leader: bool, has_replayed: bool) -> None:
        """Call it after :meth:`pass_sync_point`, at the place of a history with this description."""
        if not self._is_needed:
            return
        self._names.update(described if self._output else ())
        for name, (size, digest) in described.items() if is_leader and self._output else ():
            path = Path(self._output or "", name)
            if _measure(path) > size and sample_digest(path, size) == digest:
                self._pieces.cut(path, size)
        for log in self._pieces.list_logs():
            later = self._pieces.remove_last(log, self._is_later)
            if lines := sum(piece.lines for piece in later if (piece.machine, piece.rank) == self._find_writer()):
                self._repeated[log] = LogEnd(most_lines=lines)
        if self._is_local and has_replayed and self._has_begun_again:
            self._hide_earlier_events(of_all_copies=is_leader)

    def _hide_earlier_events(self, *, of_all_copies: bool) -> None:
        folders = {log.parent for log in self._found if has_events(log)}
        for log in (log for log in self._pieces.list_logs() if has_events(log) and log.parent in folders):
            for first in self._pieces.read(log)[:1]:
                if first.written_at < self._started and (of_all_copies or first.machine == self._machine):
                    with suppress(OSError):  # (another copy may be quicker)
                        guard_for(self._config).rename_unnoticed(log, name_as_stale(log))

    def _is_later(self, piece: Piece) -> bool:
        return piece.position >= self._position and piece.written_at < self._started


def _is_log(file: Any, name: str) -> bool:
    """A binary file with another name may be a download."""
    mode = getattr(file, "mode", "")
    if "tfevents" in os.path.basename(name):
        return "r" not in mode
    is_wanted = "a" in mode and (isinstance(file, io.TextIOBase) or is_named_like_log(name))
    return is_wanted and stat.S_ISREG(os.fstat(file.fileno()).st_mode)


def _measure(path: Path) -> int:
    with suppress(OSError):
        return path.stat().st_size
    return 0
