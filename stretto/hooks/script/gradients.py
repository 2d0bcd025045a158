"""The gradients of one rank as one flat vector, which machines can all-reduce."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import cached_property
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..shared.checksum import checksum
from . import copies
from .copies import Piece
from .parts import local_part


def parameters_of(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
    return list({id(p): p for group in groups for p in group["params"]}.values())


class FlatGradients:
    """The vector ends with two flags for each parameter: whether it has a dense gradient, and a sparse one."""

    def __init__(self, optimizers: Iterable[Optimizer]) -> None:
        self.parameters = [p for p in parameters_of(optimizers) if p.requires_grad]
        self._weights = [local_part(p) for p in self.parameters]
        self._sizes = [*(x.numel() for x in self._weights), 2 * len(self.parameters)]
        self.numel = sum(self._sizes)
        self.is_double = any(x.dtype == torch.float64 for x in self._weights)

    @property
    def gradients(self) -> list[Tensor]:
        return [p.grad for p in self.parameters if p.grad is not None]

    def digest_weights(self) -> int:
        return crc32(str([checksum(x) for x in self._weights]).encode())

    @cached_property
    def _norms(self) -> Tensor:
        """The norm of each gradient. That waits for the device only once."""
        dtype = torch.float64 if self.is_double else torch.float32
        norms = [torch.linalg.vector_norm(_values(x), dtype=dtype) for x in self.gradients]
        return torch.stack([x.to(norms[0].device) for x in norms]).cpu() if norms else torch.zeros(1, device="cpu")

    def digest_gradients(self) -> int:
        """The ranks of DDP get the same number, and shards do not."""
        return checksum(self._norms)

    def measure_norm(self) -> float:
        return math.hypot(*self._norms.tolist())

    def write(self, memory: Tensor, offset: int, weight: float, *, has_samples: bool = True) -> None:
        """Samples without a token have the weight 0, but still give the parameters a gradient, of zeros."""
        flat = self._view(memory, offset)
        *pieces, flags = flat.split(self._sizes)
        kinds = list[int]()
        dense = list[Piece]()
        for p, x, piece in zip(self.parameters, self._weights, pieces, strict=True):
            if p.grad is None:
                piece.zero_()
            elif p.grad.is_sparse:
                piece.view(x.shape).copy_(_dense(p.grad))
            else:
                dense.append(Piece(p, (), local_part(p.grad), piece.view(x.shape)))
            kinds += [0, 0] if p.grad is None else [not p.grad.is_sparse, p.grad.is_sparse]
        copies.write(dense, keeps_precision=False)
        if not weight:  # (a product would keep NaN)
            flat.zero_()
        elif weight != 1:
            flat.mul_(weight)
        flags.copy_(torch.tensor(kinds, dtype=flat.dtype, device="cpu") * has_samples)

    def read(self, memory: Tensor, offset: int) -> None:
        """A parameter that no machine has used keeps no gradient, so that the optimizer leaves it alone."""
        *pieces, flags = self._view(memory, offset).split(self._sizes)
        dense = []
        for p, piece, (is_dense, is_sparse) in zip(self.parameters, pieces, flags.view(-1, 2).tolist(), strict=True):
            if is_dense:
                if p.grad is None or p.grad.is_sparse:
                    p.grad = torch.zeros_like(p)
                own = local_part(p.grad)
                dense.append(Piece(p, (), own, piece.view(own.shape)))
            else:
                p.grad = piece.view(p.shape).to_sparse(1).to(p.device, p.dtype) if is_sparse else None
        for part, values in copies.read(dense):
            part.own.copy_(values)

    def _view(self, memory: Tensor, offset: int) -> Tensor:
        dtype = torch.float64 if self.is_double else torch.float32
        return memory[offset : offset + self.numel * dtype.itemsize].view(dtype)


def _values(gradient: Tensor) -> Tensor:
    return local_part(gradient.coalesce().values() if gradient.is_sparse else gradient)


def _dense(gradient: Tensor) -> Tensor:
    return local_part(gradient.to_dense() if gradient.is_sparse else gradient)
