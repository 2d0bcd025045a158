"""Receives that wait for their message, and what happens with its bytes."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from stretto.transport import framing
from stretto.transport.event_loop import Future


class PendingReceive(Future):
    """A receive that waits for its message.

    Attributes:
        key: the sender's uid (or :data:`ANY`) and the tag.
        into: the tensor to be filled, if the receive names one.
    """

    __slots__ = ("into", "key")

    def __init__(self, key: tuple[int, int], into: Tensor | None) -> None:
        super().__init__()
        self.key = key
        self.into = into

    def body_memory(self, part: Tensor) -> memoryview | framing.BodyParts:
        """Return the memory into which the tensor is read.

        Args:
            part: memory (uint8) for a part of it, if it is read in parts.
        """
        assert self.into is not None
        return framing.bytes_view(self.into)

    def write(self, received: Tensor) -> None:
        """Use a tensor that has arrived before this receive was started."""
        assert self.into is not None
        self.into.copy_(received)


class PendingSum(PendingReceive):
    """A receive that writes ``(x + received) * scale`` into ``into``.

    A part of the tensor is added as soon as it is there, while it is still in the cache.
    """

    __slots__ = ("_part", "_rest", "_scale", "_x", "memory")

    def __init__(self, key: tuple[int, int], x: Tensor, out: Tensor, scale: float) -> None:
        super().__init__(key, out)
        self._x, self._scale = x, scale
        self._part = out
        self._rest: Iterator[tuple[Tensor, Tensor]] = iter(())
        self.memory = memoryview(b"")

    def body_memory(self, part: Tensor) -> memoryview | framing.BodyParts:
        assert self.into is not None
        self.memory, self._part = framing.bytes_view(part), part.view(self.into.dtype)
        numel = self._part.numel()
        self._rest = zip(self._x.split(numel), self.into.split(numel), strict=True)
        return self

    def take(self, count: int) -> None:
        """Add the next part of the tensor, which is in :attr:`memory`."""
        x, out = next(self._rest)
        whole = count == len(self.memory)
        self._add(x, self._part if whole else self._part[: x.numel()], out)

    def write(self, received: Tensor) -> None:
        assert self.into is not None
        self._add(self._x, received, self.into)

    def _add(self, x: Tensor, received: Tensor, out: Tensor) -> None:
        torch.add(x, received, out=out)
        if self._scale != 1.0:
            out.mul_(self._scale)
