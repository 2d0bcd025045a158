"""What a run notes in its bucket, so that a later job knows whether to continue it.

RUN/label       a :class:`Label`; empty if it was withdrawn
RUN/alive-WHO   the time, which a launcher or a machine process renews; 0 once that has ended
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import cached_property
from typing import Final

import msgspec
from msgspec import Struct

from stretto.checkpoint.filesystem import FileSystem, open_file_system
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.errors import DataError, StrettoError
from stretto.hooks.settings import Options
from stretto.joined.backup.buckets import list_runs
from stretto.joined.backup.pacing import find_least_pause
from stretto.joined.backup.store import hash_command, read_if_present
from stretto.joined.launch import Launch
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import RunFolder

SILENT_SECONDS: Final = 30.0
"""A job counts as killed after so long without a heartbeat, plus the pause that its bucket needs between two."""
_BEAT_SECONDS: Final = 5.0
_SKEW_SECONDS: Final = 900.0
"""Clocks differ, so only a heartbeat that seems older than this is not watched."""
_ANSWER_SECONDS: Final = 60.0
_END_SECONDS: Final = 5.0
_SILENT_FAILURES: Final = 2
_UNKNOWN: Final = math.inf
_LABEL: Final = "label"
_ALIVE: Final = "alive-"


class Label(Struct, frozen=True, kw_only=True):
    """Later releases must read it, so only fields with defaults may be added.

    Attributes:
        command: see :func:`hash_command`.
        files: the checksums of the script, by path.
        is_stopped: whether the user has stopped the run.
        variables: see :class:`~stretto.joined.launch.Launch`.
    """

    command: str
    options: Options
    output: str
    resumes: tuple[str, ...]
    files: dict[str, str]
    is_stopped: bool = False
    task: str = ""
    machines: int = 1
    variables: dict[str, str] = {}


def in_time[T](request: Callable[[], T]) -> T:
    """Return ``request()``. Clients of object stores may try for many minutes."""
    answer = Future[T]()

    def ask() -> None:
        try:
            answer.set_result(request())
        except Exception as e:
            answer.set_exception(e)

    threading.Thread(target=ask, name="stretto bucket", daemon=True).start()
    try:
        return answer.result(_ANSWER_SECONDS)
    except TimeoutError:
        raise DataError(f"the bucket has not answered in {_ANSWER_SECONDS:g} s") from None


def read_labels(url: str) -> Iterator[tuple[str, Label]]:
    """Yield the runs in a bucket, with their names."""
    system = connect(url)
    for name in in_time(lambda: list_runs(url)):
        try:
            if content := _read(system, f"{name}/{_LABEL}"):
                yield name, decode_json(content, Label)
        except msgspec.MsgspecError:
            logger.warning(f"the label of {name} in the bucket is damaged, so only --resume-from continues that run")


def connect(url: str) -> FileSystem:
    """Return a client. Each new one looks up its credentials, and opens a connection."""
    return in_time(lambda: open_file_system(url, is_private=True))


def write_label(system: FileSystem, run: Run, launch: Launch, *, is_stopped: bool = False) -> None:
    label = Label(
        command=hash_command(launch.command, run.name),
        options=launch.options,
        output=launch.output,
        resumes=launch.resumes,
        files=run.files | run.launcher_files,
        is_stopped=is_stopped,
        task=launch.task,
        machines=launch.machines,
        variables=launch.variables,
    )
    _write(system, f"{run.name}/{_LABEL}", msgspec.json.encode(label))


def withdraw_label(system: FileSystem, run: str) -> None:
    _write(system, f"{run}/{_LABEL}", b"")


def write_heartbeat(system: FileSystem, run: str, who: str) -> None:
    _write(system, f"{run}/{_ALIVE}{who}", repr(time.time()).encode())


def find_silence(url: str) -> float:
    """Return the seconds after which a job with this bucket counts as killed."""
    return SILENT_SECONDS + find_least_pause(url)


def is_alive(url: str, run: str, on_wait: Callable[[], None]) -> bool:
    """Return whether a process of the run renews its heartbeat."""
    system = connect(f"{url}/{run}")
    if first := _read_heartbeats(system):
        on_wait()
    latest = first
    deadline = time.monotonic() + find_silence(url)
    while latest and latest - {_UNKNOWN} <= first and time.monotonic() < deadline:
        time.sleep(max(_BEAT_SECONDS, find_least_pause(url) / 10) / 5)
        latest = _read_heartbeats(system)
    return bool(latest - first - {_UNKNOWN})


def _read_heartbeats(system: FileSystem) -> set[float]:
    names = [name for name in in_time(lambda: system.list_folder("")) if name.startswith(_ALIVE)]
    return {wall for name in names if (wall := _read_heartbeat(system, name)) > time.time() - _SKEW_SECONDS}


def _read_heartbeat(system: FileSystem, name: str) -> float:
    """Some stores show an empty file while it is written, or none."""
    with suppress(ValueError):
        return float(_read(system, name))
    return _UNKNOWN


def _read(system: FileSystem, path: str) -> bytes:
    return in_time(lambda: read_if_present(system, path))


def _write(system: FileSystem, path: str, content: bytes) -> None:
    in_time(lambda: system.write(path, [content]))


class Presence:
    """Shows in the bucket that a run lives, and at last whether the user has stopped it.

    Args:
        who: tells this process from the others of the run.
    """

    def __init__(self, launch: Launch, place: RunFolder, who: str, warn: Callable[[str], None]) -> None:
        self._launch = launch
        self._place = place
        self._who = who
        self._warn = warn
        self._has_label = False
        self._failures = 0
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stretto presence", daemon=True)
        if launch.bucket:
            self._thread.start()

    @cached_property
    def _system(self) -> FileSystem:
        return connect(self._launch.bucket)

    def close(self) -> None:
        """Any thread may call it."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(_END_SECONDS)

    def _run(self) -> None:
        self._beat()
        while not self._closed.wait(max(_BEAT_SECONDS, find_least_pause(self._launch.bucket))):
            if not self._place.read_note("exit"):  # (a successor should wait for a job that is ending)
                self._beat()
        with suppress(StrettoError):  # (the launcher and the machine process may write it at the same time)
            self._write_label()
        with suppress(StrettoError):
            _write(self._system, f"{self._place.name}/{_ALIVE}{self._who}", b"0")

    def _beat(self) -> None:
        try:
            write_heartbeat(self._system, self._place.name, self._who)
            if not self._has_label:
                self._write_label()
            self._failures = 0
        except StrettoError as e:
            self._failures += 1
            if self._failures == _SILENT_FAILURES + 1:
                self._warn(f"{e}. Until that works again, another job with this command may continue this run too")

    def _write_label(self) -> None:
        """A machine that was added may have another command, and may leave while the run goes on."""
        if self._place.path.name == "0" and (run := self._place.load()) is not None:
            is_stopped = run.is_stopped_by_user or self._place.had_ctrl_c
            write_label(self._system, run, self._launch, is_stopped=is_stopped)
        self._has_label = True
