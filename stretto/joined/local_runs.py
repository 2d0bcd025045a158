"""Keeps the unfinished runs of ``--local``, each in ``~/.local/state/stretto/local/RUN``.

key             stands for the command and its working folder. Version 0.4.0 has named the folder by it instead
launch.json     the launch of its latest job, without the command
files.json      the checksums of the script
stopped         exists if the user has stopped the run
lock            held by the launcher
states/         the saved state of each copy
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from stretto.core.decoding import decode_json
from stretto.errors import DataError, UsageError
from stretto.joined.backup.reporting import AT_HOME
from stretto.joined.launch import FLAWED, Launch
from stretto.joined.launcher import check_own_variables, continuing, describe_stop, is_same_training, say
from stretto.joined.same_command import Choice, Former, OtherTraining, Save, wait_for_first_steps
from stretto.joined.saved.header import read_header
from stretto.launch.hosts.launcher import new_name
from stretto.launch.hosts.run import Job
from stretto.launch.hosts.run_folder import KEPT_STATES, is_expired, replace_file
from stretto.launch.hosts.script_files import checksums_of_command
from stretto.launch.locks import lock_file
from stretto.launch.state_folder import state_folder

CHANGED: Final = "changed"
"""The file beside the saved states that lists what has made the script another training."""
_LAUNCH: Final = "launch.json"
_FILES: Final = "files.json"


class _LocalRun:
    """The folder of one run."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.path = state_folder() / "local" / name
        self.states = self.path / "states"
        self.stopped = self.path / "stopped"

    @property
    def saved_state(self) -> Path | None:
        """The latest one of any copy."""
        return max(self.states.glob("[0-9]*"), key=_find_time, default=None)

    @property
    def is_running(self) -> bool:
        with suppress(OSError), lock_file(self.path / "lock") as lock:
            return lock is None
        return False

    def is_starting(self) -> bool:
        """Whether a job has taken the run, and has yet to save it."""
        saved = self.saved_state
        return saved is not None and _find_time(saved) < self.started and self.is_running

    @property
    def started(self) -> float:
        return _find_time(self.path / _LAUNCH)

    def load(self, launch: Launch) -> Former | None:
        """Return None unless it is a run of this command in this working folder, and has a saved state."""
        with suppress(OSError, msgspec.MsgspecError):
            key = (self.path / "key").read_text(encoding="utf-8") if (self.path / "key").exists() else self.name
            if key == _key_of(launch) and self.saved_state is not None:
                before = replace(decode_json((self.path / _LAUNCH).read_bytes(), Launch), command=launch.command)
                files = self._read_files(launch)
                return Former(name=self.name, launch=before, files=files, is_stopped=self.stopped.exists())
        return None

    def _read_files(self, launch: Launch) -> dict[str, str]:
        """Without checksums, the time of a file shows an edit."""
        with suppress(FileNotFoundError):
            return decode_json((self.path / _FILES).read_bytes(), dict[str, str])
        return {name: "" for name in checksums_of_command(launch.command) if _find_time(Path(name)) > self.started}

    def find_save(self) -> Save | None:
        """A damaged one counts, so that the machines say what is wrong with it."""
        if (saved := self.saved_state) is None:
            return None
        with suppress(OSError):
            return Save(read_header(saved).total_steps, self.name, AT_HOME)
        return Save(0, self.name, AT_HOME)

    def take(self, launch: Launch, locks: ExitStack) -> Launch:
        """Return the launch with which this job saves here."""
        self.path.mkdir(mode=0o700, exist_ok=True)
        self.states.mkdir(exist_ok=True)
        locks.enter_context(lock_file(self.path / "lock", waits=True))
        replace_file(self.path / "key", _key_of(launch).encode())
        replace_file(self.path / _FILES, msgspec.json.encode(checksums_of_command(launch.command)))
        replace_file(self.path / _LAUNCH, msgspec.json.encode(replace(launch, command=(), resumes=())))
        for path in (self.stopped, self.states / CHANGED, self.states / FLAWED):
            path.unlink(missing_ok=True)
        return replace(launch, saved_in=str(self.states))

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)


def run_saved(launch: Launch, train: Callable[[Launch], int], resumed: str | None) -> int:
    """Return ``train()`` for the run that this command begins or continues.

    Args:
        resumed: with ``--resume``, a part of the name of that run.

    Raises:
        UsageError: there is no run to resume.
        OtherTraining: the script is not the training of the run that it was to continue.
    """
    (parent := state_folder() / "local").mkdir(mode=0o700, parents=True, exist_ok=True)
    with ExitStack() as locks:
        with lock_file(parent / "lock", waits=True):  # (jobs choose one after the other)
            former, launch = _choose(launch) if resumed is None else (_find_resumed(launch, resumed), launch)
            run = _LocalRun(former.name if former else new_name(Job(script="", command=launch.command)))
            launch = run.take(continuing(run.name, former.launch, launch) if former else launch, locks)
            _remove_old_runs()
        say(f"the run {'continues' if former else 'begins'} on this machine, in {launch.machines} copies")
        try:
            return _end(run, launch, train(launch))
        finally:
            if run.saved_state is None:
                run.remove()


def _end(run: _LocalRun, launch: Launch, code: int) -> int:
    if not code:
        code = DataError.exit_code if (run.states / FLAWED).exists() else 0
        run.remove()
    elif code - 128 in (signal.SIGINT, signal.SIGTERM):
        if is_stopped := code - 128 == signal.SIGINT:
            run.stopped.touch()
        say(describe_stop(run.saved_state, needs_resume=is_stopped))
    elif (note := run.states / CHANGED).exists() and (changed := decode_json(note.read_bytes(), tuple[str, ...])):
        raise OtherTraining(launch, changed, code)
    return code


def _choose(launch: Launch) -> tuple[Former | None, Launch]:
    choice = Choice(launch, {})
    for run, former in _list_formers(launch):
        if former.launch.task != launch.task:
            continue
        wait_for_first_steps(former, run.is_starting)
        if run.is_running:
            choice.add_running(former)
        elif is_same_training(former.launch, launch):
            choice.add(former, run.find_save())
        else:
            choice.remarks.append(f"{run.name} had other options, and keeps its save. A new run begins")
    if (found := choice.choose()) is None and choice.remarks:
        say(choice.remarks[0])
    return found, choice.launch


def _find_resumed(launch: Launch, part: str) -> Former:
    found = [(run, former) for run, former in _list_formers(launch) if part in run.name]
    if not found:
        named = part and f" named {part!r}"
        raise UsageError(
            f"--resume: --local has no unfinished run{named} of this command in this folder; leave the option out"
        )
    check_own_variables({former.name: former.launch for _, former in found})
    if found[0][0].is_running:
        raise UsageError("--resume: this command is still running here; stop it first")
    return found[0][1]


def has_unfinished(launch: Launch) -> bool:
    """Return whether several copies have saved a run of this command in this folder."""
    return any(_list_formers(launch))


def stop(part: str) -> bool:
    """Let the same command no longer continue the run that has this in its name. Return False if there is none.

    Raises:
        UsageError: it is running.
    """
    if (run := next((run for run in _list_runs() if part in run.name), None)) is None:
        return False
    if run.is_running:
        raise UsageError(f"{run.name} is a run of --local; press Ctrl-C in its terminal")
    run.stopped.touch()
    say(f"{run.name} was stopped. Its command now begins a new run, unless you add --resume")
    return True


def _list_runs() -> list[_LocalRun]:
    """Return the one that was started last first."""
    runs = (_LocalRun(path.parent.name) for path in (state_folder() / "local").glob(f"*/{_LAUNCH}"))
    return sorted(runs, key=lambda run: run.started, reverse=True)


def _list_formers(launch: Launch) -> Iterator[tuple[_LocalRun, Former]]:
    return ((run, former) for run in _list_runs() if (former := run.load(launch)) is not None)


def _key_of(launch: Launch) -> str:
    return hashlib.sha256(ascii((os.getcwd(), launch.command)).encode()).hexdigest()[:16]


def _find_time(path: Path) -> float:
    with suppress(OSError):
        return path.stat().st_mtime
    return 0.0


def _remove_old_runs() -> None:
    for run in _list_runs()[KEPT_STATES + 1 :]:
        if ((saved := run.saved_state) is None or is_expired(saved)) and not run.is_running:
            run.remove()
