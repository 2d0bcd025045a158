"""Knows the files that a script's own callbacks have saved, and those of the leader's that have yet to arrive."""

from __future__ import annotations

import os
import re
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from ...intercept import points
from ...intercept.patch import Function
from ...messages.leader import CallbackFile
from ...shared.checkpoints import is_checkpoint_name
from ...shared.features import Feature
from ...shared.saved_files import locate, sample_digest

_CACHES_AND_TRACKERS: Final = {"__pycache__", "wandb", "mlruns"}


class CallbackFiles:
    """The files of the script's callbacks. Appended logs do not count, since a copy would replace an open file."""

    def __init__(self, machine: int, wait_for_files: Callable[[], None] = lambda: None) -> None:
        self._wait_for_files = wait_for_files
        self._machine = machine
        self._thread: int | None = None  # The one that runs a callback.
        self._written: set[str] = set()
        self._saved: dict[str, tuple[tuple[int, int], str]] = {}
        """By path, the size and time, and the digest."""
        self._awaited: dict[str, CallbackFile] = {}
        self._protected: dict[str, str] = {}  # By path, where a copy would go.
        self._copies: dict[str, str] = {}

    # This script's files

    @property
    def is_in_callback(self) -> bool:
        return self._thread == threading.get_ident()

    @contextmanager
    def recording(self, *, counts: bool = True) -> Iterator[None]:
        """Inside, a callback runs. What it saves before the script has caught up does not count."""
        points.AUDIT.set(Feature.CALLBACK_FILES, self._on_event)
        points.COMPILED_WRITE.set(Feature.CALLBACK_FILES, self._write)
        outer = self._thread
        self._thread = threading.get_ident()
        try:
            yield
        finally:
            self._thread = outer
            if not counts:
                self._written.clear()
            while outer is None and self._written:
                self._keep(self._written.pop())

    def _write(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        for path in args[:2]:
            self._note(path)
        return proceed(*args, **kwargs)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & (os.O_TRUNC | os.O_EXCL):
            self._note(arguments[0])
        elif event == "os.rename":
            self._copy_protected(arguments[0])
            self._note(arguments[1])
        elif event in ("os.remove", "shutil.rmtree") and self.is_in_callback:
            self._copy_protected(arguments[0])
            self._before_removal(os.path.abspath(os.fsdecode(arguments[0])))

    def _note(self, path: object) -> None:
        if self.is_in_callback and isinstance(path, (str, bytes, os.PathLike)):
            self._copy_protected(path)
            self._written.add(os.path.abspath(os.fsdecode(path)))

    def _keep(self, path: str) -> None:
        self._awaited.pop(path, None)
        if digest := sample_digest(path):
            self._saved[path] = _stamp(path), digest
        for folder, _, names in os.walk(path):  # (a folder that was renamed)
            for name in names:
                self._keep(os.path.join(folder, name))

    def describe(self, roots: Sequence[str], checkpoint_folders: Sequence[str]) -> tuple[CallbackFile, ...]:
        self._saved = {path: known for path, known in self._saved.items() if known[0] == _stamp(path)}
        found = list(self._awaited.values())
        for path, ((_, modified), digest) in self._saved.items():
            if (inner := locate(path, checkpoint_folders)) and is_checkpoint_name(Path(inner[1]).parts[0]):
                continue
            root, name = locate(path, roots) or (None, _name_outside(path))
            if name and not any(part.startswith(".") or part in _CACHES_AND_TRACKERS for part in Path(name).parts):
                found.append(CallbackFile(root, name, digest, self._machine, modified))
        return tuple(found)

    # The leader's files

    def protect(self, files: Iterable[CallbackFile], roots: Sequence[str]) -> None:
        """These arrive while the callbacks still fast-forward, and may save and delete files of the same names."""
        self._protected = {}
        for number, file in enumerate(files):
            for root in () if file.root is None else filter(None, roots[file.root : file.root + 1]):
                copy = os.path.join(root, f".stretto-kept-{os.getpid()}-{number}")
                self._protected[os.path.abspath(os.path.join(root, file.name))] = copy
        while self._copies:  # (of an earlier history)
            Path(self._copies.popitem()[1]).unlink(missing_ok=True)

    def _copy_protected(self, changed: Any) -> None:
        if not self.is_in_callback:
            return
        for path in [one for one in self._protected if Path(one).is_relative_to(os.path.abspath(os.fsdecode(changed)))]:
            self._wait_for_files()
            with suppress(OSError):  # (the file is then named as lacking)
                self._copies[path] = shutil.copy2(path, self._protected.pop(path))

    def expect(self, files: Iterable[CallbackFile], roots: Sequence[str]) -> None:
        """The machine process is fetching those of the leader's files that lie in the roots."""
        self._protected = {}
        while self._copies:
            path, copy = self._copies.popitem()
            with suppress(OSError):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                os.replace(copy, path)
        for file in files:
            root = () if file.root is None else roots[file.root : file.root + 1]
            path = os.path.abspath(os.path.join(*root, file.name))
            self._saved.pop(path, None)
            self._awaited[path] = file
        self._keep_arrived()

    def _before_removal(self, removed: str) -> None:
        """After a resume, a callback deletes its former best model a second time. That must not fail."""
        for path in [path for path in self._awaited if Path(path).is_relative_to(removed)]:
            del self._awaited[path]
            with suppress(OSError):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                Path(path).touch()

    def wait(self) -> None:
        """Wait for those of the leader's files that the machine process is fetching."""
        if any(file.root is not None for file in self._awaited.values()):
            self._wait_for_files()
            self._keep_arrived()

    def _keep_arrived(self) -> None:
        for path, file in list(self._awaited.items()):
            # With {machine} in the path, this script would use another file, even if it can see that one.
            may_name_machine = file.root is None and str(file.machine) in re.findall(r"\d+", file.name)
            if sample_digest(path) == file.digest and not (may_name_machine and file.machine != self._machine):
                self._keep(path)

    def find_lacking(self, *, accepts_later: bool) -> list[str]:
        """A file may be later than the saved state from which a run resumes. The script is going to save it again."""
        self._keep_arrived()
        awaited = self._awaited.items()
        return [file.name for path, file in awaited if not (accepts_later and _stamp(path)[1] > file.modified)]


def _stamp(path: str) -> tuple[int, int]:
    with suppress(OSError):
        status = os.stat(path)
        return status.st_size, status.st_mtime_ns
    return 0, 0


def _name_outside(path: str) -> str | None:
    """Return the name by which another machine looks for a file; None for a temporary one."""
    place = locate(path, [os.getcwd()])
    if place is None and locate(path, [tempfile.gettempdir()]):
        return None
    return path if place is None else place[1]
