"""Writer and reader of the event log: one JSON object per line.

Each line is written with one system call, so several processes can append to one file.

Every event has the fields ``event``, ``agent``, ``wall`` (seconds since 1970, to compare machines) and ``time``
(monotonic seconds, to measure durations), and fields of its own.

The size of a log is limited. Events that could occur at every step are written at most twice a second at first, and
less often the longer a run lasts. The log of one agent stays below 20 MB a day.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec

from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.core.words import own_words
from stretto.errors import DataError

LONGEST_TEXT = 512
LONGEST_LIST = 64
SELDOM = 0.5
"""Minimum seconds between two events that could be written at every step."""
MANY = 5_000
"""Number of events that are written at this rate. After that, each doubling of the run time adds as many again."""
MANY_AGENTS = 16
"""Above this number of agents, a run writes no more of these events in all."""
ROUND = "commit"
"""The name of the event that is written for each exchange round."""


class EventLog:
    """Appends the events of one agent to a file.

    Args:
        path: the file; None disables the log.
        agent: written to each event.
        rounds: write an event for every exchange round, not only a sample of them.
        agents: how many agents the run has. Many agents write less often.

    Attributes:
        listener: called with the name and the line of each event, also without a file.
    """

    def __init__(self, path: Path | None, agent: int, *, rounds: bool = False, agents: int = 1) -> None:
        self.agent = agent
        self.listener: Callable[[str, bytes], None] | None = None
        self._many = MANY / max(1, agents / MANY_AGENTS)
        self._rounds = rounds
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        self._file = -1 if path is None else os.open(path, flags, 0o644)
        self._begin, self._last = time.monotonic(), 0.0

    def event(self, name: str, **fields: Any) -> None:
        """Append one event.

        Long texts and lists are truncated; values that JSON does not support are written as text.
        """
        if self.enabled and (name != ROUND or self._rounds or self.due):
            self.write(name, {k: _bounded(v) for k, v in fields.items()})

    def write(self, name: str, fields: dict[str, Any]) -> None:
        """Append one event with its fields as they are."""
        head = {"event": name, "agent": self.agent, "wall": time.time(), "time": time.monotonic()}
        line = msgspec.json.encode(head | fields) + b"\n"
        if self.listener is not None:
            self.listener(name, line)
        try:
            if self._file >= 0:
                os.write(self._file, line)
        except OSError as e:  # a full disk ends the log, not the training
            self._close_file()
            logger.warning(f"{own_words().agent} {self.agent} stopped writing its event log: {e.strerror}")

    @property
    def enabled(self) -> bool:
        """True if events are written to a file, or passed to a listener."""
        return self._file >= 0 or self.listener is not None

    @property
    def due(self) -> bool:
        """True if enough time has passed for another event of a kind that could occur at every step.

        Reading True restarts the interval.
        """
        now = time.monotonic()
        if not self.enabled or now < self._last + max(SELDOM, (now - self._begin) / self._many):
            return False
        self._last = now
        return True

    def close(self) -> None:
        self.listener = None
        self._close_file()

    def _close_file(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()


def read_events(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the events of a file in order. An incomplete last line is skipped.

    Raises:
        DataError: the file cannot be read, or a line is not an event.
    """
    try:
        file = path.open("rb")
    except OSError as e:
        raise DataError(f"cannot read the event log {path}: {e.strerror}") from e
    with file:
        for number, line in enumerate(file, 1):
            if not line.endswith(b"\n"):
                return
            try:
                yield decode_json(line, dict[str, Any])
            except (msgspec.DecodeError, UnicodeDecodeError) as e:
                raise DataError(f"{path}, line {number}: not an event ({e}); is this an event log?") from e


def _bounded(value: Any, depth: int = 0) -> Any:
    if value is None or isinstance(value, bool | float):
        return value
    if isinstance(value, int):
        return value if -(2**63) <= value < 2**63 else hex(value)[:LONGEST_TEXT]
    if isinstance(value, list | tuple) and depth < 2:
        return [_bounded(v, depth + 1) for v in value[:LONGEST_LIST]]
    if isinstance(value, dict) and depth < 2:
        return {str(k)[:LONGEST_TEXT]: _bounded(value[k], depth + 1) for k in list(value)[:LONGEST_LIST]}
    text = str(value).encode(errors="replace").decode()  # (names of files may have bytes that are no UTF-8)
    return text if len(text) <= LONGEST_TEXT else text[: LONGEST_TEXT - 1] + "…"
