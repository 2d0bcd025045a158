"""Leaves out malformed and repeated messages, and counts them and late ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.streams.findings import KEY_SIZE, NO_KEY, Finding
from stretto.streams.stream import MessageStream

_MAX_IN_A_ROW: Final = 100
"""The number of malformed messages in a row after which the training ends with an error."""
_REMEMBERED_KEYS: Final = 10_000
"""The number of latest messages among which repeated ones are found."""
_MAX_NAMED: Final = 3
"""The number of messages of each kind that are named one by one. Then each tenfold number is reported."""


class MessageCounts(msgspec.Struct, frozen=True, array_like=True):
    """How many messages were not ordinary ones.

    Attributes:
        malformed: ``parse`` raised an exception, or the sample had another shape than the others. They are left out.
        repeated: One of the messages before had the same key. They are left out.
        late: They were older than an earlier message by more than ``late_after`` seconds. They are trained.
        lost: Redis or Kafka removed them before they were read.
    """

    malformed: int = 0
    repeated: int = 0
    late: int = 0
    lost: int = 0

    def __str__(self) -> str:
        return f"{self.malformed:,} malformed, {self.repeated:,} repeated, {self.late:,} late, {self.lost:,} lost"


class ScreeningState(msgspec.Struct, frozen=True, array_like=True):
    """What is known about earlier messages.

    Attributes:
        counts: What was found so far.
        newest: The latest time of a message; None if there is none.
        keys: The hashed keys of the latest messages, one after the other.
        shape: The shape that samples must have; None if it is not known.
        malformed_in_a_row: How many of the latest messages were malformed.
    """

    counts: MessageCounts = MessageCounts()
    newest: float | None = None
    keys: bytes = b""
    shape: str | None = None
    malformed_in_a_row: int = 0


class Screening:
    """Decides about one message after the other. All agents do that, and come to the same result.

    Args:
        stream: Where they come from.
        state: What is known about earlier messages.

    Attributes:
        shape: The shape that samples must have; None if it is not known.
    """

    def __init__(self, stream: MessageStream, state: ScreeningState) -> None:
        self._stream = stream
        self._positions: Sequence[Any] | None = None
        self._newest, self.shape = state.newest, state.shape
        self._counts = msgspec.structs.asdict(state.counts)
        keys = state.keys
        self._keys = dict.fromkeys(keys[i : i + KEY_SIZE] for i in range(0, len(keys), KEY_SIZE))
        self._malformed_in_a_row = state.malformed_in_a_row

    @property
    def counts(self) -> MessageCounts:
        """What was found so far."""
        return MessageCounts(**self._counts)

    @property
    def state(self) -> ScreeningState:
        """What is known about the messages so far."""
        return ScreeningState(self.counts, self._newest, b"".join(self._keys), self.shape, self._malformed_in_a_row)

    def on_ordinary(self) -> None:
        """Messages were found in which there is nothing to decide about."""
        self._malformed_in_a_row = 0

    def on_lost(self, count: int) -> None:
        """The source has removed ``count`` messages before they were read."""
        self._counts["lost"] += count

    def select(self, findings: Sequence[Finding], positions: Sequence[Any] | None) -> list[int]:
        """Return the indices of the messages that are to be trained.

        Args:
            findings: What was found out about each message.
            positions: The position after each message, which names it in warnings. None: another agent warns.

        Raises:
            DataError: Too many messages in a row are malformed.
        """
        if self.shape is None:  # (the most frequent one among the first messages)
            shapes = Counter(finding.shape for finding in findings if not finding.error)
            self.shape = shapes.most_common(1)[0][0] if shapes else None
        self._positions = positions
        return [i for i, finding in enumerate(findings) if self._accepts(i, finding)]

    def _accepts(self, index: int, finding: Finding) -> bool:
        error = finding.error
        if not error and finding.shape != self.shape:
            error = f"its sample is {finding.shape}, and that of others {self.shape}"
        if error:
            self._on_malformed(index, error)
            return False
        self._malformed_in_a_row = 0
        if finding.key != NO_KEY and self._is_repeated(finding.key):
            self._count("repeated", index, "is left out: one before has the same key")
            return False
        if finding.time is not None:
            newest = finding.time if self._newest is None else self._newest
            if finding.time < newest - self._stream.late_after:
                self._count("late", index, f"is trained: {newest - finding.time:.0f} s older than another one")
            self._newest = max(newest, finding.time)
        return True

    def _on_malformed(self, index: int, error: str) -> None:
        self._count("malformed", index, f"is left out: {error}")
        self._malformed_in_a_row += 1
        if self._malformed_in_a_row >= _MAX_IN_A_ROW:
            raise DataError(
                f"{self._stream.name}: {_MAX_IN_A_ROW} messages in a row are malformed, the last one because of "
                f"{error}: make parse fit the messages, or the messages fit parse"
            )

    def _count(self, kind: str, index: int, what: str) -> None:
        self._counts[kind] += 1
        count = self._counts[kind]
        if self._positions is None:
            return
        if count <= _MAX_NAMED:
            logger.warning(f"{self._stream.name}: the {kind} message that ends at {self._positions[index]} {what}")
        elif str(count).rstrip("0") == "1":
            logger.warning(f"{self._stream.name}: {count:,} messages were {kind} so far")

    def _is_repeated(self, key: bytes) -> bool:
        if key in self._keys:
            return True
        self._keys[key] = None
        if len(self._keys) > _REMEMBERED_KEYS:
            del self._keys[next(iter(self._keys))]
        return False
