"""A Redis stream as a source."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode, urlsplit

from stretto.core.logging import logger
from stretto.core.optional_packages import needs_packages
from stretto.core.redaction import redact
from stretto.errors import DataError, UsageError
from stretto.streams.source import BrokerSource, Start

_COUNT: Final = 1000
"""Messages that are requested at once."""
_BLOCK: Final = 0.5
"""Seconds for which a request waits for messages."""
_TIMEOUT: Final = 10.0
"""Seconds for an answer of the server."""
_BEGINNING: Final = "0-0"
_ADVICE: Final = "keep more entries (MAXLEN, MINID), or train with more agents"


class RedisStream(BrokerSource):
    """Yields the entries of a stream, as dicts of field names to bytes.

    A position is the id of an entry, and how many entries the stream has had up to that one (None if unknown). From
    version 7 on, Redis counts the entries that were ever added, so this number tells how many were removed unread.

    What is trained is committed as the last delivered id of a consumer group, so ``XINFO GROUPS`` shows how far the
    training is. (The entries are read by ``XREAD``, since the training decides which agent gets which.)

    Args:
        address: ``redis://[user:password@]host[:port]/[database/]stream[?group=name&option=value]``. Other options go
            to the client, such as ``db`` and ``ssl_ca_certs``.
        start: Where to start without a checkpoint.
    """

    def __init__(self, address: str, start: Start) -> None:
        super().__init__(address, _ADVICE)
        parts = urlsplit(address)
        database, _, self._stream = parts.path.strip("/").rpartition("/")
        if not self._stream or not (database or "0").isdigit():
            raise UsageError(f"{self.name} names no stream: write redis://host:6379/stream")
        options = dict(parse_qsl(parts.query))
        self._group = options.pop("group", "stretto")
        if database and options.setdefault("db", database) != database:
            raise UsageError(f"{self.name} names two databases, in its path and as ?db=: name one")
        if "decode_responses" in options:
            raise UsageError(f"{self.name}: leave out decode_responses, and decode the bytes of an entry in parse")
        with needs_packages("reading from Redis", "redis"):
            import redis  # noqa: PLC0415
        self._redis = redis
        try:
            self._client = self._create_client(parts._replace(path="", query=urlencode(options)).geturl())
        except (TypeError, ValueError, redis.RedisError) as e:
            raise UsageError(f"redis-py does not take {self.name}: {redact(address, str(e))}") from None
        self._start, self._last_id = start, _BEGINNING
        self._count: int | None = None
        """How many entries the stream has had up to the last id."""
        self._may_inspect = True

    def _create_client(self, url: str) -> Any:
        client = self._redis.Redis.from_url(
            url,
            socket_timeout=_TIMEOUT,  # (else a server that is gone without a word looks like a quiet one)
            socket_connect_timeout=_TIMEOUT,
            retry=self._redis.retry.Retry(self._redis.backoff.NoBackoff(), 0),  # (the reader tries again)
        )
        pool = client.connection_pool
        connection = pool.connection_class(**pool.connection_kwargs)  # (checks the options, and does not connect)
        self._block_ms = max(1, round(1000 * min(_BLOCK, connection.socket_timeout / 2)))
        return client

    def seek(self, position: Any) -> None:
        """See :class:`~stretto.streams.source.MessageSource`."""
        self.take_lost()  # (they are found again)
        with self._connection_errors():
            if not self._client.exists(self._stream):
                database = self._client.connection_pool.connection_kwargs.get("db", 0)
                logger.warning(f"{self.name}: database {database} has no stream {self._stream} yet")
            self._last_id, self._count = self._first_position() if position is None else _parse_position(position)

    def blocks(self) -> Iterator[list[tuple[Any, Any]]]:
        """See :class:`~stretto.streams.source.BlockSource`."""
        while True:
            with self._connection_errors():
                entries = _entries_of(self._client.xread({self._stream: self._last_id}, _COUNT, self._block_ms))
                info = self._inspect()
            ids = [entry_id.decode() for entry_id, _ in entries]
            if info is not None:
                self._count_removed(ids, info)
            block = []
            for entry_id, (_, fields) in zip(ids, entries, strict=True):
                self._last_id, self._count = entry_id, None if self._count is None else self._count + 1
                message = {name.decode(errors="replace"): value for name, value in (fields or {}).items()}
                block.append(((entry_id, self._count), message))
            yield block

    def commit(self, position: Any) -> None:
        """Make this the last delivered id of the consumer group."""
        last_id, _ = _parse_position(position)
        try:
            self._client.xgroup_setid(self._stream, self._group, last_id)
        except self._redis.ResponseError as e:
            if not str(e).startswith("NOGROUP"):
                raise
            self._client.xgroup_create(self._stream, self._group, id=last_id)

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def _first_position(self) -> tuple[str, int | None]:
        if not self._client.exists(self._stream):
            return _BEGINNING, 0
        if self._start == "latest":
            latest = self._client.xinfo_stream(self._stream)
            return latest["last-generated-id"].decode(), latest.get("entries-added")
        if self._start == "committed":
            for group in self._client.xinfo_groups(self._stream):
                if group["name"].decode() == self._group:
                    return group["last-delivered-id"].decode(), None
        info = self._inspect() or {}
        return _BEGINNING, info["entries-added"] - info["length"] if "entries-added" in info else None

    def _inspect(self) -> dict[str, Any] | None:
        """Return what ``XINFO STREAM`` says; None if there is no stream, or the server does not tell."""
        try:
            return self._client.xinfo_stream(self._stream) if self._may_inspect else None
        except self._redis.exceptions.NoPermissionError:
            self._may_inspect = False
            logger.warning(f"{self.name}: allow XINFO, or entries that are removed before they are read go unnoticed")
        except self._redis.ResponseError as e:
            if "no such key" not in str(e):
                raise
        return None

    def _count_removed(self, ids: list[str], info: dict[str, Any]) -> None:
        """Report entries after the last id that are neither among the ``ids`` just read, nor in the stream."""
        added, newest = info.get("entries-added"), info["last-generated-id"].decode()
        oldest = _order(info["first-entry"][0].decode()) if info["length"] else None
        has_gap = _order(newest) > _order(self._last_id) and (oldest is None or oldest > _order(self._last_id))
        if added is not None and self._count is not None and added < self._count:  # (the stream was created anew)
            self._count = 0 if has_gap else None
        if has_gap and self._count is None and self._last_id != _BEGINNING:
            self.report_lost(None, f"after {self._last_id}")
        if added is None:
            return
        if has_gap:
            before = added - info["length"] - sum(oldest is None or _order(read) < oldest for read in ids)
        elif ids and ids[-1] == newest:  # (XDEL may have removed single ones)
            before = added - len(ids)
        else:
            return
        if self._count is not None and before > self._count:
            self.report_lost(before - self._count, f"after {self._last_id}")
        self._count = before

    @contextmanager
    def _connection_errors(self) -> Iterator[None]:
        """Raise the client's errors as ``ConnectionError`` if it is worth trying again."""
        try:
            yield
        except self._redis.AuthenticationError:
            advice = "write them as redis://user:password@host/stream, with special characters percent-encoded"
            raise DataError(f"{self.name} refuses the user or the password; {advice}") from None
        except (self._redis.ConnectionError, self._redis.TimeoutError) as e:
            raise ConnectionError(str(e)) from e


def _parse_position(position: Any) -> tuple[str, int | None]:
    """Return the id and the count. Checkpoints of older versions have only the id."""
    return (position, None) if isinstance(position, str) else (position[0], position[1])


def _order(entry_id: str) -> tuple[int, ...]:
    return tuple(map(int, entry_id.split("-")))


def _entries_of(answer: Any) -> list[tuple[bytes, dict[bytes, bytes] | None]]:
    """Return the entries in an answer to ``XREAD``, whose shape depends on the protocol and on redis-py's version."""
    if not answer:
        return []
    ((_, entries),) = answer.items() if isinstance(answer, dict) else answer
    is_nested = len(entries) == 1 and not isinstance(entries[0][0], bytes)
    return list(entries[0] if is_nested else entries)
