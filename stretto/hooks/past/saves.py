"""Checks that the files which a replaying script believes to have saved hold the weights that the run has saved."""

from __future__ import annotations

import atexit
import io
import os
import zipfile
import zlib
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import torch

from ..intercept import points
from ..intercept.patch import Function
from ..script.history.verdict import LACKING_FILE, LOST_BYTES, Verdict
from ..shared.checkpoints import is_checkpoint_name
from ..shared.features import Feature
from ..shared.logging import logger
from ..shared.saved_files import sample_digest
from ..shared.unrecorded import unrecorded
from .mode import Mode
from .record import SAVES, Recorder
from .replay import Replay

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
        self._doubtful: dict[str, int] = {}
        """The times of the files that are not the run's."""
        self._written: dict[str, int] = {}
        """The times of the models that a replay has saved."""
        self._is_checking = False
        self._invented: set[int] = set()
        """The checksums of what a replay has saved into memory. ``pickle`` does that for each tensor."""

    def distrust(self, paths: Iterable[str]) -> None:
        """Count these files as wrong until they change, unless the record has their digests."""
        for path in paths:
            if path not in self._expected:
                self._doubtful[path] = _find_time(path)
                self.begin_checking()

    def begin_checking(self) -> None:
        points.LOAD.set(Feature.REPLAY, self._load)
        points.UNPICKLE.set(Feature.REPLAY, self._load)
        if self._is_checking or self._mode.has_save:  # (that has its files)
            return
        self._is_checking = True
        points.AUDIT.set(Feature.REPLAY, self._on_event)
        atexit.register(self._on_exit, os.getpid())

    def save(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        is_in_loop = self._mode.is_in_loop
        target = args[1] if args[1:] else kwargs.get("f", kwargs.get("filename"))
        is_new = self._mode.replays and not os.path.exists(_find_path(target))
        with unrecorded:
            result = proceed(*args, **kwargs)
        if isinstance(target, io.BytesIO) and self._mode.replays and not self._mode.is_exact:
            self._invented.add(zlib.crc32(target.getbuffer()))
        if path := _find_path(target):
            self._expected.pop(path, None)
            if is_in_loop and self._mode.replays:
                self._expected |= {} if self._mode.has_save else {path: self._replay.take(SAVES)}
                self._written |= {path: _find_time(path)} if is_new else {}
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
        source = args[0] if args else kwargs.get("f", kwargs.get("filename"))
        may_be_invented = self._invented and not self._mode.replays
        if may_be_invented and isinstance(source, io.BytesIO) and zlib.crc32(source.getbuffer()) in self._invented:
            self._verdict.fail(LOST_BYTES, spoils_gradients=True)
        self._before_read(source)
        return proceed(*args, **kwargs)

    def _before_read(self, name: object) -> None:
        is_of_script = self._mode.is_in_script and not self._mode.replays
        if (self._expected or self._doubtful) and is_of_script:
            self._report(self._list_wrong([_find_path(name)]))

    def _on_exit(self, pid: int) -> None:
        """A backup leaves out periodic checkpoints. Those that a replay has written in their place are deleted."""
        if os.getpid() != pid or self._mode.replays:
            return
        wrong = self._list_wrong([*self._expected, *self._doubtful])
        invented = (path for path in wrong if self._written.get(path) == _find_time(path))
        if periodic := [path for path in invented if any(map(is_checkpoint_name, Path(path).parts))]:
            logger.info(f"the run no longer has the checkpoint {_name_some(periodic)}")
            for path in periodic:
                os.remove(path)
        self._report([path for path in wrong if path not in periodic])

    @unrecorded
    def _list_wrong(self, paths: list[str]) -> list[str]:
        if not (paths := [path for path in paths if path in self._expected or path in self._doubtful]):
            return []
        self._wait_for_files()
        return [path for path in dict.fromkeys(paths) if self._is_wrong(path)]

    def _is_wrong(self, path: str) -> bool:
        doubtful_at = self._doubtful.pop(path, None)
        if path in self._expected:
            return _digest(path) not in ("", self._expected.pop(path))
        return doubtful_at == _find_time(path) != 0

    def _report(self, wrong: list[str]) -> None:
        if wrong:
            self._verdict.fail(LACKING_FILE.format(_name_some(wrong)))


def _name_some(paths: list[str]) -> str:
    return repr(os.path.relpath(paths[0])) + (f", like {len(paths) - 1:,} more," if paths[1:] else "")


def _find_time(path: str) -> int:
    with suppress(OSError):
        return os.stat(path).st_mtime_ns
    return 0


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
