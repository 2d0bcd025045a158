"""What a command that may train alone keeps for its next start. See :mod:`stretto.hooks.resuming`."""

from __future__ import annotations

import json
import math
import mmap
import os
import shutil
import socket
import time
import zlib
from collections import defaultdict, deque
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Literal

import torch

from stretto.checkpoint.state_tree import as_bytes
from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.hooks.files.config import ResumeConfig
from stretto.hooks.files.journal import Journal, Written
from stretto.hooks.files.processes import TRAIN_AGAIN
from stretto.hooks.files.rewind import RunFiles
from stretto.hooks.files.saved_versions import FETCHED, end_keeping
from stretto.hooks.files.shell_logs import ShellLogs
from stretto.hooks.files.shell_scripts import find_appended
from stretto.hooks.files.watch import FileWatch
from stretto.hooks.messages.rounds import ATTACHMENT, StateTensor
from stretto.hooks.shared import attachments
from stretto.hooks.shared.attachments import Attachments
from stretto.hooks.shared.first_steps import MISMATCH
from stretto.joined.files.output_files import JOURNAL, walk
from stretto.joined.files.run_files import SENDING, find_fetched, locate_files
from stretto.joined.launch import Launch
from stretto.joined.machine.command import fill_in
from stretto.joined.machine.first_steps import FIRST_STEPS
from stretto.joined.saved.run import OptimizerState, SavedRun
from stretto.launch.locks import lock_file
from stretto.launch.state_folder import state_folder

_SAVED: Final = "saved"
_HOST: Final = "host"
_REPLAY_SECONDS: Final = 6 * 3600.0
_FOUND: Final = Written(is_new=False)
_OF_COMMAND: Final = (attachments.FIRST_START, attachments.FINISHED, attachments.PROCESS)
"""The attachments that outlast a training."""
_NO_FILES: Final[dict[str, Any]] = {"files": {}, "time": math.inf}

Holder = Literal["memory", "saver", "disk", "spare"]
"""Who has a save. The files of the last two saves of each can be restored."""


def describe_files(state: OptimizerState | None) -> dict[str, Any]:
    """Return what a save says about the files of its command."""
    for entry, x in zip(state.entries, state.tensors, strict=True) if state else ():
        if entry.name == ATTACHMENT + attachments.FILES:
            described: dict[str, Any] = json.loads(bytes(as_bytes(x)[attachments.LENGTH_BYTES :]))
            return described
    return _NO_FILES


class Continuation:
    """Owns the folder of the attachments, and the journal of the command's files."""

    def __init__(self, launch: Launch, folder: Path) -> None:
        self._launch = launch
        self._folder = folder
        self._marks = folder / "marks"
        self._attachments = Attachments(folder / "attachments")
        self._journal: Journal | None = None
        self._fetched: Path | None = None
        self._removed: set[Path] = set()
        self._held = defaultdict[Holder, deque[float]](lambda: deque(maxlen=2))
        self._loaded_at = math.inf
        self._lock = ExitStack()
        self._must_rewind = False
        self._journal_size = 0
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
        self.hold("memory", packed)
        self._drop_versions()
        return packed

    def unpack(self, state: OptimizerState | None) -> None:
        """Take those of the save from which the command is going to start."""
        _make_empty(self._attachments.folder)
        for entry, x in zip(state.entries, state.tensors, strict=True) if state else ():
            if entry.name.startswith(ATTACHMENT):
                name = os.path.basename(entry.name.removeprefix(ATTACHMENT))
                (self._attachments.folder / name).write_bytes(as_bytes(x))
        self._loaded_at = self.hold("disk", state)

    @property
    def used_files(self) -> dict[str, str]:
        """The checksums of the modules and small files that the command has used."""
        used: dict[str, str] = (self._attachments.read(attachments.FILES) or {}).get("used", {})
        return used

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

    # The versions of the files

    def hold(self, holder: Holder, state: OptimizerState | None) -> float:
        """Keep the files of a save as they were, and return its time. Any thread may call it."""
        saved_at: float = describe_files(state)["time"]
        if saved_at not in self._held[holder]:
            self._held[holder].append(saved_at)
        return saved_at

    def _drop_versions(self) -> None:
        if self._journal is not None and not self._journal.is_rewound:
            held = {saved_at for times in self._held.copy().values() for saved_at in times.copy()}
            end_keeping(self._journal, but=held)
            if self._loaded_at not in held:
                shutil.rmtree(find_fetched(self._journal.config) / "kept" / FETCHED, ignore_errors=True)

    def open_fetched(self, seed: int, machine: int) -> Path:
        """Return the folder for the files of a save that comes from elsewhere. Any thread may call it."""
        config = locate_files(self._launch, seed, machine)
        self._fetched = folder = find_fetched(config)
        folder.mkdir(mode=0o700, exist_ok=True)
        for mark in (self._name_owner(config), _SAVED):
            (folder / mark).touch()
        return folder / "kept"

    def open_appended(self, seed: int, machine: int) -> Path:
        """Return the folder for the notes on the run's logs. It is the same for all machines that share this disk."""
        with suppress(OSError):  # (another machine may remove the folder meanwhile)
            self.open_fetched(seed, machine)
        return find_fetched(locate_files(self._launch, seed, machine)) / "appended"

    def _name_owner(self, config: ResumeConfig) -> str:
        return f"owner-{zlib.crc32(ascii((self._launch.command, self._launch.task, config.output)).encode())}"

    # The starts of the command

    def prepare(self, machine: int, seed: int, *, is_alone: bool) -> ResumeConfig:
        """Return the settings of the next start. If that continues a save, the run's files are hidden first.

        Raises:
            DataError: they cannot be.
        """
        _make_empty(self._marks)
        config = replace(
            locate_files(self._launch, seed, machine),
            attachments=str(self._attachments.folder),
            marks=str(self._marks),
            private=os.path.realpath(state_folder()),
            stdout=os.fstat(1).st_ino,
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
            command = fill_in(self._launch.command, machine, self._launch.machines)
            ShellLogs(config.journal).begin_command(find_appended(command, os.environ))
            self._journal_size = Journal(config).size
        except OSError as e:
            raise DataError(
                f"the files of this run cannot be prepared for its script ({e}). Correct that, and repeat the command. "
                f"Any file that is missing is in {config.journal}"
            ) from e
        return config

    def _open_journal(self, config: ResumeConfig) -> None:
        """A killed job may have left files hidden. A former run of this command needs its journal no longer,
        unless it is left to another job.

        But if that was interrupted before its first save, this start repeats its start, and must not find its files.
        """
        self._lock.close()
        owner = self._name_owner(config)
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
                elif folder.name.startswith(tuple(f"{JOURNAL}{seed}-" for seed in self._launch.other_seeds)):
                    files.put_back()
                    files.keep_versions()  # (this training may write the same paths)
                else:
                    files.close()
        self._removed.discard(own)
        own.mkdir(mode=0o700, exist_ok=True)
        (own / owner).touch()
        (own / _HOST).write_text(socket.gethostname(), encoding="utf-8")
        self._lock.enter_context(lock_file(own / "lock"))
        self._journal = Journal(config)
        self._fetched = find_fetched(config)
        for links in own.glob(f"{SENDING}*"):
            shutil.rmtree(links, ignore_errors=True)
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
            saved = self._attachments.read(attachments.FILES) or _NO_FILES
            for path, copy in _files_of(journal).hide(saved["files"], saved["time"], added).items():
                logger.warning(
                    f"another program has changed {os.path.relpath(path)!r}. The run continues with its own version, "
                    f"and the other one is in {os.path.relpath(copy)!r}"
                )
        self._must_rewind = False

    def note_save(self, saved: SavedRun | None = None) -> None:
        """Call it after an attempt to save, with the run if that has worked. Any thread may call it."""
        if saved is not None:
            self.hold("disk", saved.optimizer_state())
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
        """Call it when the command has ended. If that was another training, its paths are none of this run."""
        if (journal := self._journal) is None:
            return
        ShellLogs(journal.config.journal).end_turn()
        try:
            _files_of(journal).put_back()
            if (self._folder / FIRST_STEPS / MISMATCH).exists():
                journal.truncate(self._journal_size)
        except OSError as e:
            logger.error(f"the files of this run cannot be put back ({e}). They are in {journal.folder / 'hidden'}")

    def remove_journal(self) -> None:
        """Call it when no job is going to continue the run."""
        if self._journal is not None:
            with suppress(OSError):
                _files_of(self._journal).close()
                self._removed.add(self._journal.folder)
            self._journal = None
        if self._fetched is not None:
            shutil.rmtree(self._fetched, ignore_errors=True)

    def close(self) -> None:
        """Call it when the threads that save have ended. They may have written into a journal during its removal."""
        self._lock.close()
        for folder in (*self._removed, self._folder):
            shutil.rmtree(folder, ignore_errors=True)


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
