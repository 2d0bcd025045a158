"""The arithmetic on a machine's update: its blocks in the shared memory, beside the shared weights."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Final

import torch
from torch import Tensor, nn

from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.ports import Block

_BLOCKS: Final = 32
"""A larger part of the model is divided, so that fragments have about the same size."""
_MIN_NUMEL: Final = 1 << 17
_ROWS: Final = 64
_SKETCH: Final = 251
"""A prime, so that a sketch sums neither the rows nor the columns of a matrix."""
_CHUNK: Final = _SKETCH << 9


def divide(slots: Sequence[Slot]) -> list[Block]:
    """Return the blocks that make up these slots.

    >>> [block.rows for block in divide([Slot("0", "", (1024, 256), "torch.float32")])]
    [(0, 512), (512, 1024)]
    """
    most = max(_MIN_NUMEL, sum(math.prod(slot.shape) for slot in slots) // _BLOCKS)
    blocks = []
    for slot in slots:
        rows = slot.shape[0] if slot.shape else 0
        count = min(round(math.prod(slot.shape) / most), rows // _ROWS)
        edges = [*(rows * i // count // _ROWS * _ROWS for i in range(count)), rows]
        blocks += [Block(slot, span) for span in pairwise(edges)] if count > 1 else [Block(slot)]
    return blocks


class Updates:
    """Implements :class:`stretto.joined.protocol.ports.Updates`.

    Args:
        parameters: what the ranks write and read, by block.
        shared: returns the shared weights, by the ``id`` of these parameters.
    """

    def __init__(
        self, memory: SharedMemory, parameters: Mapping[Block, Tensor], shared: Callable[[], Mapping[int, Tensor]]
    ) -> None:
        self._memory = memory
        self._parameters = parameters
        self._shared = shared
        self._sent: dict[Block, tuple[int, Tensor]] = {}

    def _pairs(self, blocks: Sequence[Block]) -> list[tuple[Tensor, Tensor]]:
        shared = self._shared() if blocks else {}
        return [(p.data, shared[id(p)]) for p in map(self._parameters.__getitem__, blocks)]

    def _chunks(self, blocks: Sequence[Block]) -> Iterator[Tensor]:
        """Yield the update in vectors that fit into the cache. Small blocks come together.

        Zeros follow each small block, so that its sums in a sketch do not depend on the other blocks.
        """
        small = list[Tensor]()
        numel = 0
        zeros = torch.zeros(_SKETCH)
        for own, shared in self._pairs(blocks):
            if own.numel() > _CHUNK // 8:
                yield from map(torch.sub, own.view(-1).split(_CHUNK), shared.view(-1).split(_CHUNK), strict=True)
                continue
            small += [(own - shared).view(-1), zeros[: -own.numel() % _SKETCH]]
            numel += own.numel()
            if numel >= _CHUNK:
                yield torch.cat(small)
                small = []
                numel = 0
        if small:
            yield torch.cat(small)

    def measure(self, blocks: Sequence[Block]) -> float:
        """Return the norm of the update."""
        return math.sqrt(sum(float(chunk.dot(chunk)) for chunk in self._chunks(blocks)))

    def sketch(self, blocks: Sequence[Block]) -> list[float]:
        """Return a few sums that are linear in the update."""
        total = torch.zeros(_SKETCH, dtype=torch.float64)
        for chunk in self._chunks(blocks):
            total += nn.functional.pad(chunk, (0, -len(chunk) % _SKETCH)).view(-1, _SKETCH).sum(0)
        return total.tolist()

    def discard(self, blocks: Sequence[Block]) -> None:
        for own, shared in self._pairs(blocks):
            own.copy_(shared)

    def keep_sent(self, blocks: Sequence[Block]) -> None:
        """Copy these blocks, which the exchange will overwrite."""
        self._sent = dict(zip(blocks, self._memory.scratch([self._parameters[b] for b in blocks]), strict=True))
        for block, (_, sent) in self._sent.items():
            sent.copy_(self._as_in_script(block))

    def find_corrections(self) -> dict[Block, int]:
        """Turn these copies into what the ranks must add, and return where they are in the shared memory."""
        for block, (_, sent) in self._sent.items():
            torch.sub(self._as_in_script(block), sent, out=sent)
        return {block: offset for block, (offset, _) in self._sent.items()}

    def _as_in_script(self, block: Block) -> Tensor:
        """The shared weights keep what the script's dtype rounds away, so a correction must not include that."""
        return self._parameters[block].data.to(getattr(torch, block.slot.dtype.removeprefix("torch.")))
