"""What a machine process tells its command about the files to protect."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ..encoding import Message

CACHES: Final = (".cache", "__pycache__", ".triton", "torchinductor_", ".stretto-")
"""How the names begin of files and folders that hold no results."""
TRACKERS: Final = frozenset(("wandb", "mlruns"))
"""The folders of experiment trackers."""
SYSTEM_FOLDERS: Final = ("/dev/", "/proc/", "/sys/")


@dataclass(frozen=True, kw_only=True)
class SharingConfig(Message):
    """Which copy of a command this is, and the ``folder`` in which all copies note what they do to their files.

    ``pid`` is that of its machine process. ``is_restart`` says whether the run has trained before this start, and
    ``names_machine`` whether the command has ``{machine}``, so that each machine may have paths of its own.
    """

    folder: str
    copy: str
    pid: int
    is_restart: bool = False
    names_machine: bool = False


@dataclass(frozen=True, kw_only=True)
class UndoConfig(Message):
    """Which files are protected, and where their originals go.

    Attributes:
        folder: that of the undo log.
        root: the folder of ``--output``, or else the working folder.
        archive: where the originals go that are not put back.
        protects_setup: whether the files in ``root`` are results, which the script's set-up must not replace either.
        protects_all: whether that holds for all files, and for appending too.
        is_needed_at_once: false for a script that trains from the beginning, until it falls behind.
        lists_new_files: whether this start may be discarded, as a dry run or for another division.
        started: when the command started.
        sharing: None unless other copies of the command may write the same paths.
        appended: the folder of the notes on its logs, which outlasts a job; empty in a run of one machine.
        outputs: the inodes of the command's standard output and error.
    """

    folder: str
    root: str
    archive: str
    protects_setup: bool = False
    protects_all: bool = False
    is_needed_at_once: bool = False
    lists_new_files: bool = False
    started: float = 0.0
    sharing: SharingConfig | None = None
    appended: str = ""
    outputs: tuple[int, ...] = ()


@dataclass(frozen=True, kw_only=True)
class ResumeConfig(Message):
    """Where a command that may train alone keeps what its next start needs.

    Attributes:
        journal: the folder of the journal of its files, on their disk. It outlasts a job.
        attachments: the folder that is saved with the run.
        marks: a folder that is empty at each start, and in which the command's processes count themselves.
        output: the folder of ``--output``; empty if there is none.
        project: the working folder of the command.
        private: the folder of Stretto's own state, whose files do not count.
        stdout: the inode of the command's standard output.
        seed: that of the run.
        started: when the command started.
        keeps_originals: false if other copies of the command write the same paths.
        is_only_machine: whether the run has no other, so that the command may start several trainings.
    """

    journal: str
    attachments: str
    marks: str
    output: str
    project: str
    private: str = ""
    stdout: int = 0
    seed: int = 0
    started: float = 0.0
    keeps_originals: bool = True
    is_only_machine: bool = True
