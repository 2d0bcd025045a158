"""What machines remember about results. The records are in Stretto's state, so that no script finds them."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from stretto.core.decoding import decode_json
from stretto.joined.files.output_files import Listing
from stretto.launch.hosts.run_folder import RunFolder, replace_file
from stretto.launch.state_folder import state_folder


class Holding(Struct, frozen=True, kw_only=True):
    """What one machine has of a run that has finished.

    Attributes:
        folder, files: its output folder at the end; empty without ``--output``.
        is_leader: whether its script has made the result.
        has_model: whether its folder can stand in for that of the leader.
        is_saved: whether the leader's script has written enough for a model after its last exchange.
        expected: the names of the leader's files.
    """

    folder: str = ""
    files: Listing = {}
    is_leader: bool = False
    has_model: bool = False
    is_saved: bool = False
    expected: frozenset[bytes] = frozenset()


class Ticket(Struct, frozen=True, kw_only=True):
    """What home knows about the output of a run.

    Attributes:
        destination: the folder that gets the result.
        found: its files when the run began; on an invited machine, when that has left the run.
        fetched: the files of the result, once they are there.
        missing: the leader's files that the host which supplied the result did not have.
        is_whole: whether the hosts have nothing more to give.
    """

    destination: str = ""
    found: Listing = {}
    fetched: Listing | None = None
    missing: frozenset[bytes] = frozenset()
    is_whole: bool = False


class Owner(Struct, frozen=True):
    """The run to which an output folder belongs, and the files that the runs before it have ``left`` there."""

    run: str = ""
    left: dict[str, Listing] = {}


def digest_listing(files: Listing) -> str:
    """Return a text by which machines recognize a folder that they share."""
    return hashlib.sha256(repr(sorted((name, *stamp) for name, stamp in files.items())).encode()).hexdigest()


def load_holding(folder: RunFolder) -> Holding | None:
    return _load(folder.holding, Holding)


def save_holding(folder: RunFolder, holding: Holding) -> None:
    replace_file(folder.holding, msgspec.json.encode(holding))


def load_ticket(run: str) -> Ticket:
    return _load(RunFolder(run, None).ticket, Ticket) or Ticket()


def save_ticket(run: str, ticket: Ticket) -> None:
    folder = RunFolder(run, None)
    with suppress(OSError):  # (without a ticket, the result counts as not fetched)
        folder.create()
        replace_file(folder.ticket, msgspec.json.encode(ticket))


def load_owner(folder: Path) -> Owner:
    return _load(_owner_file(folder), Owner) or Owner()


def save_owner(folder: Path, owner: Owner) -> None:
    file = _owner_file(folder)
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(file, msgspec.json.encode(owner))
    except OSError:
        file.unlink(missing_ok=True)  # (on a full disk, an unknown owner is better than a wrong one)


def _owner_file(folder: Path) -> Path:
    return state_folder() / "outputs" / hashlib.sha256(os.fsencode(os.path.realpath(folder))).hexdigest()[:32]


def _load[Record: Struct](path: Path, kind: type[Record]) -> Record | None:
    with suppress(OSError, msgspec.MsgspecError):
        return decode_json(path.read_bytes(), kind)
    return None
