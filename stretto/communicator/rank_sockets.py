"""The sockets on which a communicator gets the requests of the ranks of ``stretto join``."""

from __future__ import annotations

import select
import socket
from contextlib import suppress
from typing import Final

from stretto.communicator.messages import OpenPort
from stretto.communicator.session_requests import SessionRequests
from stretto.hooks.encoding import decode, encode
from stretto.hooks.messages.transfers import Arrived
from stretto.transport.event_loop import EventLoop

_READ_BYTES: Final = 1 << 16


class RankSocket:
    """Serves one rank until that closes its end."""

    def __init__(self, loop: EventLoop, descriptor: int, request: OpenPort, requests: SessionRequests) -> None:
        self._loop = loop
        self._socket = socket.socket(fileno=descriptor)
        self._socket.settimeout(None)
        self._carry_out = requests.open_port(request, self._reply)
        self._unread = b""
        loop.watch(descriptor, select.EPOLLIN, self._read)

    def _read(self, _: int) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except ConnectionError:
            data = b""
        if not data:
            self._loop.unwatch(self._socket.fileno())
            self._socket.close()
        *lines, self._unread = (self._unread + data).split(b"\n")
        for line in lines:
            self._carry_out(decode(line))

    def _reply(self, arrived: Arrived) -> None:
        with suppress(OSError):  # (the rank has ended, which its machine process sees)
            self._socket.sendall(encode(arrived) + b"\n")
