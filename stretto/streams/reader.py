"""Reads a source in a thread, so that messages are there when the next batch is due.

The thread only reads. What ``parse`` does takes the interpreter, which the training needs meanwhile, so samples are
made where they are trained (:mod:`~stretto.streams.findings`).
"""

from __future__ import annotations

import time
from collections import deque
from threading import TIMEOUT_MAX, Condition, Thread
from typing import Any, Final, NamedTuple

import msgspec

from stretto.core.logging import logger
from stretto.errors import DataError, StrettoError, UsageError
from stretto.streams.source import BrokerSource, blocks_of
from stretto.streams.stream import MessageStream

_PATIENCE: Final = 30.0
"""Seconds for which a source that has never answered is tried again."""
_LONG_PATIENCE: Final = 600.0
"""The same for a source that has answered before: it may be restarted or repaired."""
_PAUSE: Final = 0.5
"""Seconds between two attempts."""
_COMMIT_PAUSE: Final = 10.0
"""Seconds without a commit after one has failed."""
_MAX_BYTES: Final = 32 << 20
"""Bytes that are read ahead."""
_NOBODY_WAITS: Final = 1 << 62

_encode = msgspec.msgpack.Encoder().encode


class Message(NamedTuple):
    """A message that was read.

    Attributes:
        position: The position after it.
        arrived: When it was read.
        encoded: The message as MessagePack.
        lost: How many messages before it the source has removed before they were read.
    """

    position: Any
    arrived: float
    encoded: bytes
    lost: int = 0


class MessageReader:
    """Reads ahead of the training, from a position on.

    Args:
        stream: What to read.
        position: The position after the last message that is known; None at the beginning.
        capacity: The number of messages to read ahead.
        previous: The reader before this one. An object of the user is read by one thread at a time, and may still wait
            for the message with which that thread ends.

    Attributes:
        opened_at: When the source was ready to be read; None before.
        reached_at: When it answered for the first time; None before.
        quiet_at: When a broker last said that it has no message; None if the source is no broker.
        failure: Why the source cannot be reached at the moment.
    """

    def __init__(
        self, stream: MessageStream, position: Any, capacity: int, previous: MessageReader | None = None
    ) -> None:
        self._stream, self._position, self._capacity = stream, position, capacity
        self._previous = previous
        self.opened_at: float | None = None
        self.reached_at: float | None = None
        self.quiet_at: float | None = None
        self.failure: OSError | None = None
        self._least = 1
        self._messages: deque[Message] = deque()
        self._nbytes = 0
        self._wanted = _NOBODY_WAITS
        """The number of messages for which the training waits."""
        self._changed = Condition()
        self._ended = self._closed = False
        self._error: Exception | None = None
        self._trained: Any = None
        self._commit_failed_at: float | None = None
        self._thread = Thread(target=self._run, name=f"reads {stream.name}", daemon=True)
        self._thread.start()

    def keep_at_least(self, count: int) -> None:
        """Read ``count`` messages ahead, however large they are."""
        with self._changed:
            self._least = count
            self._changed.notify_all()

    def wait(self, count: int, until: float) -> int:
        """Wait for ``count`` messages, at most until this time. Return how many there are."""
        with self._changed:
            self._wanted = count
            self._changed.wait_for(
                lambda: len(self._messages) >= count or self._ended,
                min(max(0.0, until - time.monotonic()), TIMEOUT_MAX),
            )
            self._wanted = _NOBODY_WAITS
            return len(self._messages)

    def take(self, count: int) -> list[Message]:
        """Return up to ``count`` messages that are there."""
        with self._changed:
            taken = [self._messages.popleft() for _ in range(min(count, len(self._messages)))]
            self._nbytes -= sum([len(message.encoded) for message in taken])
            self._changed.notify_all()
            return taken

    @property
    def oldest_arrival(self) -> float:
        """When the next message to be taken was read."""
        return self._messages[0].arrived

    @property
    def ended(self) -> bool:
        """Whether the source has ended, and all of its messages were taken.

        Raises:
            DataError: It has ended because it cannot be read.
        """
        if not self._ended or self._messages:
            return False
        if self._error is not None:
            raise self._error
        return True

    def commit(self, position: Any) -> None:
        """Tell the source that everything up to ``position`` is trained. The thread does it before its next message."""
        with self._changed:
            self._trained = position

    def close(self) -> None:
        """Stop reading. If the source waits for a message at the moment, its thread ends with that message."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._thread.join(2.0)

    # In the thread

    def _run(self) -> None:
        source: Any = None
        previous, self._previous = self._previous, None
        if previous is not None and self._stream.is_own_object:
            previous._thread.join()
        try:
            source = self._stream.open()
            self._read_patiently(source)
        except StrettoError as e:
            self._error = e
        except Exception as e:
            self._error = cannot_read(self._stream, e)
        with self._changed:
            self._ended = True
            self._changed.notify_all()
        with self._changed:  # (the last step may not be trained yet)
            self._changed.wait_for(lambda: self._closed)
        self._commit(source)
        if hasattr(source, "close"):
            source.close()

    def _read_patiently(self, source: Any) -> None:
        """Read until the source ends. If it cannot be reached, try again for a while."""
        failing_since: float | None = None
        is_broker = isinstance(source, BrokerSource)
        self.quiet_at = 0.0 if is_broker else None
        while not self._closed:
            position = self._position
            try:
                # Once it is open, a start at "latest" would leave out what has come meanwhile.
                if position is not None or self.opened_at is None:
                    source.seek(position)
                    self.opened_at = self.opened_at or time.monotonic()
                for block in blocks_of(source):
                    if block:
                        self._add(block, source.take_lost() if is_broker else 0)
                    elif is_broker:
                        self.quiet_at = time.monotonic()
                    if failing_since is not None:
                        logger.info(f"{self._stream.name} can be read again")
                    failing_since = self.failure = None
                    self.reached_at = self.reached_at or time.monotonic()
                    if self._trained is not None and self._may_commit():
                        self._commit(source)
                    if self._must_stop():
                        break
                return
            except OSError as e:
                now, self.failure = time.monotonic(), e
                if failing_since is None:
                    reason = self._stream.describe_error(e)
                    logger.warning(f"{self._stream.name} cannot be read at the moment, and is tried again: {reason}")
                    failing_since = now
                if now - failing_since > (_PATIENCE if self.reached_at is None else _LONG_PATIENCE):
                    raise
                with self._changed:
                    self._changed.wait_for(lambda: self._closed, _PAUSE)

    def _must_stop(self) -> bool:
        return self._closed

    def _add(self, block: list[tuple[Any, Any]], lost: int) -> None:
        arrived = time.monotonic()
        try:
            messages = [Message(position, arrived, _encode(message)) for position, message in block]
        except TypeError as e:
            raise UsageError(
                f"{self._stream.name} yielded a message that cannot be sent to other agents ({e}): yield texts, bytes, "
                "numbers, or lists and dicts of these, and make tensors in parse"
            ) from e
        if lost:
            messages[0] = messages[0]._replace(lost=lost)
        self._position = block[-1][0]
        with self._changed:
            if not self._has_space(1):
                self._changed.wait_for(lambda: self._has_space(2) or self._closed)  # (then fill it again at once)
            self._messages += messages
            self._nbytes += sum([len(message.encoded) for message in messages])
            if len(self._messages) >= self._wanted:
                self._changed.notify_all()

    def _has_space(self, parts: int) -> bool:
        """Whether less than one of ``parts`` parts of the space is used."""
        count = len(self._messages)
        return count < self._least or (count * parts < self._capacity and self._nbytes * parts < _MAX_BYTES)

    def _may_commit(self) -> bool:
        return self._commit_failed_at is None or time.monotonic() - self._commit_failed_at > _COMMIT_PAUSE

    def _commit(self, source: Any) -> None:
        """Tell the source what is trained. If it refuses, training continues: checkpoints have the position."""
        position = self._trained
        if position is None or not hasattr(source, "commit"):
            return
        try:
            source.commit(position)
        except Exception as e:  # (each client raises errors of its own)
            if self._commit_failed_at is None:
                logger.warning(
                    f"{self._stream.name}: what is trained is not committed: {self._stream.describe_error(e)}. "
                    'Training continues, and checkpoints have the position; start="committed" would repeat messages'
                )
            self._commit_failed_at = time.monotonic()
            return
        self._commit_failed_at = None
        with self._changed:
            self._trained = None if self._trained is position else self._trained


def cannot_read(stream: MessageStream, cause: Exception) -> DataError:
    """Return the error for a source that cannot be read."""
    error = DataError(f"{stream.name} cannot be read: {stream.describe_error(cause)}")
    error.__cause__ = cause if stream.is_own_object else None  # (a client's error may quote a password)
    return error
