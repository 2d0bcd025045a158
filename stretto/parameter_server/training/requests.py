"""The requests of an agent to its parameter servers, and the memory that they are written to."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Final

import torch
from torch import Tensor

from stretto.training.interface import Communication

MESSAGE_BYTES: Final = (1 << 20) + (1 << 16)
"""Bytes for messages to and from servers: one about the samples of a batch, one about all samples that are trained."""
_LEDGER_BYTES: Final = 1 << 20


class ServerRequests:
    """Sends requests. Await the result of a method to wait for the answer; it is False if no server can be reached.

    Args:
        memory: :data:`MESSAGE_BYTES` bytes that the communicator can access.
    """

    def __init__(self, communication: Communication, memory: Tensor) -> None:
        self._ask = communication.ask_servers
        self._message, self._ledger = memory[:-_LEDGER_BYTES].view(torch.float64), memory[-_LEDGER_BYTES:]

    # Parameter values

    def load_values(self) -> Awaitable[bool]:
        """Load the values of the first agent into the servers."""
        return self._ask("load", self._message)

    def pull(self) -> Awaitable[bool]:
        """Fetch all values."""
        return self._ask("pull", self._message)

    async def pull_rows(self, bucket: int, rows: Tensor) -> None:
        """Fetch these rows of an embedding (int64, ascending, each once)."""
        room = self._ledger.view(torch.int64)
        for chunk in rows.split(len(room)) if rows.numel() else ():
            x = room[: len(chunk)].copy_(chunk)
            await self._ask("look up", x, bucket)  # (if no server answers, the next push will notice it)

    # Samples

    def start_epoch(self, options: bytes, epoch: int) -> Awaitable[bool]:
        """Say that this agent is in an epoch with samples left. ``options``: how they are assigned, as JSON."""
        x = self._ledger[: len(options)]
        x.copy_(torch.frombuffer(bytearray(options), dtype=torch.uint8))
        return self._ask("deal", x, epoch)

    def request_samples(
        self,
        batch_size: int,
        skipped: Sequence[int],
        synchronizations: int,
        *,
        must_synchronize: bool,
        within_step: int,
        prefetch: bool,
    ) -> Awaitable[bool]:
        """Request the samples of the next batch. Then :attr:`answer` has them.

        Args:
            skipped: the leases that the script has skipped.
            synchronizations: how often all agents have synchronized, as far as this one knows.
            must_synchronize: whether this agent wants all to synchronize.
            within_step: 0, or :data:`~stretto.parameter_server.samples.WITHIN_STEP` or ``ENDS_WITHIN_STEP``.
            prefetch: whether it still trains, and does not wait.
        """
        message = torch.tensor(
            [batch_size, must_synchronize, synchronizations, within_step, prefetch, len(skipped), *skipped],
            device="cpu",
        )
        self._message[: len(message)] = message
        return self._ask("lease", self._message)

    @property
    def answer(self) -> Tensor:
        """The answer to the last request for samples (float64)."""
        return _read_answer(self._message).view(torch.float64)

    async def return_samples(self, lease: int) -> None:
        """Return the samples of a lease: this agent will not train them."""
        x = self._ledger[:8].view(torch.float64)
        x[0] = lease
        await self._ask("return", x)

    # The state of the servers

    async def read_status(self) -> bytes | None:
        """Return which samples are trained, as JSON; None if no server can be reached."""
        return bytes(_read_answer(self._ledger).numpy()) if await self._ask("read", self._ledger) else None

    def keep_state(self, part: int, parts: int) -> Awaitable[bool]:
        """Fetch one of ``parts`` parts of the servers' state into the communicator."""
        self._message[:2] = torch.tensor([part, parts], device="cpu")
        return self._ask("keep", self._message)

    def restore_state(self) -> Awaitable[bool]:
        """Load the state that the communicators have into the servers."""
        return self._ask("restore", self._message)


def _read_answer(x: Tensor) -> Tensor:
    """Return the bytes of an answer, which are preceded by their number."""
    raw = x.view(torch.uint8)
    (length,) = raw[:8].view(torch.int64).tolist()
    return raw[8 : 8 + length]
