"""Brings the files of a save to the machine that gets this save, wherever the script has written them."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.hooks.files.journal import OUTPUT, Journal
from stretto.hooks.files.saved_versions import FETCHED, SavedFile, VersionFinder, place_of_name
from stretto.hooks.files.undo_log import walk_files
from stretto.joined.files import output_folder
from stretto.joined.files.copy_progress import CopyProgress
from stretto.joined.files.output_files import Look
from stretto.joined.files.output_folder import Stream
from stretto.joined.files.run_files import list_regular, locate_files, look_at_saved
from stretto.joined.launch import Launch
from stretto.joined.machine.continuation import Continuation, describe_files
from stretto.joined.machine.output import FileService
from stretto.joined.saved.run import SavedRun


class _FileRequest(Struct, frozen=True):
    """``files``: those that the caller lacks, with their names. ``known``: what it has of finished trainings."""

    seed: int
    files: list[tuple[bytes, dict[str, Any]]]
    known: frozenset[bytes]


class FileCopies:
    """Both ends of the copies, on the machine with this label. ``find_machine`` returns its number."""

    def __init__(self, launch: Launch, label: int, continuation: Continuation, find_machine: Callable[[], int]) -> None:
        self._launch = launch
        self._continuation = continuation
        self._find_machine = find_machine
        self._service = FileService("saved files", label, self._send)

    def close(self) -> None:
        self._service.close()

    def fetch(self, saved: SavedRun, source: int) -> None:
        """Get from the machine with this label what neither this disk nor a copy of the output folder has.

        Raises:
            OSError: the copy is not complete.
        """
        seed = saved.header.config.options.seed
        files = list_regular(describe_files(saved.optimizer_state())["files"])
        if not files:
            return
        kept = self._continuation.open_fetched(seed, self._find_machine())
        journal = Journal(locate_files(self._launch, seed, self._find_machine()))
        finder = VersionFinder(journal)
        lacking = [(os.fsencode(name), vars(one)) for name, one in files.items() if _lacks(finder, journal, name, one)]
        known = frozenset(os.fsencode(place) for _, place in finder.list_finished())
        self._service.call_until_done(lambda: source, partial(_receive, kept, _FileRequest(seed, lacking, known)))
        for file in set(walk_files(kept / FETCHED)) - {kept / place_of_name(FETCHED, name) for name in files}:
            file.unlink(missing_ok=True)

    def _send(self, stream: Stream) -> None:
        request = decode_json(stream.readline(), _FileRequest)
        journal = Journal(locate_files(self._launch, request.seed, self._find_machine()))
        journal.refresh()
        asked = list_regular({os.fsdecode(name): fields for name, fields in request.files})
        with look_at_saved(journal, _choose_own(journal, asked)) as looks:
            wanted = [look for name, look in looks.items() if name not in request.known]
            output_folder.send_looks([look for look in wanted if not _is_in_output(journal, look)], stream)


def _receive(kept: Path, request: _FileRequest, stream: Stream) -> None:
    stream.write(msgspec.json.encode(request) + b"\n")
    stream.flush()
    progress = CopyProgress("fetching the script's files", logger.debug)
    output_folder.receive(kept, stream, stream, progress, may_replace=lambda _: True)


def _lacks(finder: VersionFinder, journal: Journal, name: str, saved: SavedFile) -> bool:
    found = finder.find(path := journal.path_of(name), saved, path)
    return found is None or not saved.is_certainly_at(found)


def _choose_own(journal: Journal, asked: Mapping[str, SavedFile]) -> dict[str, SavedFile]:
    """Leave out any file of this machine that the command has not written."""
    paths = {name: journal.path_of(name) for name in asked if os.pardir not in Path(name).parts}
    return {name: asked[name] for name, path in paths.items() if path in journal.written or not os.path.lexists(path)}


def _is_in_output(journal: Journal, look: Look) -> bool:
    """Return whether a copy of the output folder has this version."""
    name = os.fsdecode(look.name).removeprefix(f"{FETCHED}/")
    with suppress(OSError):
        return name.startswith(OUTPUT) and journal.path_of(name).samefile(look.path)
    return False
