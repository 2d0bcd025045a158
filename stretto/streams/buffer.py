"""The messages that all agents have received and that are not trained yet.

The first agent takes what has arrived, and sends it to all. Each agent examines a part of it, and makes the samples.
When all know the result, they leave out malformed and repeated messages, and number the others.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from stretto.core.decoding import decode_msgpack
from stretto.errors import DataError, StrettoError
from stretto.streams.findings import Findings, examine
from stretto.streams.intake import Intake, Window
from stretto.streams.reader import Message, MessageReader
from stretto.streams.screening import MessageCounts, Screening, ScreeningState
from stretto.streams.stream import MessageStream


class Untrained(msgspec.Struct, frozen=True, array_like=True):
    """Messages that all agents have, and that are not trained.

    Attributes:
        messages: The messages as MessagePack.
        position: The position in the source after them.
        screening: What was found up to there.
        due: Whether they are to be trained now, although they are too few for a whole step.
    """

    messages: list[bytes] = []
    position: Any = None
    screening: ScreeningState = ScreeningState()
    due: bool = False


class BufferState(msgspec.Struct, frozen=True, array_like=True):
    """The saved state of a :class:`MessageBuffer`.

    Attributes:
        first: The number of the first message in ``window``.
        window: The messages that are not trained, and the position after them.
    """

    first: int
    window: Untrained


class MessageBuffer:
    """Numbers messages in the order in which all agents receive them.

    Attributes:
        end: The number of the next message that will be received.
        due: Whether the messages are to be trained now, although they are too few for a whole step.
    """

    def __init__(self, stream: MessageStream) -> None:
        self._stream = stream
        self._first = self.end = 0
        self.due = False
        self._messages: list[bytes] = []
        self._samples: dict[int, Any] = {}
        """Samples that were made when this agent examined the messages."""
        self._position: Any = None
        self._screening = Screening(stream, ScreeningState())
        self._intake: Intake | None = None
        self._offered: tuple[bytes, list[Message]] | None = None
        """What this agent sends as the first one, and the messages in it."""
        self._boundaries: deque[tuple[int, Any]] = deque()
        """Numbers of messages, each with the position before it. The first agent knows that of each message, and the
        others the last one of each window."""
        self._uncommitted: Any = None
        """The position up to which all is trained, if this agent has not told the source."""
        self._last_reader: MessageReader | None = None

    @property
    def counts(self) -> MessageCounts:
        """What was found among the messages that all agents know."""
        return self._screening.counts

    def follow(self, stream: MessageStream) -> None:
        """Read on as this stream says, which has the same source."""
        if stream.parse is not self._stream.parse:
            self._samples.clear()
        self._stream, self._screening = stream, Screening(stream, self._screening.state)

    def sample(self, number: int) -> Any:
        """Return the sample of a message.

        Raises:
            DataError: ``parse`` fails here, but did not at another agent.
        """
        if number in self._samples:
            return self._samples.pop(number)
        findings, (sample,) = examine(self._stream, [self._messages[number - self._first]])
        error = findings.kinds[0][2]
        if error:
            raise DataError(
                f"{self._stream.name}: parse fails here, and did not at another agent, with {error}. It must do the "
                "same at all agents"
            )
        return sample

    def offer(self, step_size: int, waiting: int, wants_checkpoint: Callable[[], bool]) -> bytes:
        """Wait for messages, and return what the first agent sends to all. See :meth:`Intake.next_window`."""
        if self._offered is None:
            if self._intake is None:
                self._intake = Intake(self._stream, self._position, step_size, self._last_reader)
            try:
                window, messages = self._intake.next_window(step_size, waiting, wants_checkpoint)
            except StrettoError as e:
                return msgspec.msgpack.encode(Window(error=str(e)))
            self._offered = msgspec.msgpack.encode(window), messages
        return self._offered[0]

    def open(self, data: bytes) -> Window:
        """Return what the first agent has sent.

        Raises:
            DataError: The source cannot be read.
        """
        window = decode_msgpack(data, Window)
        if window.error:
            raise DataError(window.error)
        if self._offered is None or self._offered[0] != data:
            self._stop_reading()  # (another agent reads)
        return window

    def add(
        self,
        window: Window,
        parts: Sequence[Sequence[int]],
        findings: Sequence[Findings],
        samples: dict[int, Any],
        trained: int,
    ) -> None:
        """Add the messages of a window that are to be trained.

        Args:
            parts: The indices of the messages that each agent has examined.
            findings: What each agent has found out about them.
            samples: The samples that this agent has made, by the index of the message.
            trained: The number of the first message that is not trained. Those before are dropped.

        Raises:
            DataError: Too many messages are malformed.
        """
        offered, self._offered = self._offered, None
        self._drop(trained)
        self._screening.on_lost(window.lost)
        accepted = self._select(parts, findings, offered[1] if offered is not None else None)
        for number, index in enumerate(accepted, self.end):
            if index in samples:
                self._samples[number] = samples[index]
            if offered is not None:
                self._boundaries.append((number + 1, offered[1][index].position))
        self._messages += [window.messages[index] for index in accepted]
        self.end += len(accepted)
        self._position, self.due = window.position, window.due
        self._boundaries.append((self.end, window.position))
        if window.ended and self.counts.malformed and not self.end:
            raise DataError(
                f"{self._stream.name}: all {self.counts.malformed:,} messages are malformed; the lines above say why"
            )

    def _select(
        self, parts: Sequence[Sequence[int]], findings: Sequence[Findings], read: list[Message] | None
    ) -> Sequence[int]:
        """Return the indices of the messages to train. ``read``: the messages, at the agent that reads the source."""
        count = sum(map(len, parts))
        if all(found.are_ordinary(self._screening.shape) for found in findings):
            if count:
                self._screening.on_ordinary()
            return range(count)
        found_for = {
            i: one for part, found in zip(parts, findings, strict=True) for i, one in zip(part, found, strict=True)
        }
        in_order = [found_for[i] for i in range(count)]
        return self._screening.select(in_order, None if read is None else [message.position for message in read])

    def commit(self, trained: int) -> None:
        """Let the source know what is trained, if this agent reads it: all messages with numbers below ``trained``."""
        while self._boundaries and self._boundaries[0][0] <= trained:
            self._uncommitted = self._boundaries.popleft()[1]
        if self._uncommitted is not None and self._intake is not None:
            # (in the form in which seek() receives it: tuples become lists)
            self._intake.reader.commit(msgspec.msgpack.decode(msgspec.msgpack.encode(self._uncommitted)))
            self._uncommitted = None

    def close(self, trained: int) -> None:
        """Stop reading, until messages are needed again."""
        self.commit(trained)
        self._stop_reading()

    def state(self, trained: int) -> bytes:
        """Return the messages with numbers from ``trained`` on, and where the source continues after them."""
        untrained = Untrained(self._messages[trained - self._first :], self._position, self._screening.state, self.due)
        return msgspec.msgpack.encode(BufferState(trained, untrained))

    def load(self, state: bytes) -> None:
        """Continue from what :meth:`state` returned."""
        loaded = decode_msgpack(state, BufferState)
        if loaded.window.position != self._position:
            self._stop_reading()
        self._first, self._messages = loaded.first, list(loaded.window.messages)
        self.end, self.due = self._first + len(self._messages), loaded.window.due
        self._position, self._screening = loaded.window.position, Screening(self._stream, loaded.window.screening)
        self._samples.clear()
        self._boundaries, self._uncommitted = deque([(self.end, self._position)]), None

    def _drop(self, trained: int) -> None:
        del self._messages[: trained - self._first]
        self._first = trained
        self._samples = {number: sample for number, sample in self._samples.items() if number >= trained}

    def _stop_reading(self) -> None:
        self._offered = None
        if self._intake is not None:
            self._last_reader = self._intake.reader
            self._last_reader.close()
            self._intake = None
