"""Ports for servers that tests start, and start again, at a known address."""

from __future__ import annotations

import secrets
import socket
from contextlib import suppress
from typing import Final

_PORTS: Final = range(10_000, 15_000)
"""Below those that Linux gives to other sockets, which could take a port until the server is there."""


def free_port() -> int:
    """Return a port that nobody uses."""
    while True:
        port = secrets.choice(_PORTS)
        with suppress(OSError), socket.create_server(("", port)):
            return port
