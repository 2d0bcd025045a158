"""Copies the files of a backup over a stream. The receiver asks for each one by its digest."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from stretto.joined.backup.store import Backup, ReadFile
from stretto.joined.files import output_folder
from stretto.joined.files.output_folder import FolderEntry, Stream


def serve_files(backup: Backup, read: ReadFile, reader: Stream, writer: Stream) -> None:
    """Return when the receiver has sent an empty request."""
    files = backup.files
    while digest := output_folder.read_greeting(reader).decode():
        output_folder.send_chunks(read(files[digest]), writer)


def request_file(reader: Stream, writer: Stream, entry: FolderEntry) -> Iterator[bytes]:
    output_folder.greet(writer, entry.digest.encode())
    yield from output_folder.receive_chunks(reader, entry.size)


def confirm(writer: Stream) -> None:
    """Tell the sender that all files have arrived. They count even if it is gone by now."""
    with suppress(OSError):
        output_folder.greet(writer, b"")
