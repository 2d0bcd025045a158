"""Memory for everything that is exchanged for some models. Each strategy lays it out anew, the same way at all agents.

It is allocated once, when the models are prepared. So what other processes know about it
(:class:`stretto.transport.shared_memory.SharedMemoryAllReduce`) stays true when the strategy changes, and pages that
are in use already are used again. Pages that are never touched cost nothing. Where agents share no memory, it
grows with the models.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from stretto.errors import UsageError

_CACHE_LINE = 64
_EXTRA_PER_TENSOR = 128
"""Bytes for each parameter or buffer beside its values: flags, requests and padding."""
_MESSAGE_BYTES = 2 << 20
"""Bytes for status tensors, and for messages to and from parameter servers."""
_BYTES_FOR_NEW_PARAMETERS = 64 << 20
"""Bytes for parameters that are added to the models later, in addition to as many as there are now."""


class BucketMemory:
    """Allocates buckets from one region.

    Args:
        allocate: ``allocate(nbytes)`` returns memory (uint8) that is not touched before it is used.
        grow: does the same for further regions, unless other agents must know all memory in advance.
    """

    def __init__(
        self,
        models: Sequence[nn.Module],
        allocate: Callable[[int], Tensor],
        grow: Callable[[int], Tensor] | None = None,
    ) -> None:
        parameters = {id(p): p for model in models for p in model.parameters()}.values()
        buffers = {id(b): b for model in models for b in model.buffers()}.values()
        once = sum(p.nbytes + _EXTRA_PER_TENSOR for p in parameters)
        once += sum(8 * b.numel() + _EXTRA_PER_TENSOR for b in buffers)
        self._shared, self._used = allocate is not private_memory, 0
        self._memory = allocate((6 * once + _BYTES_FOR_NEW_PARAMETERS if self._shared else 2 * once) + _MESSAGE_BYTES)
        self._grow = grow
        self._further: list[Tensor] = []
        self._unused: list[Tensor] = []

    def clear(self) -> None:
        """Free everything that was allocated."""
        self._used = 0
        self._unused = self._further.copy()

    def allocate(self, nbytes: int) -> Tensor:
        """Return the next ``nbytes`` (uint8), which start at a cache line and may hold old values.

        Raises:
            UsageError: the region is full.
        """
        start, self._used = self._used, self._used + -(-nbytes // _CACHE_LINE) * _CACHE_LINE
        if self._used > len(self._memory):
            if not self._shared:
                return private_memory(nbytes)
            if self._grow is not None:
                return self._allocate_further(self._used - start, self._grow)[:nbytes]
            raise UsageError(
                f"exchanging the models needs {self._used} bytes now that parameters were added, and prepare() "
                f"reserved {len(self._memory)}: add these parameters before prepare()"
            )
        return self._memory[start : start + nbytes]

    def _allocate_further(self, nbytes: int, grow: Callable[[int], Tensor]) -> Tensor:
        while self._unused and len(self._unused[0]) < nbytes:
            del self._unused[0]
        if not self._unused:
            self._further.append(grow(2 * self._used))
            self._unused.append(self._further[-1])
        region = self._unused[0]
        self._unused[0] = region[nbytes:]
        return region


def private_memory(nbytes: int) -> Tensor:
    """Return zeroed memory that no other process can access. Pages that are never written cost nothing."""
    return torch.from_numpy(np.zeros(nbytes, np.uint8)) if nbytes else torch.zeros(0, dtype=torch.uint8, device="cpu")
