"""The machine process's part in protecting earlier files from its command. See :mod:`stretto.hooks.files`."""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from itertools import accumulate
from pathlib import Path

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.hooks.files.config import SharingConfig, UndoConfig
from stretto.hooks.files.first_start import log_of_first_start
from stretto.hooks.files.notes import Notes
from stretto.hooks.files.undo_log import ARCHIVE, UndoLog, make_archive, move_file, remove_empty_folders, walk_files
from stretto.hooks.shared.saved_files import MAX_SETTINGS_BYTES
from stretto.joined.files.output_files import OWN, archive_beside
from stretto.joined.files.run_files import find_home, find_root
from stretto.joined.launch import SHARED_PATHS_VARIABLE, Launch
from stretto.joined.machine.command import names_machine


def open_undo_log(
    launch: Launch,
    machine: int,
    *,
    is_restart: bool,
    is_dry_run: bool,
    may_start_again: bool = False,
    is_only_copy: bool = False,
    appended: str = "",
) -> UndoLog:
    """Return the log for the next start of the command.

    Raises:
        DataError: the originals in a log that a power cut has left cannot be moved.
    """
    root = find_root(launch, machine)
    parent = find_home(launch, root)
    name = zlib.crc32(ascii((launch.command, root, machine, is_dry_run)).encode())
    has_room_beside = launch.output and parent == root.parent and not os.path.ismount(root)
    archive = archive_beside(root) if has_room_beside else root / ARCHIVE
    config = UndoConfig(
        folder=str(parent / f"{OWN}undo-{name:08x}"),
        root=str(root),
        archive=str(archive / time.strftime("%Y%m%d-%H%M%S")),
        protects_setup=bool(launch.output),
        protects_all=is_dry_run,
        is_needed_at_once=is_restart or is_dry_run,
        lists_new_files=may_start_again or is_dry_run,
        started=time.time(),
        sharing=None if is_only_copy else _find_sharing(launch, machine, is_restart=is_restart),
        appended=appended,
        outputs=(os.fstat(1).st_ino, os.fstat(2).st_ino),
    )
    log = UndoLog(config)
    try:
        _move_archive(root / ARCHIVE, archive)
        if log.archive_all():
            logger.warning(
                f"an interrupted start of this command has replaced files. The originals are kept in {root / ARCHIVE}"
            )
    except OSError as e:
        raise DataError(_describe_failure(log, e)) from e
    log.remove()
    if not is_restart:
        log_of_first_start(config).remove()
    return log


def _find_sharing(launch: Launch, machine: int, *, is_restart: bool) -> SharingConfig | None:
    folder = os.environ.get(SHARED_PATHS_VARIABLE)
    if not folder:
        return None
    return SharingConfig(
        folder=folder,
        copy=f"{machine}-{time.monotonic_ns()}",
        pid=os.getpid(),
        is_restart=is_restart,
        names_machine=names_machine(launch.command),
    )


def close_undo_log(log: UndoLog, *, had_nothing_to_train: bool = False, was_in_vain: bool = False) -> None:
    """Call it when the command has ended. Its changes stand if its script had caught up, or had nothing to train.

    A start ``was_in_vain`` if it has failed where the one before it did. That one's best model is the better one.
    """
    try:
        if log.caught_up_at is None and not had_nothing_to_train:
            log.undo(keeps_changes=not log.config.protects_all)
        else:
            log.archive_all()
        if was_in_vain:
            _restore_archived(log)
        return_archive(log)
    except OSError as e:
        logger.error(_describe_failure(log, e))
    else:
        log.remove()


def _restore_archived(log: UndoLog) -> None:
    """Put back the originals that this start has archived."""
    for original in list(walk_files(archive := Path(log.config.archive))):
        places = (Path(base, original.relative_to(archive)) for base in (log.config.root, "/"))
        if (path := next(filter(os.path.isfile, places), None)) is not None:
            move_file(original, path)
    remove_empty_folders(archive.parent)


def set_aside(log: UndoLog, paths: Iterable[Path], since: float = 0.0) -> None:
    """Move what a discarded start has created out of the way of the next one, and put back what it has replaced.

    A file from before ``since`` is such an original, which the script has deleted and created again.
    """
    sharing = log.config.sharing
    try:
        with nullcontext() if sharing is None else Notes(sharing).locked():
            log_of_first_start(log.config).discard_changes()
            for path in paths:
                log.set_aside(path, since)
            return_archive(log)
    except OSError as e:
        logger.warning(f"the files of the script's first start cannot be moved ({e}). Check that it resumes from none")


def are_small(paths: Iterable[Path]) -> bool:
    """Return whether all files at or below these paths together are too small to be prepared data."""
    with suppress(OSError):  # (another machine may move them meanwhile)
        sizes = accumulate(file.lstat().st_size for path in paths for file in walk_files(path))
        return all(size <= MAX_SETTINGS_BYTES for size in sizes)
    return False


def remove_unused_folders(paths: Iterable[Path]) -> None:
    """Remove those of the created folders that hold no file, since a script may insist on creating them."""
    for path in paths:
        if not any(walk_files(path)):
            remove_empty_folders(path)


def return_archive(log: UndoLog) -> None:
    """Move the archive into the output folder, once no script runs there."""
    _move_archive(Path(log.config.archive).parent, Path(log.config.root, ARCHIVE))


def _move_archive(source: Path, target: Path) -> None:
    if source != target:
        for path in list(walk_files(source)):
            make_archive(target)
            move_file(path, target / path.relative_to(source))
        remove_empty_folders(source)


def _describe_failure(log: UndoLog, error: OSError) -> str:
    return (
        f"the command has replaced files whose originals cannot be moved ({error}). Take what you need from "
        f"{log.config.folder}, and delete that folder"
    )
