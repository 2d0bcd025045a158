"""Checks that the files which a replaying script believes to have saved hold the weights that the run has saved."""

from __future__ import annotations

import atexit
import os
import zipfile
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import torch

from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from ..shared.saved_files import sample_digest
from ..shared.unrecorded import unrecorded
from .mode import Mode
from .record import SAVES, Recorder
from .replay import Replay
from .verdict import LACKING_FILE, Verdict

_NUMBER_BYTES: Final = 8


class SavedModels:
    """The digests that a replay's saves should have. ``wait_for_files`` waits for those that are being fetched."""

    def __init__(
        self, mode: Mode, recorder: Recorder, replay: Replay, verdict: Verdict, wait_for_files: Callable[[], None]
    ) -> None:
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._verdict = verdict
        self._wait_for_files = wait_for_files
        self._expected: dict[str, str | None] = {}

    def checks(self, path: str) -> bool:
        return path in self._expected

    def begin_checking(self) -> None:
        points.AUDIT.set(Feature.REPLAY, self._on_event)
        points.LOAD.set(Feature.REPLAY, self._load)
        atexit.register(lambda: self._check(list(self._expected)))
        os.register_at_fork(after_in_child=self._expected.clear)

    def save(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        is_in_loop = self._mode.is_in_loop
        with unrecorded:
            result = proceed(*args, **kwargs)
        if path := _find_path(args[1] if args[1:] else kwargs.get("f", kwargs.get("filename"))):
            self._expected.pop(path, None)
            if is_in_loop and self._mode.replays:
                self._expected[path] = self._replay.take(SAVES)
            elif is_in_loop:
                self._recorder.add(SAVES, _digest(path))
        return result

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Follow a script that saves under a temporary name, or copies its last checkpoint to its best one."""
        if event == "open" and arguments[2] & os.O_ACCMODE == os.O_RDONLY:
            self._before_read(arguments[0])
        if event not in ("os.rename", "shutil.copyfile", "os.remove") or not self._mode.is_in_loop:
            return
        source, target = map(_find_path, arguments[:2])
        self._expected.pop(target, None)
        if target and source in self._expected:
            self._expected[target] = self._expected[source]
        if event != "shutil.copyfile":
            self._expected.pop(source, None)

    def _load(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """safetensors raises no audit event."""
        self._before_read(args[0] if args else kwargs.get("filename"))
        return proceed(*args, **kwargs)

    def _before_read(self, name: object) -> None:
        if self._expected and self._mode.is_in_loop and (path := _find_path(name)) in self._expected:
            self._check([path])

    @unrecorded
    def _check(self, paths: list[str]) -> None:
        if self._mode.replays or not paths:
            return
        self._wait_for_files()
        if wrong := [path for path in paths if _digest(path) not in ("", self._expected.pop(path))]:
            more = f", like {len(wrong) - 1:,} more," if wrong[1:] else ""
            self._verdict.fail(LACKING_FILE.format(f"{os.path.relpath(wrong[0])!r}{more}"))


def _find_path(target: Any) -> str:
    name = target if isinstance(target, (str, os.PathLike)) else getattr(target, "name", None)
    return os.path.realpath(name) if isinstance(name, (str, os.PathLike)) else ""


def _digest(path: str) -> str:
    """Of PyTorch's format, only the tensors count. A loss or the state of a generator differs by machine."""
    if not os.path.isfile(path):
        return ""
    with suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        of_generator = len(torch.get_rng_state())
        tensors = [one for one in archive.infolist() if "/data/" in one.filename]
        sums = [one.CRC for one in tensors if _NUMBER_BYTES < one.file_size != of_generator]
        return f"{zlib.crc32(repr(sums).encode()):08x}"
    return sample_digest(path)
