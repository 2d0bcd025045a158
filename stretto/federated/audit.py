"""The server's record of who took part in which round, and who was refused and why: one JSON object on each line."""

from __future__ import annotations

import json
import os
from datetime import UTC, datetime
from pathlib import Path

from stretto.errors import DataError


class AuditLog:
    """A file that is only appended to, also by a server that is started again.

    Args:
        path: the file; None for no log. A new file can be read only by its owner.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path

    def write(self, event: str, **fields: object) -> None:
        """Append an event. The end of a round is flushed to the disk, with all events before it.

        Raises:
            DataError: the file cannot be written.
        """
        if self._path is None:
            return
        line = json.dumps({"time": datetime.now(UTC).isoformat(timespec="milliseconds"), "event": event, **fields})
        try:
            with open(
                os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "w", encoding="ascii"
            ) as file:
                print(line, file=file, flush=True)
                if event in ("round", "end") and self._path.is_file():
                    os.fsync(file.fileno())
        except OSError as e:
            raise DataError(f"cannot write the audit log {self._path}: {e.strerror}") from e
