"""The connection of a rank to its machine process."""

from __future__ import annotations

import mmap
import os
import socket
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, Final

import torch
from torch import Tensor

from ..encoding import decode, encode
from ..messages import (
    CHECKSUMS,
    HAS_STEPPED,
    HEADER_BYTES,
    STEPS,
    Arrival,
    Order,
    Proposal,
    Refuse,
    Resume,
)
from ..shared.errors import UsageError
from ..shared.logging import logger
from .lifeline import end_with_pipe

_GONE: Final = "stretto: this training ends, because its `stretto join` has ended"


class MachineConnection:
    """The rank ends with the machine process. Nothing else would end it: torchrun gives each rank its own session."""

    def __init__(self, address: str, rank: int) -> None:
        try:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.settimeout(None)
                sock.connect(f"\0{address}")
                self._memory_file, lifeline = socket.recv_fds(sock, 1, 2)[1]
                self._connection = Connection(sock.detach())
        except (OSError, ValueError):
            raise SystemExit(_GONE) from None
        os.set_inheritable(self._memory_file, False)
        end_with_pipe(lifeline)
        self._header = memoryview(mmap.mmap(self._memory_file, HEADER_BYTES)).cast("q")
        self._memory = torch.empty(0, dtype=torch.uint8, device="cpu")
        self._rank = rank
        self.publish_checksum(0)

    def publish_checksum(self, checksum: int) -> None:
        if self._rank < len(CHECKSUMS):
            self._header[CHECKSUMS[self._rank]] = checksum

    def publish_steps(self, steps: int) -> None:
        """Let the machine process see the steps since the last arrival, also after this process has ended."""
        self._header[STEPS], self._header[HAS_STEPPED] = steps, 1

    def meet(self, arrival: Arrival, obey: Callable[[Order, Tensor], None]) -> Resume:
        """Follow the orders of the machine process. All ranks wait here, so none waits in a collective that times out.

        ``obey`` gets each order about tensors, and the shared memory.
        An exception, such as that of Ctrl-C, leaves orders unanswered. So it ends the connection for good.

        Raises:
            UsageError: the machine process refuses this process.
        """
        if self._connection.closed:
            logger.warning("an exception has interrupted an exchange, so this script trains alone from here on")
            return Resume(None)
        try:
            return self._follow_orders(arrival, obey)
        except BaseException:
            self._connection.close()
            raise

    def propose(self, proposal: Proposal) -> bool:
        """Return whether all ranks make this proposal. If only some came to a meeting, the others would hang."""
        try:
            return not self._connection.closed and isinstance(self._ask(encode(proposal)), Proposal)
        except BaseException:
            self._connection.close()
            raise

    def _ask(self, message: bytes) -> Any:
        try:
            self._connection.send_bytes(message)
            return decode(self._connection.recv_bytes())
        except (OSError, EOFError):
            raise SystemExit(_GONE) from None

    def _follow_orders(self, arrival: Arrival, obey: Callable[[Order, Tensor], None]) -> Resume:
        message = encode(arrival)
        while True:
            order: Order = self._ask(message)
            match order:
                case Refuse():
                    raise UsageError(order.reason)
                case Resume():
                    return order
            obey(order, self._map())
            message = b""

    def _map(self) -> Tensor:
        """Return the shared memory. It grows when further tensors are trained."""
        size = os.fstat(self._memory_file).st_size
        if size != len(self._memory):
            self._memory = torch.frombuffer(mmap.mmap(self._memory_file, size), dtype=torch.uint8)
        return self._memory

    def close(self) -> None:
        self._connection.close()
        os.close(self._memory_file)
