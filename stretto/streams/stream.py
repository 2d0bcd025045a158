"""Describes a stream of messages: the source, and how its messages become samples."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Any

from torch.utils.data import IterableDataset

from stretto.core.redaction import redact
from stretto.errors import UsageError
from stretto.streams.addresses import open_source
from stretto.streams.source import MessageSource, Start, describe_source


class MessageStream(IterableDataset[Any]):
    """What ``agent.stream()`` reads, as the dataset of a loader. It does not change while it is read.

    Args:
        source: An address or a :class:`~stretto.streams.source.MessageSource`.
        start: Where to start without a checkpoint.
        parse: Makes a sample from a message. If it raises an exception, the message is malformed.
        key: Returns what identifies a message. If a later one has the same, it is a repeated one. None: nothing does.
        time: Returns the time of a message in seconds.
        late_after: A message is late if it is older than an earlier one by more than this many seconds.
        same_shape: Whether all samples must have the same structure, shapes and types.
        max_wait: Seconds after the first message of a batch, when the batch is trained even if it is smaller.
        idle_timeout: Seconds without a message after which the loop ends. None: never.

    Raises:
        UsageError: The source does not exist, or a time is negative.
    """

    def __init__(
        self,
        source: Any,
        start: Start = "earliest",
        *,
        parse: Callable[[Any], Any] | None = None,
        key: Callable[[Any], Any] | None = None,
        time: Callable[[Any], float] | None = None,
        late_after: float = 60.0,
        same_shape: bool = True,
        max_wait: float = 1.0,
        idle_timeout: float | None = None,
    ) -> None:
        if max_wait < 0 or late_after < 0 or (idle_timeout is not None and idle_timeout < 0):
            raise UsageError("max_wait, late_after and idle_timeout are seconds, and must not be negative")
        self.name = describe_source(source)
        self.is_own_object = not isinstance(source, str | os.PathLike)
        self.address = id(source) if self.is_own_object else os.fspath(source)
        self.start, self.late_after, self.same_shape = start, late_after, same_shape
        self.max_wait, self.idle_timeout = max_wait, idle_timeout
        self.parse, self.key, self.time = parse or _unchanged, key, time
        open_source(source, start)  # (so that all agents notice a wrong address before they train)
        self.open: Callable[[], MessageSource] = lambda: open_source(source, start)

    def describe_error(self, error: Exception) -> str:
        """Returns the type and the text of an error of the source, without the secrets of its address."""
        return redact(str(self.address), f"{type(error).__name__}: {error}")

    def __iter__(self) -> Iterator[Any]:
        raise UsageError(
            f"{self.name} is read once, by the training loop: evaluate the model on each batch before it learns from "
            "it, with stream.evaluate(loss)"
        )


def _unchanged(message: Any) -> Any:
    return message
