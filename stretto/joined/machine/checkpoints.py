"""Brings the leader's checkpoints, and the files of its callbacks, to a script that has caught up and trains on."""

from __future__ import annotations

import os
import shutil
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path

import msgspec

from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.hooks.files.undo_log import copy_file
from stretto.hooks.messages.leader import OwnHistory, TrainingHistory
from stretto.hooks.shared.checkpoints import is_checkpoint_name, is_whole, list_checkpoints
from stretto.hooks.shared.saved_files import locate, sample_digest
from stretto.joined.files import output_folder
from stretto.joined.files.output_files import list_files
from stretto.joined.files.output_folder import Stream
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.output import FileService


class _Request(msgspec.Struct):
    """Either checkpoints in the folder with this index, or files in that root, each with its digest."""

    index: int
    checkpoints: frozenset[str] = frozenset()
    files: dict[str, str] = {}


class Checkpoints:
    """Uses only the folders that this machine's own framework has named. Whoever asks for a file must know its digest.

    Attributes:
        folders, roots: those of this machine's script.
        sources: the labels of the other machines that train, the longest history first.
    """

    def __init__(self, label: int, memory: SharedMemory) -> None:
        self._memory = memory
        self.folders: Sequence[str] = ()
        self.roots: Sequence[str] = ()
        self.sources: Sequence[int] = ()
        self._service = FileService("checkpoints", label, self._send)
        self._fetching: threading.Thread | None = None
        self._lock = threading.Lock()

    def close(self) -> None:
        self._service.close()

    def _send(self, stream: Stream) -> None:
        request = decode_json(stream.readline(), _Request)
        if request.files:
            self._send_files(stream, request.index, request.files)
        else:
            self._send_checkpoints(stream, request.index, request.checkpoints)

    def _send_files(self, stream: Stream, index: int, files: Mapping[str, str]) -> None:
        for root in map(Path, filter(None, self.roots[index : index + 1])):
            names = {os.fsencode(name) for name, digest in files.items() if _has_file(root, name, digest)}
            output_folder.send(root, stream, stream, is_wanted=names.__contains__)

    def _send_checkpoints(self, stream: Stream, index: int, names: frozenset[str]) -> None:
        for folder in map(Path, self.folders[index : index + 1]):
            whole = {
                os.fsencode(name) for name in list_checkpoints(folder) if name in names and is_whole(folder / name)
            }
            output_folder.send(folder, stream, stream, is_wanted=partial(_is_inside, whole))

    def catch_up(self, history: TrainingHistory, former_roots: Sequence[str] = ()) -> None:
        """Begin to make the folders like those of this history. ``former_roots``: those of the script's last start."""
        with self._lock:
            self._memory.set_fetching(True)
            fetch = partial(self._fetch_all, history, former_roots, self._fetching)
            self._fetching = threading.Thread(target=fetch, daemon=True)
            self._fetching.start()

    def _fetch_all(
        self, history: TrainingHistory, former_roots: Sequence[str], earlier: threading.Thread | None
    ) -> None:
        try:
            if earlier is not None:
                earlier.join()
            if history.own is not None:
                self._fetch_files(history.own, former_roots)
            for index, folder in enumerate(map(Path, history.folders)):
                for name in (name for name in list_checkpoints(folder) if (index, name) in history.removed):
                    _remove(folder / name)
                self._fetch(index, folder, [name for at, name in history.checkpoints if at == index])
        except OSError as e:
            logger.warning(f"this machine lacks checkpoints that were saved while it was away ({e}). It trains on")
        finally:
            with self._lock:
                self._memory.set_fetching(self._fetching is not threading.current_thread())

    def _fetch_files(self, own: OwnHistory, former_roots: Sequence[str]) -> None:
        """The script checks the result, and names what it lacks."""
        for index, root in enumerate(own.roots):
            files = {file.name: file.digest for file in own.files if file.root == index}
            if not (root and files):
                continue
            for former in filter(None, former_roots[index : index + 1]):
                _copy_files(Path(former), Path(root), files)
            self._ask_for_files(index, Path(root), files)

    def _ask_for_files(self, index: int, root: Path, files: Mapping[str, str]) -> None:
        """Any machine may have been away, and have other versions."""
        is_untouched = _watch(root)
        for source in self.sources:
            lacking = {name: digest for name, digest in files.items() if not _has_file(root, name, digest)}
            if not lacking:
                return
            with suppress(OSError):
                self._service.fetch(
                    partial(int, source),
                    root,
                    request=msgspec.json.encode(_Request(index, files=lacking)) + b"\n",
                    may_replace=lambda name: os.fsdecode(name) in files and is_untouched(name),
                )

    def _fetch(self, index: int, folder: Path, names: Sequence[str]) -> None:
        is_untouched = _watch(folder)
        attempts = count()
        asked = set(map(os.fsencode, filter(is_checkpoint_name, names)))

        def choose_source() -> int:
            if not (sources := self.sources):
                raise OSError("no other machine has them")
            return sources[next(attempts) % len(sources)]

        def may_replace(name: bytes) -> bool:
            return _is_inside(asked, name) and is_untouched(name)

        if asked:
            request = msgspec.json.encode(_Request(index, frozenset(names))) + b"\n"
            self._service.fetch(choose_source, folder, request=request, may_replace=may_replace)


def _watch(folder: Path) -> Callable[[bytes], bool]:
    """Return a test that fails for the files that the script saves from now on, as it does with ``last.ckpt``."""
    before = list_files(folder)

    def is_untouched(name: bytes) -> bool:
        path = folder / os.fsdecode(name)
        return not path.is_file() or (name in before and path.stat().st_mtime_ns == before[name].modified)

    return is_untouched


def _has_file(root: Path, name: str, digest: str) -> bool:
    return locate(root / name, [str(root)]) == (0, name) and sample_digest(root / name) == digest


def _copy_files(former: Path, root: Path, files: Mapping[str, str]) -> None:
    for name, digest in files.items():
        if not (root / name).exists() and _has_file(former, name, digest):
            with suppress(OSError):
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                copy_file(former / name, root / name)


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
        copy_file(Path(os.path.realpath(source)), Path(target))


def _is_inside(checkpoints: set[bytes], name: bytes) -> bool:
    return name.partition(b"/")[0] in checkpoints


def _remove(path: Path) -> None:
    shutil.rmtree(path, ignore_errors=True)
    with suppress(OSError):
        path.unlink()
