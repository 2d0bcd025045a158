"""How rank 0 tells all other ranks what it does next.

Often only rank 0 evaluates and saves the model, so the other ranks cannot know when their weights are needed. Rank 0
therefore sends a byte at each point where ranks may have to act together, and the other ranks read that byte at the
same point. Rank 0 waits for no answer, so the delay of the network does not add to a step.
"""

from __future__ import annotations

import hmac
import socket
import time
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from enum import IntEnum
from typing import Final

from stretto.errors import NetworkError
from stretto.transport import sockets

_CONNECT_SECONDS: Final = 60.0
_RANK_BYTES: Final = 4


class Command(IntEnum):
    """What rank 0 does."""

    BACKWARD = 1
    """It makes a backward pass in which DDP averages gradients."""
    STEP = 2
    """It ends a step, and makes the exchange that the strategy has after that step."""
    COLLECTIVE = 3
    """It makes a collective with the rank that reads this: one of the script, or DDP's broadcast of buffers."""
    ASK = 4
    """It asks whether all ranks are ready for ``SYNCHRONIZE``."""
    SYNCHRONIZE = 5
    """It ends a step, and gives all machines the same weights."""
    END = 6
    """It ends the training."""
    POSTPONE = 7
    """It begins a forward pass, and ends the step before later."""
    EVALUATE = 8
    """It evaluates weights that the script has written. The step ends at the next forward pass."""
    SAVE = 9
    """It saves the common weights. With slices, the other ranks of its machine keep their outer momentum too."""


class Sender:
    """The connections of rank 0 to all other ranks.

    Raises:
        NetworkError: a rank does not connect.
    """

    def __init__(self, listener: socket.socket, size: int, token: bytes) -> None:
        self._connections: dict[int, socket.socket] = {}
        self._missing_answers = dict.fromkeys(range(1, size), 0)
        deadline = time.monotonic() + _CONNECT_SECONDS
        while missing := sorted(self._missing_answers.keys() - self._connections.keys()):
            if time.monotonic() > deadline:
                raise NetworkError(
                    f"rank {missing[0]} has not connected to port {listener.getsockname()[1]} of rank 0: let the "
                    "machines reach each other at all ports, as NCCL and Gloo need it"
                )
            with suppress(OSError):
                self._accept(listener, token)

    def _accept(self, listener: socket.socket, token: bytes) -> None:
        listener.settimeout(1.0)
        connection, _ = listener.accept()
        connection.settimeout(5.0)
        with connection, connection.makefile("rb") as file:
            if hmac.compare_digest(file.read(len(token)), token):
                sockets.configure(connection)
                self._connections[int.from_bytes(file.read(_RANK_BYTES))] = connection.dup()

    def send(self, command: Command, ranks: Container[int] | None = None) -> None:
        """Send a command to these ranks; by default to all."""
        for rank, connection in self._connections.items():
            if ranks is None or rank in ranks:
                with _talking_to(rank):
                    connection.settimeout(None)
                    connection.sendall(bytes([command]))

    def ask(self, seconds: float | None) -> int | None:
        """Wait until all ranks read commands. Return a rank that does not within ``seconds``, or None."""
        self.send(Command.ASK)
        self._missing_answers = {rank: count + 1 for rank, count in self._missing_answers.items()}
        for rank, connection in self._connections.items():
            while self._missing_answers[rank]:
                if _read(connection, rank, seconds) is None:
                    return rank
                self._missing_answers[rank] -= 1
        return None

    def close(self) -> None:
        for connection in self._connections.values():
            _close(connection)


class Receiver:
    """The connection of another rank to rank 0.

    Raises:
        NetworkError: rank 0 cannot be reached.
    """

    def __init__(self, host: str, port: int, rank: int, token: bytes) -> None:
        try:
            self._connection = socket.create_connection((host, port), _CONNECT_SECONDS)
            sockets.configure(self._connection)
            self._connection.sendall(token + rank.to_bytes(_RANK_BYTES))
        except OSError as e:
            raise NetworkError(
                f"rank {rank} cannot reach rank 0 at {host}, port {port} ({e.strerror or e}): MASTER_ADDR must name "
                "the machine of rank 0, and the machines must reach each other at all ports"
            ) from None
        self._next: Command | None = None

    def peek(self, seconds: float | None) -> Command | None:
        """Return the next command, which stays the next one until :meth:`pop`; None after ``seconds`` without one."""
        while self._next is None:
            if (byte := _read(self._connection, 0, seconds)) is None:
                return None
            if byte == Command.ASK:
                seconds = None  # (rank 0 relies on the answer)
                with _talking_to(0):
                    self._connection.sendall(b"\0")
            else:
                self._next = Command(byte)
        return self._next

    def pop(self) -> None:
        self._next = None

    def close(self) -> None:
        _close(self._connection)


def lost_error(who: str) -> NetworkError:
    """Return the error with which the remaining ranks end."""
    return NetworkError(
        f"{who} has ended or cannot be reached, and a DDP script cannot go on with other ranks; see the output there. "
        "With --max-restarts all ranks start again, from the script's own checkpoint"
    )


@contextmanager
def _talking_to(rank: int) -> Iterator[None]:
    try:
        yield
    except OSError:
        raise lost_error(f"rank {rank}") from None


def _read(connection: socket.socket, rank: int, seconds: float | None) -> int | None:
    """Return the next byte from a rank; None after ``seconds`` without one."""
    with _talking_to(rank):
        connection.settimeout(seconds)
        try:
            received = connection.recv(1)
        except TimeoutError as e:
            if e.errno is None:  # (else the kernel has given the connection up)
                return None
            raise
    if not received:
        raise lost_error(f"rank {rank}")
    return received[0]


def _close(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)  # (workers of a DataLoader have copies of the descriptor)
    connection.close()
