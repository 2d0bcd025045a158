"""Which folders may get the files of another machine."""

from __future__ import annotations

import os
import pwd
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from stretto.errors import UsageError
from stretto.joined.files.output_files import OWN
from stretto.joined.launch import Launch
from stretto.launch.state_folder import state_folder

_USER_IDS: Final = range(1000, 60000)


def folder_of(launch: Launch, machine: int) -> Path:
    return Path(os.path.expanduser(launch.output_of(machine)))


def check_place(folder: Path, remedy: str = "name another one", working: Path | None = None) -> None:
    """Refuse an output folder that has more than results, or that cannot be written. The folder is not created.

    Args:
        remedy: what the user can do if the folder cannot be written.
        working: the working folder, if that is not the current one.
    """
    real = Path(os.path.realpath(folder))
    for title, path in _protected(working or Path.cwd()):
        if Path(os.path.realpath(path)).is_relative_to(real):
            raise UsageError(f"the output folder {folder} contains {title}; name a folder that has only the results")
    if real.is_relative_to(os.path.realpath(state_folder())):
        raise UsageError(f"the output folder {folder} is part of Stretto's state; name another one")
    existing = next(path for path in (folder, *folder.absolute().parents) if os.path.lexists(path))
    try:
        tempfile.TemporaryFile(dir=existing, prefix=OWN).close()
    except OSError as e:
        raise UsageError(f"the output folder {folder} cannot be written ({existing}: {e.strerror}); {remedy}") from e


def _protected(working: Path) -> Iterator[tuple[str, Path]]:
    yield "the working folder", working
    homes = [user.pw_dir for user in pwd.getpwall() if user.pw_uid in (0, os.getuid()) or user.pw_uid in _USER_IDS]
    for home in filter(os.path.isdir, (os.path.expanduser("~"), *homes)):
        yield f"the home folder {home}", Path(home)
        yield "the keys of ssh", Path(home, ".ssh")
    yield "Stretto's state", state_folder()
    yield "Stretto's Python", Path(sys.prefix)
