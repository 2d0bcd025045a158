"""Forwards bytes between two processes that cannot reach each other.

Both connect to the relay, and each names the other. Once both are there, each receives one byte to say so; from then on
the kernel copies what one sends to the other. The two authenticate each other and encrypt as over any other connection,
so the relay can read nothing.
"""

from __future__ import annotations

import os
import socket
import threading
from contextlib import suppress
from typing import Final

from stretto.transport.sockets import configure
from stretto.transport.tcp_info import read_tcp_stats
from stretto.transport.tunnel import CHUNK_BYTES

JOINED: Final = b"="
"""Tells a caller that the other one is there."""
_MAX_WAITING: Final = 256
"""Callers that may wait at once for their peer to connect."""
_FILES_PER_END: Final = 3
"""A socket, and the two ends of a pipe."""
_OTHER_FILES: Final = 1024


class Relay:
    """The connections that one process forwards for others."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[tuple[int, int], socket.socket] = {}
        self._forwarded: set[socket.socket] = set()
        self._sent = self._received = 0

    @property
    def is_forwarding(self) -> bool:
        """Whether others are connected through this process now."""
        return bool(self._forwarded)

    def byte_counts(self) -> tuple[int, int]:
        """Return the bytes sent and received for others, as counted on the network."""
        with self._lock:
            stats = [read_tcp_stats(end, 0, 0) for end in self._forwarded]
            sent, received = self._sent, self._received
        return sent + sum(one.sent for one in stats), received + sum(one.received for one in stats)

    def add_caller(self, caller: int, wanted: int, sock: socket.socket) -> None:
        """Connect ``caller`` to process ``wanted`` as soon as that one has called too. Takes ownership of ``sock``."""
        with self._lock:
            self._waiting = {pair: waiting for pair, waiting in self._waiting.items() if not has_hung_up(waiting)}
            other = self._waiting.pop((wanted, caller), None)
            if other is None:
                sock.setblocking(False)
                if len(self._waiting) < _MAX_WAITING:
                    self._waiting[caller, wanted] = sock
                else:
                    sock.close()
                return
        self.join(sock, other)

    def join(self, sock: socket.socket, other: socket.socket) -> None:
        """Forward what each of two connections sends to the other one. Takes ownership of both."""
        with self._lock:
            self._forwarded |= {sock, other}
            _allow_files(_OTHER_FILES + _FILES_PER_END * len(self._forwarded))
        for end in (sock, other):
            end.settimeout(None)
            with suppress(OSError):  # (it has ended already, which the thread notices)
                configure(end)
        for source, sink in ((sock, other), (other, sock)):
            threading.Thread(target=self._forward, args=(source, sink), daemon=True).start()

    def close(self) -> None:
        """Stop forwarding."""
        with self._lock:
            for sock in (*self._waiting.values(), *self._forwarded):
                with suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
            self._waiting.clear()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        """Copy everything that ``source`` sends to ``sink``. Another thread does the other direction; the last one
        closes both.
        """
        import fcntl  # noqa: PLC0415  (Windows has none, and scripts that train alone import this module)

        reading, writing = os.pipe()
        try:
            with suppress(OSError):  # (the system may limit a user to small pipes)
                fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, CHUNK_BYTES)
            sink.sendall(JOINED)
            while count := os.splice(source.fileno(), writing, CHUNK_BYTES):
                while count:
                    count -= os.splice(reading, sink.fileno(), count)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            for end in (source, sink):
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)
        finally:
            os.close(reading)
            os.close(writing)
            with self._lock:
                stats = read_tcp_stats(source, 0, 0)
                self._sent, self._received = self._sent + stats.sent, self._received + stats.received
                self._forwarded.discard(source)
                if sink not in self._forwarded:
                    source.close()
                    sink.close()


def _allow_files(count: int) -> None:
    """With the usual limit of 1,024 open files, the lanes of seven relayed machines would leave none."""
    import resource  # noqa: PLC0415  (Windows has none)

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < min(count, hard):
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(count, hard), hard))


def has_hung_up(waiting: socket.socket) -> bool:
    """Whether a waiting caller has closed its connection; it sends nothing while it waits."""
    try:
        return not waiting.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except OSError:
        return True
