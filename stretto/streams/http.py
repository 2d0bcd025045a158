"""An HTTP endpoint as a source, which sends one message a line, or server-sent events."""

from __future__ import annotations

import time
from base64 import b64encode
from collections.abc import Iterator
from http.client import HTTPException, HTTPResponse
from itertools import chain
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import unquote, urlsplit
from urllib.request import Request, urlopen
from zlib import crc32

from stretto.core.logging import logger
from stretto.errors import UsageError
from stretto.streams.source import Start, decode_line, describe_source

_SILENCE: Final = 60.0
"""Seconds without a byte after which the connection is made anew, since the server may be gone."""
_BLOCK: Final = 1 << 20
_INTERVAL: Final = 1.0
"""Seconds between the end of a response and the next request."""


class HttpLines:
    """Yields the lines of a response, or the data of its events (``text/event-stream``).

    The position of an event is its id, that of a line is the number of bytes up to its end, with a checksum of the
    first line. To continue, the request has the header ``Last-Event-ID``, or ``Range``. Many servers ignore ``Range``
    and send the whole file again: what was read before is skipped. Others send what they have at that moment. If the
    server supports neither header, the end of the response is the end of the stream. A user and a password in the
    address are sent by basic authentication.
    """

    def __init__(self, address: str, start: Start) -> None:
        if start != "earliest":
            raise UsageError(f"start={start!r}: an HTTP server decides itself with which message it starts")
        self._name, parts = describe_source(address), urlsplit(address)
        user, _, host = parts.netloc.rpartition("@")
        self._url = parts._replace(netloc=host).geturl()
        self._login = f"{unquote(parts.username or '')}:{unquote(parts.password or '')}" if user else ""
        self._position: dict[str, Any] = {}

    def seek(self, position: Any) -> None:
        """See :class:`~stretto.streams.source.MessageSource`."""
        self._position = dict(position or {})

    def __iter__(self) -> Iterator[tuple[Any, Any] | None]:
        continues = True
        while continues:
            try:
                with urlopen(self._request(), timeout=_SILENCE) as response:
                    if response.headers.get_content_type() == "text/event-stream":
                        yield from self._read_events(response)
                    else:
                        grows = response.status == 206 or response.headers.get("Accept-Ranges") == "bytes"
                        yield from self._read_lines(response, grows=grows)
                        continues = grows
            except HTTPError as e:
                if e.code != 416:  # (this answer to a Range means that nothing has been added)
                    raise
                self._check_length(e.headers.get("Content-Range", "").rpartition("/")[2])
            except HTTPException as e:
                raise ConnectionError(f"the connection ended within a message: {e!r}") from e
            except TimeoutError:
                pass
            yield None
            time.sleep(_INTERVAL)

    def _request(self) -> Request:
        headers = {"Accept": "text/event-stream, application/x-ndjson, */*", "Accept-Encoding": "identity"}
        if self._position.get("event") is not None:
            headers["Last-Event-ID"] = self._position["event"]
        elif self._position.get("bytes"):
            headers["Range"] = f"bytes={self._position['bytes']}-"
        request = Request(self._url, headers=headers)
        if self._login:  # (a redirection may lead to another server, which must not get the password)
            request.add_unredirected_header("Authorization", f"Basic {b64encode(self._login.encode()).decode()}")
        return request

    def _check_length(self, length: str) -> None:
        """Start again if the file has fewer bytes than were read."""
        if length.isdigit() and int(length) < self._position.get("bytes", 0):
            logger.warning(f"{self._name} is shorter than before: it is read from its beginning")
            self._position = {}

    def _read_lines(self, response: HTTPResponse, *, grows: bool) -> Iterator[tuple[Any, Any] | None]:
        """Yields the lines of a response. ``grows``: the end of the last line may come with the next response."""
        offset, lines = self._position.get("bytes", 0), iter(response)
        if offset and response.status != 206:
            offset, lines = self._skip_known(response, offset)
        for line in lines:
            if not line.endswith(b"\n") and (response.length or grows):
                break
            first_line = self._position["first"] if offset else crc32(line)
            offset += len(line)
            self._position = {"bytes": offset, "first": first_line}
            text = decode_line(line, first=offset == len(line))
            if text:
                yield self._position, text
        if response.length:
            raise ConnectionError("the connection ended before the response")

    def _skip_known(self, response: HTTPResponse, offset: int) -> tuple[int, Iterator[bytes]]:
        """Returns the offset in a response that does not begin there, and the lines from there on."""
        length, first_line = response.length, response.readline()
        if length is not None and length >= offset and crc32(first_line) == self._position["first"]:
            left = offset - len(first_line)
            while left:
                left -= len(response.read(min(left, _BLOCK))) or left
            return offset, iter(response)
        logger.warning(
            f"{self._name} cannot continue at a position: messages may be missing or repeated. "
            "Serve events with ids, or answer requests with Range"
        )
        return 0, chain([first_line] if first_line else [], response)

    def _read_events(self, response: HTTPResponse) -> Iterator[tuple[Any, Any] | None]:
        """Yields the events as the HTML standard defines them (9.2, Server-sent events)."""
        data, last_id = list[str](), self._position.get("event")
        for line in response:
            text = line.decode(errors="replace").rstrip("\r\n")
            name, _, value = text.partition(":")
            value = value.removeprefix(" ")
            if name == "data":
                data.append(value)
            elif name == "id":
                last_id = value
            elif not text:  # (an empty line ends an event)
                self._position = {"event": last_id}
                if data:
                    yield self._position, "\n".join(data)
                data.clear()
            else:
                yield None
