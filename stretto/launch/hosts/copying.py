"""Copies the working folder to hosts with rsync, for ``--copy``. It sends no ignored file, and destroys no file."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import shutil
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from stretto.errors import UsageError
from stretto.launch.hosts import ssh
from stretto.launch.hosts.folders import settle_folder
from stretto.launch.hosts.ignored_data import describe_lacking, find_ignored
from stretto.launch.hosts.run import Host
from stretto.launch.hosts.ssh import HostError

_REPLACED: Final = ".stretto-replaced"
"""The folder on a host that keeps the files which a copy has replaced. They may be the results of a run."""
_HERE: Final = Path()
_SMALL_BYTES: Final = 1 << 20
"""Such files are compared by content: an edit may keep the size, and the second. Data sets would take too long."""


class Copier:
    """Copies the working folder. Several threads may call :meth:`copy_to`, each for another host.

    Args:
        command: the ssh command.
        checkpoint: the place of the checkpoints, which is not copied.
        wanted: says which of the other paths are copied.

    Raises:
        UsageError: this machine has no rsync, the working folder is no project, or its files cannot be listed.
    """

    def __init__(self, command: str, checkpoint: str | None, wanted: Callable[[Path], bool] = lambda _: True) -> None:
        _check_this_machine()
        saved = Path(os.path.relpath(checkpoint)) if checkpoint and "://" not in checkpoint else _HERE
        self._command = command
        self._saved = saved
        self._wanted = wanted
        self._paths = [path for path in _list_project(saved) if _REPLACED not in path.parts and wanted(path)]
        self._locks = dict[bytes, threading.Lock]()

    def copy_to(self, host: Host) -> None:
        """Copy the files. Replaced files are kept, and so are links to folders and the permissions of what exists.

        Raises:
            HostError: the copy fails.
        """
        folder, inode, links = self._look_at(host)
        with self._locks.setdefault(inode, threading.Lock()):  # (hosts that share the folder take turns)
            for (root, is_small), paths in _group(self._paths, links).items():
                self._send(host, root, paths, f"{folder / root}/", by_content=is_small)

    def mention_ignored(self, hosts: Sequence[Host], warn: Callable[[str], None]) -> None:
        """Say which hosts lack ignored files that may be data, and how to send them."""
        ignored = find_ignored(self._paths, lambda path: path != self._saved and self._wanted(path))
        if ignored and (text := describe_lacking(ignored, hosts, self._command)):
            warn(text)

    def _look_at(self, host: Host) -> tuple[Path, bytes, set[Path]]:
        """Create the folder on a host. Return its path, its inode, and which of our subfolders are links there."""
        folders = {parent for path in self._paths for parent in path.parents} | set(filter(_is_folder, self._paths))
        script = (
            f"mkdir -p {ssh.quote(host.folder)} && cd {ssh.quote(host.folder)} || exit; "
            'printf "\\0%s\\0%s" "$PWD" "$(ls -di .)"; '
            'while IFS= read -r name; do if [ -L "./$name" ]; then printf "\\0%s" "$name"; fi; done'
        )
        names = b"".join(os.fsencode(folder) + b"\n" for folder in folders)
        _, folder, inode, *links = ssh.run_script(self._command, host.name, script, names).split(b"\0")
        return Path(os.fsdecode(folder)), inode, {Path(os.fsdecode(link)) for link in links}

    def _send(self, host: Host, root: Path, paths: Sequence[Path], target: str, *, by_content: bool) -> None:
        backup = f"{_REPLACED}/{time.strftime('%Y%m%d-%H%M%S')}-{secrets.token_hex(3)}"  # (no other copy writes there)
        options = ["-lt", "--executability", "--protect-args", "--backup", f"--backup-dir={backup}"]
        words, destination = ssh.login(self._command, host.name)
        options += ["--files-from=-", "--from0", "-e", shlex.join(words), *["--checksum"] * by_content]
        ended = _run(["rsync", *options, f"./{root}/", f"{destination}:{target}"], _HERE, paths)
        if ended.returncode:
            is_missing = re.search(rb"rsync: (command )?not found", ended.stderr)
            remedy = "install rsync there" if is_missing else f"check that {target} is a writable directory there"
            raise HostError(host.name, f"rsync failed ({_reason(ended)})", remedy)


def check_can_copy(hosts: Sequence[Host], command: str) -> None:
    """Raise a :class:`UsageError` if a machine lacks rsync, or a host has no place for the copy."""

    def check(host: Host) -> None:
        if b"\0" in ssh.run_script(command, host.name, "command -v rsync || printf '\\0'"):
            raise HostError(host.name, "--copy needs rsync", "install rsync there")
        settle_folder(host, command, copies=True)

    _check_this_machine()
    ssh.for_all(check, hosts)


def _check_this_machine() -> None:
    if shutil.which("rsync") is None:
        raise UsageError("--copy needs rsync on this machine and on the hosts; install it")
    if Path.home().resolve().is_relative_to(Path.cwd()):
        raise UsageError(f"--copy would copy all of {Path.cwd()}, with your keys; run it in the project directory")


def _group(paths: Iterable[Path], links: set[Path]) -> dict[tuple[Path, bool], list[Path]]:
    """Group paths by the innermost link above them, and by whether they are small.

    rsync follows a link to another disk only if that is its target.
    """
    groups = defaultdict[tuple[Path, bool], list[Path]](list)
    for path in paths:
        if path not in links:
            root = next((parent for parent in path.parents if parent in links), _HERE)
            is_small = not os.path.isfile(path) or os.path.getsize(path) <= _SMALL_BYTES
            groups[root, is_small].append(path.relative_to(root))
    return groups


def _list_project(saved: Path) -> list[Path]:
    """Return what is to be copied. ``saved``: the folder of the checkpoints."""
    has_git = shutil.which("git") is not None
    paths = _list_with_git(_HERE) if has_git else []
    if not paths and not (has_git and _is_repository(_HERE)):
        paths = _without_ignored(_list_with_rsync()) if has_git else _list_with_rsync()
        for nested in filter(_is_repository, [*paths]) if has_git else ():
            wanted = {folder for path in _list_with_git(nested) for folder in (path, *path.parents)}
            paths = [path for path in paths if path in wanted or not path.is_relative_to(nested)]
    links = set(filter(Path.is_symlink, {parent for path in paths for parent in path.parents}))
    paths = [path for path in paths if os.path.lexists(path) and links.isdisjoint(path.parents)]
    return [path for path in paths if saved == _HERE or not path.is_relative_to(saved)]


def _without_ignored(paths: list[Path]) -> list[Path]:
    """Leave out what Git would ignore if the working folder were a repository."""
    with tempfile.TemporaryDirectory() as folder:
        _run(["git", "init", "--bare", "--template=", folder], _HERE)
        Path(folder, "info").mkdir()
        Path(folder, "info", "exclude").write_bytes(b"\n".join(_outer_patterns()))
        options = [f"--git-dir={folder}", "--work-tree=.", "check-ignore", "--no-index", "--stdin"]
        ignored = set(_ask_git(_HERE, *options, paths=paths))
    return [path for path in paths if path not in ignored]


def _outer_patterns() -> Iterator[bytes]:
    """If a repository ignores the working folder, yield its other patterns for names, such as ``.env``."""
    here = Path.cwd()
    top = next((parent for parent in here.parents if _is_repository(parent)), here)
    names = [os.fsencode(name) for name in here.relative_to(top).parts]
    for file in (parent / ".gitignore" for parent in reversed(here.parents) if parent.is_relative_to(top)):
        for line in file.read_bytes().splitlines() if file.is_file() else ():
            pattern = line.strip().removeprefix(b"**/").removesuffix(b"/")
            if b"/" not in pattern and not any(fnmatchcase(name, pattern) for name in names):
                yield line


def _list_with_git(folder: Path, outer: Sequence[Path] = ()) -> list[Path]:
    """Return the files that Git does not ignore, with those of nested repositories; none outside of a repository.

    Args:
        outer: the repositories around this one. What they ignore is left out too, unless this one tracks it.
    """
    untracked = _ask_git(folder, "ls-files", "--others", "--exclude-standard")
    for repository in outer:
        names = [path.relative_to(repository) for path in untracked]
        ignored = set(_ask_git(repository, "check-ignore", "--no-index", "--stdin", paths=names))
        untracked = [path for path in untracked if path not in ignored]
    paths = [*_ask_git(folder, "ls-files", "--cached"), *untracked]
    inner = {above for path in paths for above in (path, *path.parents)} - {folder, *folder.parents}
    nested = set(filter(_is_repository, inner))
    found = [path for path in paths if nested.isdisjoint((path, *path.parents))]
    for repository in sorted(path for path in nested if nested.isdisjoint(path.parents)):
        found += _list_with_git(repository, [*outer, folder])
    return found


def _ask_git(folder: Path, *arguments: str, paths: Sequence[Path] = ()) -> list[Path]:
    ended = _run(["git", *arguments, "-z"], folder, paths)
    is_outside = b"not a git repository" in ended.stderr and not _is_repository(folder)
    if ended.returncode > 1 and not is_outside:
        raise UsageError(
            f"--copy cannot tell which files in {folder.resolve()} are ignored ({_reason(ended)}); make sure that "
            "git status works there"
        )
    return [folder / os.fsdecode(name) for name in ended.stdout.split(b"\0")[:-1]]


def _list_with_rsync() -> list[Path]:
    """Return the files and folders that no ``.gitignore`` names. rsync knows only its simple patterns."""
    with tempfile.TemporaryDirectory() as empty:
        options = ["-rl8", "--dry-run", "--out-format=/%n", "--exclude=.git", "--filter=:- .gitignore"]
        ended = _run(["rsync", *options, "./", empty], _HERE)
    if ended.returncode:
        raise UsageError(f"--copy cannot read all of {Path.cwd()} ({_reason(ended)}); name that in .gitignore")
    lines = (line[1:] for line in ended.stdout.split(b"\n") if line.startswith(b"/"))
    names = (re.sub(rb"\\#([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), line) for line in lines)
    return [path for name in names if (path := Path(os.fsdecode(name))) != _HERE]


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_repository(path: Path) -> bool:
    return _is_folder(path) and (path / ".git").exists()


def _run(command: Sequence[str], folder: Path, paths: Sequence[Path] = ()) -> subprocess.CompletedProcess[bytes]:
    """Run a program in a folder, with these paths as its input."""
    names = b"".join(b"./" + os.fsencode(path) + b"\0" for path in paths)
    environment = os.environ | {"LANGUAGE": "en"}  # (messages are searched)
    return subprocess.run(command, cwd=folder, env=environment, input=names, capture_output=True, check=False)


def _reason(ended: subprocess.CompletedProcess[bytes]) -> str:
    return next(iter(ended.stderr.decode(errors="replace").splitlines()), f"exit code {ended.returncode}")
