"""Decides which pieces of an exchange are computed on the model's device, and encodes and decodes them there.

The device holds one piece at a time. Shared weights and momentum stay in pinned CPU memory, so an exchange takes no
memory from the next training step. The device computes the same bits as the CPU: each operator is one conversion,
addition, multiplication or division of elements, which IEEE 754 defines to the last bit. So each agent can decide
for itself, and for each piece.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import Final

import torch
from torch import Tensor

from stretto.codecs import Int4, Int8
from stretto.collectives import AllReduce
from stretto.collectives.encoded_shards import MIN_NUMEL, EncodedShards
from stretto.collectives.reduce_scatter import GROUP_SIZE
from stretto.core import Strategy, TensorInfo
from stretto.core.devices import CPU, upload
from stretto.core.logging import logger
from stretto.strategies.outer_optimizers import rates_of
from stretto.strategies.outer_step import SELF_TUNING
from stretto.training.buckets.bucket import BucketOptions

_MAX_NUMEL: Final = 1 << 27
"""A larger piece is computed on the CPU."""
COPIES: Final = 8
"""The arithmetic of a piece takes at most the memory of this number of copies in float32."""
_BLOCKS_BYTES: Final = 256 << 20
"""The isotropic step takes this in addition, for the blocks that it equalizes together."""
_ON_HOST: Final = ("cpu", "meta", "mps")
"""MPS flushes subnormal numbers to zero."""


class DeviceArithmetic:
    """The choices of one agent for one strategy."""

    def __init__(self, strategy: Strategy, options: BucketOptions) -> None:
        self._exchange, self._hosts, self._default = strategy.exchange, options.hosts, options.device
        self._is_first_agent = options.is_first_agent
        outer, codec = strategy.outer, strategy.codec
        self._knows_outer = rates_of(outer) is not None or type(outer) in SELF_TUNING
        self._codec: Int8 | Int4 | None = None
        if (type(codec) is Int8 or type(codec) is Int4) and not (codec.random or codec.allows_nonfinite):
            self._codec = codec
        self._too_many_bytes = math.inf
        self._has_encoded = False

    @property
    def lacks_room(self) -> bool:
        """Whether the device has had no room for some piece."""
        return self._too_many_bytes < math.inf

    def choose(self, parameters: Sequence[Tensor]) -> torch.device:
        """Return the device on which the piece with these rows of parameters is computed."""
        devices = {self._default if p.is_cpu else p.device for p in parameters}
        numel = sum(p.numel() for p in parameters)
        if not self._knows_outer or len(devices) != 1 or not MIN_NUMEL <= numel <= _MAX_NUMEL:
            return CPU
        (device,), nbytes = devices, COPIES * numel * max(4, parameters[0].dtype.itemsize) + _BLOCKS_BYTES
        return CPU if device.type in _ON_HOST or not self._has_room(device, nbytes) else device

    def before_outer_step(self, device: torch.device) -> None:
        """If a GPU computes this outer step, the first agent says how the GPU and the CPU divide the work."""
        if device.type not in _ON_HOST and self._is_first_agent():
            _announce(device, self._has_encoded)

    def _has_room(self, device: torch.device, nbytes: int) -> bool:
        """PyTorch keeps the memory that is freed here, and hands it out again. A failure empties its cache."""
        if nbytes >= self._too_many_bytes:
            return False
        try:
            torch.empty(nbytes, dtype=torch.uint8, device=device)
        except torch.OutOfMemoryError:
            if not self.lacks_room:
                logger.warning(
                    f"{device} lacks {nbytes / 2**20:,.0f} MiB for a piece of the exchange, so the CPU computes pieces "
                    "of that size. The results are the same, but exchanges take longer"
                )
            self._too_many_bytes = nbytes
            return False
        return True

    def count_shards(self, memory: Tensor) -> int:
        """Return in how many shards a device encodes the elements of ``memory``; 0 if the communicator must do it."""
        if self._codec is None or not isinstance(self._exchange, AllReduce):
            return 0
        count = self._exchange.count_shards(self._hosts(), self._codec, TensorInfo((memory.numel(),), memory.dtype))
        return count if count <= GROUP_SIZE else 0

    def encode(self, elements: Tensor, memory: Tensor) -> bool:
        """Write the payloads of ``elements`` (1-d) into the memory of their bucket. Return whether all is finite."""
        assert self._codec is not None
        self._has_encoded = True
        encoded = EncodedShards.lay_out(memory, self._codec, self.count_shards(memory))
        pairs = zip(encoded.ranges, encoded.payloads, strict=True)
        return all(self._codec.pack(elements[shard], payload, 0) for shard, payload in pairs)

    def read(self, memory: Tensor, device: torch.device) -> Tensor:
        """Return the elements in the memory of a bucket on this device, and decode them if they are payloads."""
        encoded = None if self._codec is None else EncodedShards.find(memory, self._codec)
        if self._codec is None or encoded is None:
            return memory if device == CPU else upload([memory], device)
        elements = torch.empty_like(memory, device=device)
        for shard, payload in zip(encoded.ranges, encoded.payloads, strict=True):
            self._codec.unpack(payload, elements[shard])
        return elements


@cache
def _announce(device: torch.device, encodes: bool) -> None:
    """Say where the work and the memory are. A process says each line once."""
    rest = "the pseudo-gradient and its encoding" if encodes else "and the CPU does the rest of an exchange"
    logger.info(f"{device} computes the outer step, {rest}; shared weights and momentum stay in pinned CPU memory")
