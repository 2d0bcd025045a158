"""What a command that may train alone keeps for its next start. See :mod:`stretto.hooks.resuming`."""

from __future__ import annotations

import math
import mmap
import os
import shutil
import socket
import time
import zlib
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import torch

from stretto.checkpoint.state_tree import as_bytes
from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.hooks.files.config import ResumeConfig
from stretto.hooks.files.journal import Journal, Written
from stretto.hooks.files.processes import TRAIN_AGAIN
from stretto.hooks.files.rewind import RunFiles
from stretto.hooks.files.watch import FileWatch
from stretto.hooks.messages.rounds import ATTACHMENT, StateTensor
from stretto.hooks.shared import attachments
from stretto.hooks.shared.attachments import Attachments
from stretto.joined.files.output_files import JOURNAL, walk
from stretto.joined.launch import Launch
from stretto.joined.machine.earlier_files import find_home, find_root
from stretto.joined.saved.run import OptimizerState
from stretto.launch.locks import lock_file
from stretto.launch.state_folder import state_folder

_SAVED: Final = "saved"
_HOST: Final = "host"
_REPLAY_SECONDS: Final = 6 * 3600.0
_FOUND: Final = Written(is_new=False)
_OF_COMMAND: Final = (attachments.FIRST_START, attachments.FINISHED, attachments.PROCESS)
"""The attachments that outlast a training."""


class Continuation:
    """Owns the folder of the attachments, and the journal of the command's files."""

    def __init__(self, launch: Launch, folder: Path) -> None:
        self._launch = launch
        self._folder = folder
        self._marks = folder / "marks"
        self._attachments = Attachments(folder / "attachments")
        self._journal: Journal | None = None
        self._lock = ExitStack()
        self._must_rewind = False
        _make_empty(self._attachments.folder)

    # The attachments

    def pack(self, state: OptimizerState) -> OptimizerState:
        """Return the optimizer state with them as further entries. Call it while the script waits."""
        packed = OptimizerState(state.global_step, list(state.entries), list(state.tensors))
        for name in self._attachments.list_names():
            with (self._attachments.folder / name).open("rb") as file:
                x = torch.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), dtype=torch.uint8)
            packed.entries.append(StateTensor(ATTACHMENT + name, "torch.uint8", len(x), 0, is_averaged=False))
            packed.tensors.append(x)
        return packed

    def unpack(self, state: OptimizerState | None) -> None:
        """Take those of the save from which the command is going to start."""
        _make_empty(self._attachments.folder)
        for entry, x in zip(state.entries, state.tensors, strict=True) if state else ():
            if entry.name.startswith(ATTACHMENT):
                name = os.path.basename(entry.name.removeprefix(ATTACHMENT))
                (self._attachments.folder / name).write_bytes(as_bytes(x))

    @property
    def used_files(self) -> dict[str, str]:
        """The checksums of the modules and small files that the command has used."""
        used: dict[str, str] = (self._attachments.read(attachments.FILES) or {}).get("used", {})
        return used

    @property
    def written_files(self) -> list[str]:
        """The names of the files that the command had written at its last save."""
        files = (self._attachments.read(attachments.FILES) or {}).get("files", {})
        return [name for name, one in files.items() if not one["is_folder"]]

    @property
    def has_save(self) -> bool:
        return bool(self._attachments.list_names(attachments.STATE))

    @property
    def has_earlier_trainings(self) -> bool:
        return bool(self._attachments.read(attachments.FINISHED))

    def forget_training(self, finished: str = "") -> None:
        """Drop the saved training. Its process has ``finished``, or else it is going to be trained again."""
        for name in self._attachments.list_names():
            if not name.startswith(_OF_COMMAND):
                self._attachments.remove(name)
        if finished:
            earlier = self._attachments.read(attachments.FINISHED) or []
            self._attachments.write(attachments.FINISHED, [*earlier, finished])
        self._must_rewind = not finished

    # The starts of the command

    def prepare(self, machine: int, seed: int, *, is_alone: bool) -> ResumeConfig:
        """Return the settings of the next start. If that continues a save, the run's files are hidden first.

        Raises:
            DataError: they cannot be.
        """
        root = find_root(self._launch, machine)
        _make_empty(self._marks)
        config = ResumeConfig(
            journal=str(find_home(self._launch, root) / f"{JOURNAL}{seed}-{machine}"),
            attachments=str(self._attachments.folder),
            marks=str(self._marks),
            output=str(root) if self._launch.output else "",
            project=os.getcwd(),
            private=os.path.realpath(state_folder()),
            stdout=os.fstat(1).st_ino,
            seed=seed,
            started=time.time(),
            keeps_originals=self._launch.gpus is None or self._launch.machines == 1,
            is_only_machine=self._launch.machines == 1,
        )
        if not is_alone:
            self.forget_training()
            self._must_rewind = False
        try:
            self._open_journal(config)
            self._rewind(config, machine)
        except OSError as e:
            raise DataError(
                f"the files of this run cannot be prepared for its script ({e}). Correct that, and repeat the command. "
                f"Any file that is missing is in {config.journal}"
            ) from e
        return config

    def _open_journal(self, config: ResumeConfig) -> None:
        """A killed job may have left files hidden. A former run of this command needs its journal no longer.

        But if that was interrupted before its first save, this start repeats its start, and must not find its files.
        """
        self._lock.close()
        owner = f"owner-{zlib.crc32(ascii((self._launch.command, self._launch.task, config.output)).encode())}"
        own = Path(config.journal)
        for folder in own.parent.glob(f"{JOURNAL}*"):
            if folder.name.startswith(f"{JOURNAL}{config.seed}-"):
                continue
            with suppress(OSError), lock_file(folder / "lock") as lock:
                if lock is None:
                    continue
                files = _files_of(Journal(replace(config, journal=str(folder))))
                if not (folder / owner).exists():
                    if not _may_replay_elsewhere(folder):
                        files.put_back()
                elif config.is_only_machine and not (own.exists() or self.has_save or (folder / _SAVED).exists()):
                    folder.rename(own)
                    self._must_rewind = True
                else:
                    files.close()
        own.mkdir(mode=0o700, exist_ok=True)
        (own / owner).touch()
        (own / _HOST).write_text(socket.gethostname(), encoding="utf-8")
        self._lock.enter_context(lock_file(own / "lock"))
        self._journal = Journal(config)
        if self.has_save:
            self.note_save()
        _files_of(self._journal).put_back()

    def _rewind(self, config: ResumeConfig, machine: int) -> None:
        journal = Journal(config)
        present = {journal.name_of(path): path for path in walk(Path(config.output))} if config.output else {}
        if config.output and os.path.isdir(config.output):
            present[journal.name_of(Path(config.output))] = Path(config.output)
        if (first := self._attachments.read(attachments.FIRST_START)) is None:
            journal.refresh()
            found = [name for name, path in present.items() if not journal.written.get(path, _FOUND).is_new]
            self._attachments.write(attachments.FIRST_START, first := {"machine": machine, "output": found})
        if self.has_save or self._must_rewind or self.has_earlier_trainings:
            counts = FileWatch(journal).counts
            added = {present[name] for name in present.keys() - set(first["output"]) if counts(present[name])}
            saved = self._attachments.read(attachments.FILES) or {"files": {}, "time": math.inf}
            for path, copy in _files_of(journal).hide(saved["files"], saved["time"], added).items():
                logger.warning(
                    f"another program has changed {os.path.relpath(path)!r}. The run continues with its own version, "
                    f"and the other one is in {os.path.relpath(copy)!r}"
                )
        self._must_rewind = False

    def note_save(self) -> None:
        """Any thread may call it."""
        if (journal := self._journal) is not None:
            with suppress(OSError):
                (journal.folder / _SAVED).touch()

    @property
    def is_rewound(self) -> bool:
        """Any thread may ask."""
        return self._journal is not None and self._journal.is_rewound

    def read_request(self) -> str:
        """Return why the script must be trained again; empty unless it has said so."""
        with suppress(FileNotFoundError):
            return (self._marks / TRAIN_AGAIN).read_text(encoding="utf-8")
        return ""

    def put_back(self) -> None:
        """Call it when the command has ended."""
        if (journal := self._journal) is None:
            return
        try:
            _files_of(journal).put_back()
        except OSError as e:
            logger.error(f"the files of this run cannot be put back ({e}). They are in {journal.folder / 'hidden'}")

    def remove_journal(self) -> None:
        """Call it when no job is going to continue the run."""
        if self._journal is not None:
            with suppress(OSError):
                _files_of(self._journal).close()
            self._journal = None

    def close(self) -> None:
        self._lock.close()
        shutil.rmtree(self._folder, ignore_errors=True)


def _may_replay_elsewhere(folder: Path) -> bool:
    """A shared disk may not show the lock of a job on another host."""
    with suppress(OSError):
        is_recent = time.time() - (folder / _HOST).stat().st_mtime < _REPLAY_SECONDS
        return is_recent and (folder / _HOST).read_text(encoding="utf-8") != socket.gethostname()
    return False


def _files_of(journal: Journal) -> RunFiles:
    return RunFiles(journal, FileWatch(journal).counts)


def _make_empty(folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700, parents=True)
