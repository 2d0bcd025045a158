"""The parameters whose gradients a rank all-reduces, and what it tells the other machines about them."""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterable, Sequence
from functools import cached_property, lru_cache
from typing import Final
from zlib import crc32

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Optimizer

from ...messages.gradients import GradientSizes
from ...shared.checksum import checksum
from ...shared.parts import local_part
from ...shared.tiles import EXACT, Precision
from ...shared.torch_internals import has_addresses, norm_all
from .layout import Shapes, find_layout

_CPU: Final = torch.device("cpu")


def parameters_of(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
    return list({id(p): p for group in groups for p in group["params"]}.values())


class TrainedParameters:
    """Those of some optimizers that require a gradient now.

    Attributes:
        weights: for each, a tensor with the real numbers that this rank holds of it.
        positions: a checksum of which of the optimizers' parameters they are.
    """

    def __init__(self, optimizers: Iterable[Optimizer]) -> None:
        held = parameters_of(optimizers)
        self.parameters = [p for p in held if p.requires_grad]
        self.positions = crc32(array("q", [position for position, p in enumerate(held) if p.requires_grad]))
        self.weights = [p if type(p) is Parameter and not p.is_complex() else local_part(p) for p in self.parameters]
        self.shapes: Shapes = tuple([x.shape for x in self.weights])
        self.is_double = torch.float64 in {x.dtype for x in self.weights}
        self.sizes = _measure_sizes(self.shapes, self.is_double)

    @property
    def can_be_watched(self) -> bool:
        """Whether hooks can tell when a backward pass has finished their gradients."""
        devices = {p.device for p in self.parameters if not p.is_cpu}
        return all(p.is_leaf for p in self.parameters) and all(map(has_addresses, devices))

    def equals(self, other: TrainedParameters) -> bool:
        return self.sizes == other.sizes and [*map(id, self.parameters)] == [*map(id, other.parameters)]

    def sketch_weights(self) -> tuple[float, ...]:
        """Return their checksum, their sum and their norm. The last two tell whether they differ only slightly."""
        parts = [*map(local_part, self.parameters)]
        weights = [x for x in parts if type(x) is Tensor]
        total = math.fsum(_to_cpu([x.sum(dtype=torch.float32) for x in weights]).tolist())
        checksums = torch.tensor([*map(checksum, parts)], device=_CPU)
        return float(checksum(checksums)), total, math.hypot(*self._measure(weights).tolist())

    def digest_gradients(self) -> int:
        """The ranks of DDP get the same number, and shards do not."""
        return crc32(array("d", self._norms))

    def measure_norm(self) -> float:
        """Return that of the gradients, as they were at the first call."""
        return math.hypot(*self._norms)

    @cached_property
    def _norms(self) -> list[float]:
        gradients = [p.grad for p in self.parameters if p.grad is not None]
        norms = self._measure([local_part(x.coalesce().values() if x.is_sparse else x) for x in gradients])
        return norms.tolist()[: len(gradients)]

    def _measure(self, tensors: list[Tensor]) -> Tensor:
        return _to_cpu(norm_all(tensors, torch.float64 if self.is_double else torch.float32))


@lru_cache(maxsize=8)
def _measure_sizes(shapes: Shapes, is_double: bool) -> GradientSizes:
    buckets = find_layout(shapes, ()).tiles
    sizes = (sum(map(Precision(bits, is_double).count_bytes, buckets)) for bits in (EXACT, 8, 4))
    return GradientSizes(crc32(str([*map(tuple, shapes)]).encode()), *sizes)


def _to_cpu(numbers: Sequence[Tensor]) -> Tensor:
    """That waits for the device only once."""
    return torch.stack([x.to(numbers[0].device) for x in numbers]).cpu() if numbers else torch.zeros(1, device=_CPU)


def are_zero(gradients: list[Tensor]) -> bool:
    if any(x.is_sparse or x.is_complex() or x.dtype == torch.float64 for x in gradients):
        return False
    return not torch.stack([x.to(gradients[0].device) for x in norm_all(gradients, torch.float32)]).any()
