"""The sockets on which a communicator gets the requests of the ranks of ``stretto join``."""

from __future__ import annotations

import select
import socket
from typing import Final

from stretto.communicator.messages import OpenPort
from stretto.communicator.session_requests import SessionRequests
from stretto.hooks.encoding import FrameReader, encode_frame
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
        self._frames = FrameReader()
        self._unsent = bytearray()
        self._is_waiting = False
        loop.watch(descriptor, select.EPOLLIN, self._on_ready)

    def _on_ready(self, events: int) -> None:
        if events & select.EPOLLOUT:
            self._write()
        if events & ~select.EPOLLOUT:
            self._read()

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except ConnectionError:
            data = b""
        if not data:
            self._loop.unwatch(self._socket.fileno())
            self._socket.close()
        for request in self._frames.read(data):
            self._carry_out(request)

    def _reply(self, arrived: Arrived) -> None:
        """Reply after sending what is queued for other machines. The reply wakes the rank, which takes the core."""
        self._unsent += encode_frame(arrived)
        self._loop.call_soon(self._write)

    def _write(self) -> None:
        """A long reply must not wait for a rank that computes, or that sends a long request itself."""
        was_waiting = self._is_waiting
        try:
            del self._unsent[: self._socket.send(self._unsent, socket.MSG_DONTWAIT)]
        except BlockingIOError:
            pass
        except OSError:  # (the rank has ended, which its machine process sees)
            self._unsent.clear()
        self._is_waiting = bool(self._unsent)
        if self._is_waiting != was_waiting and self._socket.fileno() >= 0:
            events = select.EPOLLIN | (select.EPOLLOUT if self._is_waiting else 0)
            self._loop.watch(self._socket.fileno(), events, self._on_ready)
