"""What all sources of messages have in common."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from codecs import BOM_UTF8
from collections.abc import Iterator
from typing import Any, Final, Literal, Protocol

from stretto.core.logging import logger
from stretto.core.redaction import redact

Start = Literal["earliest", "latest", "committed"]
"""Where a stream starts if there is no checkpoint; see ``agent.stream()``."""
STARTS: Final = ("earliest", "latest", "committed")


class MessageSource(Protocol):
    """An iterable over messages that knows positions. Only rank 0 iterates over it, in a thread.

    Positions and messages are plain values: strings, bytes, numbers, and lists and dicts of these.

    It may also have ``commit(position)``, which is called when everything up to there is trained, and ``close()``.
    After that, ``seek()`` opens it again.
    """

    def seek(self, position: Any) -> None:
        """Continue after the message that was yielded with this position. None: start as the source is configured."""
        ...

    def __iter__(self) -> Iterator[tuple[Any, Any] | None]:
        """Yields each message as ``(position, message)``, and waits for the next one.

        It should yield None now and then while nothing arrives, so that the loop can end. An ``OSError`` means that the
        source cannot be reached at the moment: then it is iterated again.
        """
        ...


class BlockSource(ABC):
    """A source that yields together what has arrived together. That takes less time for each message."""

    @abstractmethod
    def blocks(self) -> Iterator[list[tuple[Any, Any]]]:
        """Yields lists of what ``__iter__`` yields. An empty one stands for None."""

    def __iter__(self) -> Iterator[tuple[Any, Any] | None]:
        for block in self.blocks():
            if not block:
                yield None
            yield from block


class BrokerSource(BlockSource):
    """A server that keeps messages for a limited time, and can be asked whether it has new ones.

    It yields an empty block only when the server has just answered that it has none. So a server that is gone is never
    taken for a quiet one.

    Args:
        advice: What to do if messages are removed before they are read.
    """

    def __init__(self, address: str, advice: str) -> None:
        self.name, self._advice = redact(address), advice
        self._lost = self._gaps = self._lost_in_all = 0

    def report_lost(self, count: int | None, where: str) -> None:
        """Record that ``count`` messages were removed before they were read. None: nobody knows how many."""
        self._lost += count or 0
        self._lost_in_all += count or 0
        self._gaps += 1
        if self._gaps.bit_count() == 1:  # (a reader that cannot keep up finds a gap before each block)
            what = "messages may have been" if count is None else f"{count:,} messages were"
            so_far = f" ({self._lost_in_all:,} in {self._gaps:,} gaps so far)" if count and self._gaps > 1 else ""
            logger.warning(f"{self.name}: {where}, {what} removed before they were read{so_far}: {self._advice}")

    def take_lost(self) -> int:
        """Return how many messages were reported as lost since the last call."""
        lost, self._lost = self._lost, 0
        return lost


def blocks_of(source: MessageSource) -> Iterator[list[tuple[Any, Any]]]:
    """Returns the messages of any source as :class:`BlockSource` does."""
    if isinstance(source, BlockSource):
        return source.blocks()
    return ([] if found is None else [found] for found in source)


def describe_source(source: Any) -> str:
    """Returns the name of a source for messages to the user, without its secrets."""
    return redact(os.fspath(source)) if isinstance(source, str | os.PathLike) else type(source).__name__


def decode_line(line: bytes, *, first: bool = False) -> str | bytes:
    """Returns a line without its end, as text if it is valid UTF-8.

    Args:
        first: Whether it is the first one of a file. That may begin with a byte order mark, which is no part of it.
    """
    line = (line.removeprefix(BOM_UTF8) if first else line).rstrip(b"\r\n")
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line
