"""Ports for servers that tests start, and start again, at a known address."""

import os
import secrets
import socket
from contextlib import suppress
from typing import Final

_WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_PORTS: Final = range(10_000 + _WORKER, 15_000, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
"""Each worker has its own. They are below those that Linux gives to other sockets, which could take a port until the
server is there."""


def free_port() -> int:
    """Return a port that nobody uses."""
    while True:
        port = secrets.choice(_PORTS)
        with suppress(OSError), socket.create_server(("", port)):
            return port
