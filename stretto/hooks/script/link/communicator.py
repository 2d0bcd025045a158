"""The socket on which a rank asks its machine's communicator to move the bytes of an all-reduce."""

from __future__ import annotations

import select
import socket
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from ...encoding import FrameReader, encode_frame
from ...messages.transfers import Arrived, Request

_READ_BYTES: Final = 1 << 16


class CommunicatorPort:
    """Implements :class:`~stretto.hooks.script.gradients.transfer.Port`. It owns the ``descriptor``.

    Attributes:
        is_gone: whether the communicator has ended.
    """

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.set_inheritable(False)
        self._socket.settimeout(None)
        self._readable = select.poll()
        self._readable.register(self._socket, select.POLLIN)
        self._frames = FrameReader()
        self.is_gone = False

    def send(self, requests: Sequence[Request]) -> None:
        with suppress(OSError):  # (the next read shows it)
            self._socket.sendall(b"".join(map(encode_frame, requests)), socket.MSG_NOSIGNAL)

    def wait(self, seconds: float) -> bool:
        """Return whether there is something to receive."""
        return bool(self._readable.poll(1000 * seconds))

    def receive(self) -> list[Arrived]:
        try:
            data = self._socket.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError:
            return []
        except OSError:
            data = b""
        self.is_gone = not data
        return self._frames.read(data)

    def close(self) -> None:
        self._socket.close()
