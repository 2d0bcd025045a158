"""Finds the data that ``--copy`` leaves out because Git ignores them, and words the command that sends them."""

from __future__ import annotations

import fnmatch
import math
import os
import re
import shlex
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from stretto.launch.hosts import ssh
from stretto.launch.hosts.run import Host

_NO_DATA_NAMES: Final = (
    *(".*", "*~", "*.log", "*.out", "*.key", "*.pem", "*secret*", "*credential*", "*.env"),
    *("__pycache__", "*.pyc", "*.egg-info", "build", "dist", "node_modules", "htmlcov"),
    *("logs", "runs", "outputs", "wandb", "mlruns", "lightning_logs"),
)
"""Names of secrets, and of what tools and trainings write."""
_NO_DATA: Final = re.compile("|".join(map(fnmatch.translate, _NO_DATA_NAMES)))
_OF_ENVIRONMENTS: Final = ("pyvenv.cfg", "conda-meta")
_MOST_NAMES: Final = 8
_MOST_ALIKE: Final = 3
"""More files with one ending in one folder are named by a pattern."""
_MOST_ASKED: Final = 100
"""Of more such files, a host is asked only for this many. It could not look for a million in time."""
_MOST_ARGUMENTS: Final = 1000
"""The names of more files may be too long for the arguments of a program."""


def find_ignored(copied: Sequence[Path], is_input: Callable[[Path], bool]) -> dict[Path, Path]:
    """Return the outermost files and folders of the working folder that are not copied, and that may be data.

    Each has a file that shows whether a host has it. Data sets are large, so they are not listed in full.
    """
    files = {path for path in copied if not path.name.startswith(".") and (path.is_symlink() or not path.is_dir())}
    folders = {Path(), *(parent for path in files for parent in path.parents)}
    known = files | folders

    def may_be_data(path: Path) -> bool:
        is_environment = os.path.isdir(path) and any(os.path.exists(path / name) for name in _OF_ENVIRONMENTS)
        return is_input(path) and not is_environment and not _NO_DATA.match(path.name)

    searched = sorted(folder for folder in folders if all(map(may_be_data, _with_parents(folder))))
    entries = [entry for folder in searched for entry in _entries(folder) if entry not in known]
    return {entry: file for entry in entries if (file := next(_files(entry, may_be_data), None))}


def _with_parents(folder: Path) -> list[Path]:
    return [path for path in (folder, *folder.parents) if path.parts]


def _files(path: Path, is_wanted: Callable[[Path], bool]) -> Iterator[Path]:
    if not is_wanted(path):
        return
    if os.path.isfile(path):
        yield path
    else:
        for entry in _entries(path):
            yield from _files(entry, is_wanted)


def _entries(folder: Path) -> list[Path]:
    """Return nothing for a folder that cannot be read: the script could not read it here either."""
    try:
        return sorted(folder.iterdir())
    except OSError:
        return []


def describe_lacking(ignored: Mapping[Path, Path], hosts: Sequence[Host], command: str) -> str:
    """Return a message for the hosts that lack some of :func:`find_ignored`; empty if none does.

    Args:
        command: the ssh command.
    """
    training = [host for host in hosts if host.agents]
    found = ssh.for_all(lambda host: _find_lacking(ignored, host, command), training)
    lacking = [(host, paths) for host, paths in zip(training, found, strict=True) if paths]
    if not lacking:
        return ""
    names = _shell_words(sorted({path for _, paths in lacking for path in paths}))
    others = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return (
        f"--copy leaves out what Git ignores, so the script will not find {', '.join(names[:_MOST_NAMES])}{others} on "
        f"{', '.join(host.name for host, _ in lacking)}. If it needs that, send it, and start the run again:"
    ) + "".join(f"\n  {_rsync(paths, host, command)}" for host, paths in lacking)


def _find_lacking(ignored: Mapping[Path, Path], host: Host, command: str) -> list[Path]:
    script = (
        f"cd {ssh.quote(host.folder)} || exit; "
        'while IFS= read -r name; do [ -e "./$name" ] || printf "\\0%s" "$name"; done'
    )
    groups = _alike(ignored).values()
    names = b"".join(os.fsencode(ignored[path]) + b"\n" for some in groups for path in _sample(some))
    absent = set(ssh.run_script(command, host.name, script, names).split(b"\0")[1:])
    lacking = list[Path]()
    for some in groups:
        found = [path for path in _sample(some) if os.fsencode(ignored[path]) in absent]
        lacking += some if found and len(some) > _MOST_ASKED else found
    return lacking


def _sample(paths: Sequence[Path]) -> Sequence[Path]:
    """Return evenly spaced paths. The last is among them, since an interrupted transfer lacks that one."""
    return paths[:: -math.ceil(len(paths) / _MOST_ASKED)][::-1]


def _alike(paths: Iterable[Path]) -> dict[tuple[Path, str], list[Path]]:
    """Return the paths by their folders and endings."""
    alike = defaultdict[tuple[Path, str], list[Path]](list)
    for path in paths:
        alike[path.parent, path.suffix].append(path)
    return alike


def _has_pattern(paths: Sequence[Path]) -> bool:
    return len(paths) > _MOST_ALIKE and bool(paths[0].suffix)


def _shell_words(paths: Sequence[Path]) -> list[str]:
    """Return the paths as words of a shell. They begin with ``./``, so rsync takes none for an option or a host."""
    words = list[str]()
    for (folder, suffix), some in _alike(paths).items():
        if _has_pattern(some):
            words.append(f"{shlex.quote(_from_here(folder))}/*{shlex.quote(suffix)}")
        else:
            words += [shlex.quote(_from_here(path)) for path in some]
    return words


def _exclusions(paths: Sequence[Path]) -> list[str]:
    """Return options of rsync against the secrets that the patterns of :func:`_shell_words` would match."""
    patterns = [key for key, some in _alike(paths).items() if _has_pattern(some)]
    matched = (x for folder, suffix in patterns for x in _entries(folder) if x.name.endswith(suffix))
    secrets = (x for x in matched if _NO_DATA.match(x.name) and not x.name.startswith("."))
    return ["--exclude=/" + re.sub(r"[*?[]", r"[\g<0>]", str(path)) for path in secrets]


def _from_here(path: Path) -> str:
    return "/".join((".", *path.parts))


def _rsync(paths: Sequence[Path], host: Host, command: str) -> str:
    """Return a command that keeps the paths, sends what links point to, and keeps the host's links to folders."""
    login, destination = ssh.login(command, host.name, ())
    shell = ["-e", shlex.join(login)] if login != ["ssh"] else []
    rsync = shlex.join(["rsync", "-rtsRLK", *shell, *_exclusions(paths)])
    words = " ".join(_shell_words(paths))
    target = shlex.quote(f"{destination}:{host.folder.removeprefix('~/')}/")
    if len(paths) > _MOST_ARGUMENTS:  # (printf is a part of the shell)
        return f"printf '%s\\0' {words} | {rsync} --from0 --files-from=- . {target}"
    return f"{rsync} {words} {target}"
