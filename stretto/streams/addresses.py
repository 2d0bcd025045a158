"""Opens sources of messages by their addresses."""

from __future__ import annotations

import os
from typing import Any
from urllib.parse import urlsplit

from stretto.core.redaction import redact
from stretto.errors import UsageError
from stretto.streams.files import FileLines
from stretto.streams.http import HttpLines
from stretto.streams.kafka_topic import KafkaTopic
from stretto.streams.redis_stream import RedisStream
from stretto.streams.source import STARTS, MessageSource, Start


def open_source(source: Any, start: Start = "earliest") -> MessageSource:
    """Returns the source with this address, or ``source`` itself if it is an iterable object with positions.

    Raises:
        UsageError: It is neither, or ``start`` is not possible.
    """
    if start not in STARTS:
        raise UsageError(f"start={start!r} is unknown: use one of {', '.join(STARTS)}")
    if not isinstance(source, str | os.PathLike):
        return _check_own_source(source, start)
    address = os.fspath(source)
    try:
        return _open_address(address, start)
    except ValueError as e:
        raise UsageError(f"{redact(address)} is no valid address: {redact(address, str(e))}") from None


def _open_address(address: str, start: Start) -> MessageSource:
    match urlsplit(address).scheme if "://" in address else "file":
        case "file":
            return FileLines(address.removeprefix("file://"), start)
        case "http" | "https":
            return HttpLines(address, start)
        case "redis" | "rediss":
            return RedisStream(address, start)
        case "kafka":
            return KafkaTopic(address, start)
    raise UsageError(
        f"{redact(address)} cannot be read as a stream: use the path of a file, or an address that begins with "
        "http://, https://, redis://, rediss:// or kafka://"
    )


def _check_own_source(source: Any, start: Start) -> MessageSource:
    name = type(source).__name__
    if not (hasattr(source, "__iter__") and hasattr(source, "seek")):
        raise UsageError(
            f"{name} is no source of messages: it needs __iter__(), which yields (position, message), and "
            "seek(position), so that each message is trained exactly once. Data with an end belong in agent.shard()"
        )
    if start != "earliest":
        raise UsageError(f"start={start!r}: {name} decides itself where it starts, in seek(None)")
    own: MessageSource = source
    return own
