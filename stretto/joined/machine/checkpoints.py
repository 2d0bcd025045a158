"""Brings the leader's checkpoints to a script that has caught up. It trains meanwhile, and waits only at its end."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

import msgspec

from stretto.core.logging import logger
from stretto.hooks.leader_messages import TrainingHistory
from stretto.hooks.shared.checkpoints import is_checkpoint_name, is_whole, list_checkpoints
from stretto.joined import output_folder
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.output import FileService
from stretto.joined.output_files import list_files
from stretto.joined.output_folder import Stream


class Checkpoints:
    """Serves only the checkpoints in the folders that this machine's own framework has named.

    Attributes:
        folders: those of this machine's script.
        sources: the labels of the other machines that train, the longest history first.
    """

    def __init__(self, label: int, memory: SharedMemory) -> None:
        self._memory = memory
        self.folders: Sequence[str] = ()
        self.sources: Sequence[int] = ()
        self._service = FileService("checkpoints", label, self._send)
        self._fetching: threading.Thread | None = None
        self._lock = threading.Lock()

    def close(self) -> None:
        self._service.close()

    def _send(self, stream: Stream) -> None:
        index, names = msgspec.json.decode(stream.readline(), type=tuple[int, frozenset[str]])
        for folder in map(Path, self.folders[index : index + 1]):
            whole = {
                os.fsencode(name) for name in list_checkpoints(folder) if name in names and is_whole(folder / name)
            }
            output_folder.send(folder, stream, stream, is_wanted=partial(_is_inside, whole))

    def catch_up(self, history: TrainingHistory) -> None:
        """Begin to make the folders like those of this history."""
        with self._lock:
            self._memory.set_fetching(True)
            self._fetching = threading.Thread(target=self._fetch_all, args=(history, self._fetching), daemon=True)
            self._fetching.start()

    def _fetch_all(self, history: TrainingHistory, earlier: threading.Thread | None) -> None:
        try:
            if earlier is not None:
                earlier.join()
            for index, folder in enumerate(map(Path, history.folders)):
                for name in (name for name in list_checkpoints(folder) if (index, name) in history.removed):
                    _remove(folder / name)
                self._fetch(index, folder, [name for at, name in history.checkpoints if at == index])
        except OSError as e:
            logger.warning(f"this machine lacks checkpoints that were saved while it was away ({e}). It trains on")
        finally:
            with self._lock:
                self._memory.set_fetching(self._fetching is not threading.current_thread())

    def _fetch(self, index: int, folder: Path, names: Sequence[str]) -> None:
        before = list_files(folder)
        attempts = count()
        asked = set(map(os.fsencode, filter(is_checkpoint_name, names)))

        def choose_source() -> int:
            if not (sources := self.sources):
                raise OSError("no other machine has them")
            return sources[next(attempts) % len(sources)]

        def may_replace(name: bytes) -> bool:
            """The script may have saved under the same name since, as with ``last.ckpt``."""
            path = folder / os.fsdecode(name)
            is_newer = path.is_file() and (name not in before or path.stat().st_mtime_ns != before[name].modified)
            return _is_inside(asked, name) and not is_newer

        if asked:
            request = msgspec.json.encode((index, names)) + b"\n"
            self._service.fetch(choose_source, folder, request=request, may_replace=may_replace)


def take_from(former: Path, folder: Path, name: str) -> None:
    """Give a folder a checkpoint of another one on this machine, if it lacks it. That appears whole or not at all."""
    if not is_checkpoint_name(name) or not is_whole(former / name) or (folder / name).exists():
        return
    unfinished = folder / f".{name}.part"
    _remove(unfinished)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if (former / name).is_dir():
            shutil.copytree(former / name, unfinished, copy_function=_link_or_copy)
        else:
            _link_or_copy(former / name, unfinished)
        unfinished.rename(folder / name)
    except OSError as e:
        _remove(unfinished)
        logger.warning(f"this machine cannot copy {former / name} to {folder} ({e}). It trains on")


def _link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        os.link(os.path.realpath(source), target)
    except OSError:
        shutil.copy2(source, target)


def _is_inside(checkpoints: set[bytes], name: bytes) -> bool:
    return name.partition(b"/")[0] in checkpoints


def _remove(path: Path) -> None:
    shutil.rmtree(path, ignore_errors=True)
    with suppress(OSError):
        path.unlink()
