"""Hands an output folder over from one run to the next. Files that the next run must not see are moved aside."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil
from msgspec import Struct

from stretto.errors import UsageError
from stretto.hooks.files.undo_log import make_archive
from stretto.hooks.shared.checkpoints import is_checkpoint_name
from stretto.joined.files.output_files import (
    REPLACED,
    Listing,
    describe_replaced,
    in_both,
    list_empty_folders,
    list_files,
    name_some,
)
from stretto.joined.result.records import Owner, Ticket, load_holding, load_owner, save_owner
from stretto.launch.hosts.run_folder import KEPT_STATES, RunFolder, host_folders

_KEPT_LISTINGS: Final = 2 * KEPT_STATES


class Survey(Struct, frozen=True, kw_only=True):
    """An output folder before a run.

    Attributes:
        owner: the last run that has used the folder; empty if that is not known.
        is_finished: whether that run has a final model.
        owned: those of the ``files`` that are of that run.
        empty: see :func:`list_empty_folders`.
    """

    folder: str
    files: Listing
    owner: str
    is_finished: bool
    owned: frozenset[bytes]
    empty: frozenset[bytes] = frozenset()


def survey(folder: Path, own_runs: Collection[str] = ()) -> Survey:
    """Look at a folder.

    Raises:
        UsageError: a run is writing there that is none of ``own_runs``.
    """
    owner = load_owner(folder).run
    files = list_files(folder)
    places = host_folders(owner).values() if owner else ()
    if owner not in own_runs and any(map(_is_training, places)):
        raise UsageError(f"{owner} is writing to {folder}; name another folder, or first run: stretto stop {owner}")
    holdings = list(filter(None, map(load_holding, places)))
    owned = frozenset(name for holding in holdings for name in in_both(files, holding.files))
    return Survey(
        folder=str(folder.absolute()),
        files=files,
        owner=owner,
        is_finished=bool(holdings),
        owned=owned if holdings or not owner else frozenset(files),
        empty=list_empty_folders(folder),
    )


def _is_training(folder: RunFolder) -> bool:
    run = folder.load()
    return run is not None and run.outcome is None and not folder.read_note("exit") and folder.is_running


def find_outdated(found: Survey, ticket: Ticket, at_home: Listing) -> frozenset[bytes]:
    """Return the files that a new run would not see on one machine: the user has moved or replaced them at home.

    Args:
        ticket: of the folder's owner.
        at_home: the files that the user has now.
    """
    if found.files == at_home:  # (it may be the same folder)
        return frozenset()
    if ticket.fetched is not None:
        intact = in_both(ticket.fetched, at_home)
        return found.owned & ticket.missing if intact and intact == ticket.fetched.keys() else found.owned - intact
    if found.is_finished or (ticket.found and not at_home):  # (the first is a result that has never come home)
        return found.owned
    deleted = ticket.found.keys() - at_home.keys()
    replaced = in_both(ticket.found, found.files) - in_both(ticket.found, at_home)
    return found.owned & (deleted | replaced)


def describe_kept(found: Survey, outdated: Collection[bytes]) -> str:
    """Return which earlier files the script finds; empty if there are none."""
    kept = found.files.keys() - set(outdated)
    origin = f"of {found.owner}" if kept <= found.owned else "that were there before"
    return f"the script finds files {origin} in {found.folder}: {name_some(kept)}" if kept else ""


def take(found: Survey, run: str, outdated: Collection[bytes]) -> str:
    """Give the folder to a run. Return a sentence about the ``outdated`` files; empty if there are none.

    Raises:
        OSError: they cannot be moved.
    """
    folder = Path(found.folder)
    said = ""
    if names := [name for name in outdated if os.path.lexists(folder / os.fsdecode(name))]:  # (hosts may share it)
        try:
            aside = _set_aside(folder, names, found.owner)
        except OSError as e:
            raise OSError(f"the files of {found.owner} cannot be moved out of {folder} ({e}); move them") from e
        said = f"files of {found.owner} have moved from {folder} to {aside}. {describe_replaced(aside.parents[1])}"
    left = [(name, files) for name, files in load_owner(folder).left.items() if name != found.owner]
    save_owner(folder, Owner(run, dict([*left[-_KEPT_LISTINGS:], (found.owner, found.files)])))
    return said


def create_folders(folder: Path, names: Iterable[bytes]) -> None:
    for name in map(os.fsdecode, names):
        with suppress(FileExistsError, NotADirectoryError):  # (a file of this machine has that name)
            (folder / name).mkdir(parents=True)


def take_back(folder: Path, runs: Sequence[str], *, keeps_results: bool = False) -> list[str]:
    """Give the folder to a run that continues, without the files of other runs. Return sentences for the user.

    Args:
        runs: its name, and those of the runs that it resumes.
        keeps_results: whether only the checkpoints of other runs must go.

    Raises:
        UsageError: another run is writing there.
        OSError: files cannot be moved.
    """
    owner = load_owner(folder)
    if owner.run == runs[0]:
        return []
    found = survey(folder, runs)
    if owner.run in runs:
        take(found, runs[0], ())
        return []
    former = next((name for name in runs if name in owner.left), runs[0])
    left = owner.left.get(former, {})
    own = in_both(left, found.files)
    outdated = {name for name in found.owned - own if not keeps_results or _is_checkpoint(name)}
    said = [take(found, runs[0], outdated), describe_kept(found, outdated | own)]
    create_folders(folder, found.empty & {b"."})
    for aside in find_set_aside(folder, former):
        if names := in_both(left, list_files(aside)) - list_files(folder).keys():
            _move(aside, folder, names)
            said.append(f"the files of {former} are back in {folder}")
    return list(filter(None, said))


def _is_checkpoint(name: bytes) -> bool:
    return any(map(is_checkpoint_name, Path(os.fsdecode(name)).parts))


def find_set_aside(folder: Path, run: str) -> list[Path]:
    """Return the folders to which files of a run have moved."""
    real = Path(os.path.realpath(folder))
    found = [path / real.name for root in (real.parent, real) for path in sorted((root / REPLACED).glob(f"{run}.*"))]
    return [path for path in found if path.is_dir()]


def _set_aside(folder: Path, names: Iterable[bytes], run: str) -> Path:
    """The files go beside the folder if they can, since a script may search all of the folder for checkpoints."""
    real = Path(os.path.realpath(folder))
    mounts = {mount.mountpoint for mount in psutil.disk_partitions(all=True)}
    is_beside = str(real) not in mounts and not os.path.ismount(real) and os.access(real.parent, os.W_OK)
    aside = (real.parent if is_beside else real) / REPLACED / f"{run}.{os.urandom(2).hex()}" / real.name
    make_archive(aside.parents[1])
    _move(real, aside, [*names, *[os.fsencode(REPLACED)] * is_beside])
    with suppress(OSError):
        folder.rmdir()
    return aside


def _move(source: Path, target: Path, names: Iterable[bytes]) -> None:
    for name in map(os.fsdecode, names):
        with suppress(FileNotFoundError):
            _make_writable(source / parent for parent in Path(name).parents)
            for inner in reversed(Path(name).parents):
                (target / inner).mkdir(stat.S_IMODE((source / inner).stat().st_mode), parents=True, exist_ok=True)
            (source / name).rename(target / name)
    for parent, folders, _ in os.walk(source, topdown=False):  # (an empty folder could pass for a checkpoint)
        for name in folders:
            with suppress(OSError):
                Path(parent, name).rmdir()


def _make_writable(folders: Iterable[Path]) -> None:
    """A script may have copied a read-only folder."""
    for folder in folders:
        if not (mode := folder.stat().st_mode) & stat.S_IWUSR:
            folder.chmod(mode | stat.S_IWUSR)
