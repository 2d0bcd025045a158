"""Keeps the last unfinished run of each ``--local`` command, for ``--resume``.

Its folder is ``~/.local/state/stretto/local/KEY``, with the launch and the saved state of each copy. These runs are
apart from those of hosts, so that a few trials push out no saved state of a long training.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from stretto.core.decoding import decode_json
from stretto.errors import UsageError
from stretto.joined.launch import Launch
from stretto.joined.launcher import continuing
from stretto.launch.hosts.run_folder import KEPT_STATES, replace_file
from stretto.launch.locks import lock_file
from stretto.launch.state_folder import state_folder

_LAUNCH: Final = "launch.json"
_LOCK: Final = "lock"
_STATES: Final = "states"


@contextmanager
def saving(launch: Launch, *, resumes: bool) -> Iterator[Launch]:
    """Yield the launch of a run that saves itself. A second run of the same command at the same time saves nothing.

    Raises:
        UsageError: there is no run to resume.
    """
    folder = _folder_of(launch)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with lock_file(folder / _LOCK) as lock:
        if lock is None and resumes:
            raise UsageError("--resume: this command is still running here; stop it first")
        if lock is None:
            yield launch
            return
        try:
            if resumes:
                launch = continuing("the last one of this command", _read_launch(folder), launch)
            else:
                shutil.rmtree(folder / _STATES, ignore_errors=True)
            (folder / _STATES).mkdir(exist_ok=True)
            replace_file(folder / _LAUNCH, msgspec.json.encode(replace(launch, command=(), resumes=())))
            _remove_old_runs(folder.parent)
            yield replace(launch, saved_in=str(folder / _STATES))
        finally:
            if not _has_states(folder):
                shutil.rmtree(folder, ignore_errors=True)


def has_unfinished(launch: Launch) -> bool:
    """Return whether several copies have saved a run of this command in this folder."""
    return _has_states(_folder_of(launch))


def forget(launch: Launch) -> None:
    """Call it when the run has finished."""
    if launch.saved_in:
        shutil.rmtree(launch.saved_in, ignore_errors=True)


def find_saved_state(launch: Launch) -> Path | None:
    """Return the latest one of any copy."""
    files = Path(launch.saved_in).glob("[0-9]*") if launch.saved_in else ()
    return max(files, key=os.path.getmtime, default=None)


def _folder_of(launch: Launch) -> Path:
    return state_folder() / "local" / hashlib.sha256(ascii((os.getcwd(), launch.command)).encode()).hexdigest()[:16]


def _has_states(folder: Path) -> bool:
    return any(folder.glob(f"{_STATES}/[0-9]*"))


def _read_launch(folder: Path) -> Launch:
    with suppress(OSError, msgspec.MsgspecError):
        if _has_states(folder):
            return decode_json((folder / _LAUNCH).read_bytes(), Launch)
    raise UsageError("--resume: --local has no unfinished run of this command in this folder; leave the option out")


def _remove_old_runs(parent: Path) -> None:
    with suppress(OSError):
        for launch in sorted(parent.glob(f"*/{_LAUNCH}"), key=os.path.getmtime, reverse=True)[KEPT_STATES + 1 :]:
            with lock_file(launch.with_name(_LOCK)) as lock:
                if lock is not None:
                    shutil.rmtree(launch.parent)
