"""The files of a run on one host, in ``~/.local/state/stretto/hosts/RUN/NUMBER``.

    run.json        its copy of the run, with the secret
    output.log      what the agents and the supervisor have printed
    events.jsonl    the event log
    lock            held by the supervisor; has a line for each of its starts
    left            if the supervisor has ended on SIGTERM: identifies the machine until it reboots
    attempt-N-M/    the votes of the agents, which survive a power cut here
    saved.safetensors   under ``stretto join``: the state of the training
    final.safetensors   takes its place when the training has finished: the final weights
    offer.json      on the first of the invited machines: the interrupted run to which this one has given way
    holding.json    what the host has of the result
    stepped         on the leader, while its script trains: a time after which that has made a step
    backup/         what a launcher has sent for a resume
    outgoing/       on the leader: the files of a backup that has yet to arrive
    save-request    on the leader, while a backup waits for a new saved state
    terminal        held by the command that shows the output of an invited machine

and the notes that :data:`Note` lists.

Hosts may share a home folder, so each has its own number. A launcher keeps ``run.json`` in ``RUN/launcher``,
with ``ticket.json``, the locks ``fetch`` and ``keep``, and the backup and the final weights that it has fetched.
See :mod:`stretto.joined.result.records`.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Container
from datetime import UTC, datetime
from functools import reduce
from pathlib import Path
from typing import Final, Literal, NamedTuple

import msgspec

from stretto.core.decoding import decode_json
from stretto.launch.hosts.run import Run
from stretto.launch.locks import lock_file
from stretto.launch.state_folder import state_folder
from stretto.transport.addresses import machine_id

KEPT: Final = 20
"""Number of runs that are kept after they have ended."""
KEPT_STATES: Final = 3
"""Number of earlier runs that keep their final weights, and of those that keep their saved states at any age."""
_KEPT_SECONDS: Final = 30 * 24 * 3600.0
"""An unfinished run keeps its saved state for so long, however many other jobs share the disk."""
_SAVED_STATE: Final = "saved.safetensors"
_FINAL_WEIGHTS: Final = "final.safetensors"
_BACKUP: Final = "backup"
_OUTGOING: Final = "outgoing"
SCRIPT_FOLDER: Final = ".stretto-script"
"""Has what a running script adds to the saved state."""
SAVE_REQUEST: Final = "save-request"
RUN_VARIABLE: Final = "STRETTO_RUN_NAME"
"""Tells a machine process of ``stretto join`` in which run's folder it saves."""
THREADS_VARIABLE: Final = "STRETTO_HOST_THREADS"
"""Tells it the host's own ``OMP_NUM_THREADS``, which it could not tell from the launcher's default."""
HOST_VARIABLE: Final = "STRETTO_HOST_NAME"
"""Tells it what the user calls its host."""
FIND_RUNS: Final = 'cat "${XDG_STATE_HOME:-$HOME/.local/state}"/stretto/hosts/*/*/run.json 2>/dev/null; true'
"""A shell command that prints all copies of runs on a machine, one a line."""
_NOTES_OF_START: Final = (
    "pid",
    "bar",
    "exit",
    "relays",
    "successor",
    "result",
    "copy",
    "delivered",
    "flawed",
    "left",
    "warning",
    "untrained",
    "changed",
)
_BLOCK_BYTES: Final = 1 << 20
_LINE: Final = re.compile(r"([0-9-]{10}T[0-9:.]{12}\+00:00) ([a-z-]+) (.*)", re.DOTALL)

type Stream = Literal["output.log", "events.jsonl"]
type Note = Literal[
    "pid",
    "identity",
    "bar",
    "exit",
    "relays",
    "successor",
    "result",
    "copy",
    "delivered",
    "new",
    "open",
    "origin",
    "used",
    "warning",
    "untrained",
    "changed",
    "flawed",
]
"""``pid``: of the supervisor. On an invited machine, ``identity``: that of its host;
``exit``: the code with which it has left the run; ``relays``: its supervisor stays for the others;
``successor``: the run that has taken over its invitation. Under ``stretto join``, ``result``: this host has made the
final model; ``copy``, ``delivered``, ``new``: the ``files``, ``is_delivered`` and ``is_new`` of its status;
``open``: the user has yet to get the result;
``bar``: the unfinished line of its command, if that is shown; ``origin``: the working folder of the launcher;
``warning``: a signal that is meant for the script; ``used``: see :attr:`RunFolder.used_files`;
``flawed``: see :class:`~stretto.launch.hosts.run.HostStatus`;
``untrained``: a command has failed before the first steps of the run;
``changed``: the script has not begun as at first, and this JSON lists what it has read that differs too.
"""


class Line(NamedTuple):
    """A line of ``output.log``. Its ``kind`` is one of these:

    * ``out``, ``err``: from standard output or error.
    * ``quiet-out``, ``quiet-err``: the same, but a brief display leaves it out.
    * ``common``: a warning that every machine may have. A brief display shows that of the first one.
    * ``recalled``: repeats a quiet line, because its command has failed.
    * ``waiting``: the host cannot train without others.
    * ``cause``: the error that has ended the run.
    """

    time: str
    kind: str
    text: str

    @classmethod
    def parse(cls, line: str) -> Line:
        """Read a line. One without time and kind is from a supervisor that has crashed."""
        found = _LINE.fullmatch(line)
        return cls(*found.groups()) if found else cls("", "err", line)


class RunFolder:
    """The folder of the host with this ``index``; of the launcher if that is None."""

    def __init__(self, name: str, index: int | None) -> None:
        self.name = name
        self.path = state_folder() / "hosts" / name / ("launcher" if index is None else str(index))

    def load(self) -> Run | None:
        return _load(self.path / "run.json")

    def create(self) -> None:
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.path.mkdir(mode=0o700, exist_ok=True)

    def save(self, run: Run) -> None:
        """Replace the copy of the run, so that a power cut leaves the old or the new one."""
        self.create()
        replace_file(self.path / "run.json", msgspec.json.encode(run) + b"\n")

    @property
    def offer(self) -> Run | None:
        return _load(self.path / "offer.json")

    @offer.setter
    def offer(self, run: Run) -> None:
        replace_file(self.path / "offer.json", msgspec.json.encode(run))

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)
        with contextlib.suppress(OSError):
            self.path.parent.rmdir()

    def lock(self, name: str = "lock", *, waits: bool = False) -> contextlib.AbstractContextManager[int | None]:
        """See :func:`~stretto.launch.locks.lock_file`."""
        return lock_file(self.path / name, waits=waits)

    @property
    def is_running(self) -> bool:
        return self._is_locked("lock")

    @property
    def has_terminal(self) -> bool:
        return self._is_locked("terminal")

    def _is_locked(self, name: str) -> bool:
        with contextlib.suppress(OSError), self.lock(name) as lock:
            return lock is None
        return False

    def start_supervisor(self, lock: int) -> subprocess.Popen[bytes]:
        """Start the supervisor without a terminal, and pass the lock on to it."""
        for note in _NOTES_OF_START:
            (self.path / note).unlink(missing_ok=True)
        with (self.path / "lock").open("ab", buffering=0) as starts:
            starts.write(f"{time.time():.0f}\n".encode())
            os.fsync(starts.fileno())
        with (self.path / "output.log").open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-P", "-m", "stretto.launch.hosts.host_supervisor", *self.path.parts[-2:]],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[lock],
                start_new_session=True,
            )

    def signal_supervisor(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError, ValueError):
            os.kill(int(self.read_note("pid")), number)

    def read_note(self, name: Note) -> str:
        with contextlib.suppress(OSError):
            return (self.path / name).read_bytes().decode(errors="replace")
        return ""

    def write_note(self, name: Note, text: str, *, lasts: bool = False) -> None:
        """``lasts``: whether the note must survive a power cut."""
        if text != self.read_note(name):
            with contextlib.suppress(OSError), (self.path / name).open("wb", buffering=0) as file:
                file.write(text.encode())
                if lasts:
                    os.fsync(file.fileno())

    def pop_warning(self) -> int:
        """Return the signal that the launcher has got for the script; 0 if there is none."""
        if number := self.read_note("warning"):
            self.write_note("warning", "")
        return int(number or 0)

    @property
    def used_files(self) -> dict[str, str]:
        """The checksums of the modules and small files that the command of a machine that trains alone has used."""
        with contextlib.suppress(msgspec.MsgspecError):
            return decode_json(self.read_note("used"), dict[str, str])
        return {}

    @used_files.setter
    def used_files(self, checksums: dict[str, str]) -> None:
        printable = {name: checksum for name, checksum in checksums.items() if name.isprintable()}
        self.write_note("used", msgspec.json.encode(printable).decode(), lasts=True)

    @property
    def was_ended(self) -> bool:
        """Whether Ctrl-C or an error has ended an invited machine. SIGTERM may only mean a reboot."""
        return self.read_note("exit") not in ("", str(128 + signal.SIGTERM))

    @property
    def had_ctrl_c(self) -> bool:
        return self.read_note("exit") == str(128 + signal.SIGINT)

    @property
    def saved_state(self) -> Path:
        return self.path / _SAVED_STATE

    @property
    def has_saved_state(self) -> bool:
        return self.saved_state.exists()

    def remove_saved_state(self) -> None:
        _remove_weights(self.saved_state)
        shutil.rmtree(self.path / SCRIPT_FOLDER, ignore_errors=True)

    @property
    def final_weights(self) -> Path:
        return self.path / _FINAL_WEIGHTS

    @property
    def holding(self) -> Path:
        return self.path / "holding.json"

    @property
    def ticket(self) -> Path:
        return self.path / "ticket.json"

    @property
    def backup(self) -> Path:
        return self.path / _BACKUP

    @property
    def outgoing(self) -> Path:
        return self.path / _OUTGOING

    @property
    def save_request(self) -> Path:
        return self.path / SAVE_REQUEST

    def remove_backup(self) -> None:
        shutil.rmtree(self.backup, ignore_errors=True)

    @property
    def is_backed_up(self) -> bool:
        """Whether a launcher is attached that renews the backup."""
        return self._is_locked("keep")

    def forget_result(self) -> None:
        for path in (self.holding, self.path / "result", self.path / "copy", self.path / "delivered"):
            with contextlib.suppress(OSError):
                path.unlink()

    @property
    def is_open(self) -> bool:
        return bool(self.read_note("open"))

    @is_open.setter
    def is_open(self, value: bool) -> None:
        with contextlib.suppress(OSError):
            self.create()
        self.write_note("open", "yes" * value, lasts=True)

    def count_starts(self) -> int:
        """Return how often a supervisor was started."""
        return (self.path / "lock").read_bytes().count(b"\n")

    @property
    def has_left(self) -> bool:
        """Whether the supervisor has ended on SIGTERM since this machine was started, which may be shutting down."""
        with contextlib.suppress(OSError):
            return (self.path / "left").read_text() == machine_id()
        return False

    @has_left.setter
    def has_left(self, value: bool) -> None:
        with contextlib.suppress(OSError):
            (self.path / "left").write_text(machine_id() if value else "")

    def arrive_late(self, run: Run) -> None:
        """Call it before a host saves a run that may have trained. It may have lost the files of a founder."""
        self.create()
        self.write_note("new", "yes", lasts=True)
        self.begin_attempt(run.attempt.key)

    def begin_attempt(self, key: tuple[int, int]) -> tuple[Path, bool]:
        """Return the folder of an attempt, and whether it is new. Those of other attempts are removed."""
        folder = self.path / f"attempt-{key[0]}-{key[1]}"
        for other in set(self.path.glob("attempt-*")) - {folder}:
            shutil.rmtree(other, ignore_errors=True)
        is_new = not folder.exists()
        folder.mkdir(exist_ok=True)
        return folder, is_new

    def write_line(self, kind: str, text: str) -> None:
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        # A full disk ends the output, not the training.
        with contextlib.suppress(OSError), (self.path / "output.log").open("ab") as file:
            file.write(f"{now} {kind} {text}\n".encode(errors="replace"))

    def read(self, stream: Stream, offset: int) -> tuple[list[str], int, bool]:
        """Return some complete lines from ``offset`` on, the offset after them, and whether they are the last ones.

        A negative offset counts from the end.
        """
        try:
            with (self.path / stream).open("rb") as file:
                size = file.seek(0, os.SEEK_END)
                file.seek(min(offset, size) if offset >= 0 else max(0, size + offset))
                if offset < 0 and file.tell():
                    file.readline()
                start, block = file.tell(), file.read(_BLOCK_BYTES)
        except FileNotFoundError:
            return [], 0, True
        is_last = len(block) < _BLOCK_BYTES
        end = block.rfind(b"\n") + 1 or (0 if is_last else len(block))
        text = block[:end].replace(b"\0", b"").decode(errors="replace")  # a power cut may leave zeros
        return text.split("\n")[:-1], start + end, is_last


def replace_file(path: Path, content: bytes) -> None:
    """Write a private file, so that a power cut leaves the old or the new one."""
    temporary = path.with_suffix(f".{os.urandom(4).hex()}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def known_runs() -> list[Run]:
    """Return the runs of which this machine has a copy, the newest first."""
    return merge_copies([_load(path) for path in (state_folder() / "hosts").glob("*/*/run.json")])


def merge_copies(copies: list[Run | None]) -> list[Run]:
    """Return one run for each name, the newest first."""
    by_name: dict[str, list[Run]] = {}
    for run in filter(None, copies):
        by_name.setdefault(run.name, []).append(run)
    return [reduce(Run.merge, by_name[name]) for name in sorted(by_name, reverse=True)]


def parse_run(text: bytes) -> Run | None:
    """Return the run in a ``run.json``; None if that is damaged, or from another version."""
    with contextlib.suppress(msgspec.MsgspecError):
        return decode_json(text, Run)
    return None


def host_folders(name: str) -> dict[int, RunFolder]:
    """Return the folders that hosts of a run have on this machine's disk, by index."""
    paths = RunFolder(name, None).path.parent.glob("[0-9]*/run.json")
    return {index: RunFolder(name, index) for index in sorted(int(path.parent.name) for path in paths)}


def saved_states() -> dict[str, list[Path]]:
    """Return the saved states on this machine's disk, by the name of the run."""
    return _find_by_run(_SAVED_STATE)


def final_weights() -> dict[str, list[Path]]:
    """Return the final weights on this machine's disk, by the name of the run."""
    return _find_by_run(_FINAL_WEIGHTS)


def _find_by_run(file: str) -> dict[str, list[Path]]:
    found: dict[str, list[Path]] = {}
    for path in (state_folder() / "hosts").glob(f"*/*/{file}"):
        found.setdefault(path.parts[-3], []).append(path)
    return found


def may_be_running(run: Run) -> bool:
    """Return whether a run has neither ended, nor has this machine left it for good."""
    folders = host_folders(run.name).values()
    return run.outcome is None and not (folders and all(one.was_ended and not one.is_running for one in folders))


def seems_running(run: Run) -> bool:
    """Like :func:`may_be_running`, but a run with an invitation counts only while it runs on this machine."""
    is_here = any(folder.is_running for folder in host_folders(run.name).values())
    return may_be_running(run) and (is_here or not run.is_invited)


def remove_old_runs(but: Container[str] = ()) -> None:
    """Runs that fail at once must not push out a model, so those with weights or with an open result stay."""
    remove_old_weights(but)
    needed = saved_states().keys() | final_weights().keys() | _find_by_run(_BACKUP).keys()
    for run in [run for run in known_runs() if run.name not in but and not may_be_running(run)][KEPT:]:
        is_awaited = run.outcome is not None and run.outcome.kind == "finished" and RunFolder(run.name, None).is_open
        if run.name not in needed and not is_awaited:
            shutil.rmtree(state_folder() / "hosts" / run.name, ignore_errors=True)


def remove_old_weights(but: Container[str] = ()) -> None:
    """The saved state of an unfinished run goes only by its age, since it may be the only one."""
    finished = {name for run in known_runs() if _has_finished(run) for name in (run.name, *run.job.resumes)}
    states = saved_states()
    needed = {name for name, paths in states.items() if name not in finished and not all(map(is_expired, paths))}
    for files, kept in ((states, needed), (final_weights(), set())):
        idle = [name for name in files if not any(folder.is_running for folder in host_folders(name).values())]
        older = sorted((name for name in idle if name not in but), reverse=True)[KEPT_STATES:]
        for name in set(older) - kept:
            for path in files[name]:
                _remove_weights(path)
                shutil.rmtree(path.with_name(_OUTGOING), ignore_errors=True)
                with contextlib.suppress(OSError):  # (a run of --local has nothing else)
                    path.parent.rmdir()
                    path.parent.parent.rmdir()


def _has_finished(run: Run) -> bool:
    return run.outcome is not None and run.outcome.first_host is not None


def is_expired(saved_state: Path) -> bool:
    with contextlib.suppress(OSError):
        return time.time() - saved_state.stat().st_mtime > _KEPT_SECONDS
    return False


def _remove_weights(file: Path) -> None:
    for path in file.parent.glob(f"*{file.name}*"):  # (with those that were not written to their end)
        path.unlink(missing_ok=True)


def _load(path: Path) -> Run | None:
    with contextlib.suppress(OSError):
        return parse_run(path.read_bytes())
    return None
