"""The program that ssh runs on a host for one request about a result or a backup."""

from __future__ import annotations

import math
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from stretto.core.decoding import decode_json
from stretto.errors import DataError, UsageError
from stretto.joined.backup.source import BackupSource, StepNote
from stretto.joined.backup.store import Backup, BackupStore
from stretto.joined.backup.transfer import request_file, serve_files
from stretto.joined.files import output_folder
from stretto.joined.files.output_files import in_both, list_files
from stretto.joined.files.output_folder import Stream
from stretto.joined.launch import Launch
from stretto.joined.result import handover
from stretto.joined.result.places import check_place
from stretto.joined.result.records import Holding, load_holding, load_owner
from stretto.joined.saved.header import NOTHING, Worth, read_header
from stretto.launch.hosts.run_folder import RunFolder, host_folders


class Inspect(Struct, frozen=True, tag=True):
    """Check an output folder for these runs. The answer is a ``Survey``, or the reason for a refusal."""

    working: str
    output: str
    runs: tuple[str, ...]


class Take(Struct, frozen=True, tag=True):
    """See :func:`stretto.joined.result.handover.take`."""

    found: handover.Survey
    run: str
    outdated: frozenset[bytes]


class CreateFolders(Struct, frozen=True, tag=True):
    folder: str
    names: frozenset[bytes]


class Ask(Struct, frozen=True, tag=True):
    """The answer is an :class:`Offer`."""

    run: str
    index: int


class SendFolder(Struct, frozen=True, tag=True):
    folder: str
    without: frozenset[bytes]


class SendFile(Struct, frozen=True, tag=True):
    """The answer is the size of the file. Its bytes follow."""

    path: str


class SendBackup(Struct, frozen=True, tag=True):
    """The answer is a ``Backup``, whose files can be requested, or None. Only the last one may be of any machine."""

    run: str
    index: int
    launch: Launch
    previous: Backup | None
    is_last: bool
    budget: float | None = None


class TakeBackup(Struct, frozen=True, tag=True):
    """The host requests the files, and keeps them for the start of this run."""

    run: str
    index: int
    backup: Backup


class AskWorth(Struct, frozen=True, tag=True):
    """The answer is the ``Worth`` of the best state that the host has saved of these runs."""

    runs: tuple[str, ...]


type Request = Inspect | Take | CreateFolders | Ask | SendFolder | SendFile | SendBackup | TakeBackup | AskWorth


class Weights(Struct, frozen=True, order=True):
    """A file with the shared weights. The greater one is the later one."""

    is_final: bool
    steps: int
    size: int
    path: str


class Offer(Struct, frozen=True, kw_only=True):
    """What a host can give of a run.

    Attributes:
        holding: None unless the host was there when the run finished.
        folder: where its files are now; empty if they are gone.
        foreign: the files there that were written after the end, when the folder belonged to a later run.
        changed: the files that have changed since the end, for another reason.
        lacking: the number of the leader's files that the host does not have as they were at the end.
    """

    weights: Weights | None = None
    holding: Holding | None = None
    folder: str = ""
    foreign: frozenset[bytes] = frozenset()
    changed: frozenset[bytes] = frozenset()
    lacking: int = 0


def serve(reader: Stream, writer: Stream) -> None:
    def answer(value: object) -> None:
        output_folder.greet(writer, msgspec.json.encode(value))

    writer.write(b"\n")  # (after whatever the login shell has printed)
    with output_folder.telling_failure(writer):
        request: Request = decode_json(reader.readline(), Request)
        match request:
            case Inspect():
                answer(_inspect(request))
            case Take():
                answer(handover.take(request.found, request.run, request.outdated))
            case CreateFolders():
                handover.create_folders(Path(request.folder), request.names)
                answer(None)
            case Ask():
                answer(_make_offer(request.run, RunFolder(request.run, request.index)))
            case SendFolder():
                without = request.without
                output_folder.send(Path(request.folder), reader, writer, is_wanted=lambda name: name not in without)
            case SendFile():
                with open(request.path, "rb") as file:  # (it stays as it is when a later save replaces it)
                    answer(size := os.fstat(file.fileno()).st_size)
                    output_folder.send_bytes(file, size, writer)
            case SendBackup():
                _send_backup(request, reader, writer)
            case TakeBackup():
                _take_backup(request, reader, writer)
            case AskWorth():
                answer(_find_worth(request.runs))


def _send_backup(request: SendBackup, reader: Stream, writer: Stream) -> None:
    place = RunFolder(request.run, request.index)
    if not request.is_last and StepNote(place).read() is None:
        output_folder.greet(writer, msgspec.json.encode(None))
        return
    with BackupSource(request.launch, place, request.previous) as source:
        backup = source.take(request.budget or math.inf, is_last=request.is_last)
        output_folder.greet(writer, msgspec.json.encode(backup))
        if backup is not None:
            serve_files(backup, source.read, reader, writer)
            source.release()


def _take_backup(request: TakeBackup, reader: Stream, writer: Stream) -> None:
    place = RunFolder(request.run, request.index)
    place.create()
    try:
        BackupStore(place.backup).add(request.backup, partial(request_file, reader, writer))
    except DataError as e:
        place.remove_backup()
        raise OSError(str(e)) from e
    output_folder.greet(writer, b"")


def _find_worth(runs: tuple[str, ...]) -> Worth:
    found = [NOTHING]
    for place in (place for run in runs for place in host_folders(run).values()):
        with suppress(OSError):
            found.append(read_header(place.saved_state).worth)
    return max(found)


def _inspect(request: Inspect) -> handover.Survey | str:
    working = Path.home() / os.path.expanduser(request.working)  # (it may not exist yet)
    folder = working / os.path.expanduser(request.output)
    try:
        check_place(folder, working=working)
        return handover.survey(folder, request.runs)
    except UsageError as e:
        return str(e)


def _make_offer(run: str, place: RunFolder) -> Offer:
    weights = _find_weights(place)
    holding = load_holding(place) or _holding_by_note(run, place)
    if holding is None or not holding.folder:
        return Offer(weights=weights, holding=holding)
    original = Path(holding.folder)
    listings = {path: list_files(path) for path in (*handover.find_set_aside(original, run), original)}
    folder = max(listings, key=lambda path: len(in_both(listings[path], holding.files)))
    files = listings[folder]
    intact = in_both(listings[folder], holding.files)
    is_taken = folder == original and load_owner(folder).run not in (run, "")
    foreign = frozenset(files.keys() - intact if is_taken else ())
    return Offer(
        weights=weights,
        holding=holding,
        folder=str(folder) if files.keys() - foreign else "",
        foreign=foreign,
        changed=frozenset((files.keys() & holding.files.keys()) - intact - foreign),
        lacking=len(holding.expected - intact),
    )


def _holding_by_note(run: str, place: RunFolder) -> Holding | None:
    """The leader of a run of an earlier release has only noted its folder."""
    folder = place.read_note("result")
    if not os.path.isabs(folder) or load_owner(Path(folder)).run not in (run, ""):
        return None
    return Holding(folder=folder, is_leader=True, has_model=True, is_saved=True)


def _find_weights(place: RunFolder) -> Weights | None:
    for path in (place.final_weights, place.saved_state):
        with suppress(OSError):
            return Weights(path == place.final_weights, read_header(path).state.steps, path.stat().st_size, str(path))
    return None


if __name__ == "__main__":
    serve(sys.stdin.buffer, sys.stdout.buffer)
