"""Takes messages from the source, at the agent that reads it, when all agents need the next ones."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, Final, Literal

import msgspec

from stretto.core.logging import logger
from stretto.streams.reader import Message, MessageReader, cannot_read
from stretto.streams.stream import MessageStream

_MAX_STEPS: Final = 16
"""Steps in a window."""
_MAX_BYTES: Final = 4 << 20
"""Bytes in a window of more than one step."""
_POLL: Final = 0.1
"""Seconds between two looks whether the source has ended, or is silent for too long."""
_CONNECTING: Final = 5.0
"""Seconds in which a source is expected to answer for the first time, also if ``idle_timeout`` is shorter."""
_SILENCE: Final = 60.0
"""Seconds without a message after which the user is told that the agents wait."""
_QUIET: Final = 1.0
"""Seconds without a message after which a checkpoint is written, since the agents have nothing else to do."""

_PULSE: Final = 2.0
"""Seconds after which the others hear from an agent that waits for messages. Later they would report it as slow."""


class Window(msgspec.Struct, frozen=True, array_like=True):
    """What the first agent sends to all.

    A window may hold the messages of several steps, so agents that cannot keep up with the source need few of these
    exchanges.

    Attributes:
        messages: The messages as MessagePack.
        position: The position in the source after them.
        due: Whether they are to be trained now, although they are too few for a whole step.
        ended: Whether no more follow.
        quiet: Whether nothing has arrived for a while, so that a checkpoint can be written.
        error: Why the source cannot be read.
        lost: How many messages before and between them the source has removed before they were read.
    """

    messages: list[bytes] = []
    position: Any = None
    due: bool = False
    ended: bool = False
    quiet: bool = False
    error: str = ""
    lost: int = 0


class Intake:
    """Reads the source from a position on.

    Args:
        previous: The reader before this one, if there was one.

    Attributes:
        reader: Reads ahead.
    """

    def __init__(self, stream: MessageStream, position: Any, step_size: int, previous: MessageReader | None) -> None:
        self._stream, self._position = stream, position
        self.reader = MessageReader(stream, position, 2 * _MAX_STEPS * step_size, previous)
        self._last_arrival = self._waiting_since = time.monotonic()
        self._told = False

    def next_window(
        self, step_size: int, waiting: int, wants_checkpoint: Callable[[], bool]
    ) -> tuple[Window, list[Message]]:
        """Wait for messages, and return them.

        Waits until there are enough for a step, or until the first one has waited for ``max_wait`` seconds. If several
        steps have arrived, returns all of them. If it takes long, returns none, and is called again.

        Args:
            step_size: The number of messages in a step.
            waiting: The number of messages that the agents have already, too few for a step.
            wants_checkpoint: Returns whether the present state is worth saving.

        Raises:
            DataError: The source cannot be read.
        """
        self.reader.keep_at_least(step_size)
        if not waiting:
            found = self._wait_for_first(wants_checkpoint)
            if found != "message":
                return Window([], self._position, due=True, ended=found == "end", quiet=found == "quiet"), []
            self._waiting_since = self.reader.oldest_arrival
        missing, due_at, pulse_at = step_size - waiting, self._waiting_since + self._patience, time.monotonic() + _PULSE
        is_due = self.reader.wait(missing, min(due_at, pulse_at)) < missing
        if is_due and pulse_at <= time.monotonic() < due_at:
            return Window([], self._position, quiet=wants_checkpoint()), []
        taken = self.reader.take(missing)
        if not is_due:
            taken += self._take_further_steps(step_size, sum(len(message.encoded) for message in taken))
        if taken:
            self._position, self._last_arrival, self._told = taken[-1].position, taken[-1].arrived, False
        lost = sum([message.lost for message in taken])
        return Window([message.encoded for message in taken], self._position, is_due, lost=lost), taken

    def _take_further_steps(self, step_size: int, nbytes: int) -> list[Message]:
        taken: list[Message] = []
        while len(taken) < (_MAX_STEPS - 1) * step_size and nbytes < _MAX_BYTES:
            if self.reader.wait(step_size, 0.0) < step_size:
                break  # (the rest waits for more)
            taken += self.reader.take(step_size)
            nbytes += sum(len(message.encoded) for message in taken[-step_size:])
            self._waiting_since = taken[-1].arrived
        return taken

    @property
    def _patience(self) -> float:
        idle_timeout = self._stream.idle_timeout
        return min(self._stream.max_wait, float("inf") if idle_timeout is None else idle_timeout)

    def _wait_for_first(self, wants_checkpoint: Callable[[], bool]) -> Literal["message", "end", "quiet", "nothing"]:
        """Wait for a message. It is the end if none will come, or if none has come for ``idle_timeout`` seconds."""
        began = time.monotonic()
        while not self.reader.wait(1, time.monotonic() + min(_POLL, self._stream.idle_timeout or _POLL)):
            now = time.monotonic()
            if self.reader.ended or self._is_idle(now):
                return "end"
            if now > self._last_arrival + _QUIET and wants_checkpoint():
                return "quiet"
            if not self._told and now > self._last_arrival + _SILENCE:
                self._told = True
                logger.info(f"no message from {self._stream.name} for {_SILENCE:.0f} s: the agents wait for the next")
            if now > began + _PULSE:
                return "nothing"
        return "message"

    def _is_idle(self, now: float) -> bool:
        """Whether the source was silent for ``idle_timeout`` seconds.

        Raises:
            DataError: It could not be reached in that time, so nobody knows.
        """
        idle_timeout = self._stream.idle_timeout
        if idle_timeout is None:
            return False
        opened_at, reached_at, failure = self.reader.opened_at, self.reader.reached_at, self.reader.failure
        silent = now - max(self._last_arrival, opened_at or 0.0, reached_at or 0.0)  # (the first answer may be slow)
        if failure is None and self.reader.quiet_at is not None:  # (a broker that does not answer may be gone)
            return self.reader.quiet_at >= now - silent + idle_timeout
        if failure is None:
            return opened_at is not None and silent >= (
                max(idle_timeout, _CONNECTING) if reached_at is None else idle_timeout
            )
        if reached_at is not None:
            self._last_arrival = now  # (an interruption is no silence, and the reader knows when it takes too long)
        elif silent >= idle_timeout:
            raise cannot_read(self._stream, failure)
        return False
