"""Samples of parameters, and how they have changed. That takes eight operators for all, and no wait for a GPU."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor

_SAMPLE_NUMEL: Final = 1 << 12
_INTEGERS: Final = {2: torch.int16, 4: torch.int32}


class Edit(NamedTuple):
    """How the sample of one parameter has changed.

    Attributes:
        fraction: of the elements that have changed. Each element of complex128 counts twice.
        size: the sum of their absolute changes.
        signature: equal for equal new values. None stands for the values of any other agent.
    """

    fraction: float
    size: float
    signature: int | None


class WeightSample:
    """Evenly spaced elements of parameters with the same device and dtype, in a matrix with a row for each parameter.

    Args:
        parameters: by their index.
    """

    def __init__(self, parameters: Mapping[int, Tensor], *, ignores_rounding: bool = False) -> None:
        self._ignores_rounding = ignores_rounding
        self._parameters = list(parameters.values())
        self._sizes = {index: p.numel() // _stride(p) for index, p in parameters.items()}
        self._layout = self._find_layout()
        zeros = self._parameters[0].new_zeros(max(self._sizes.values()))
        self._paddings = [zeros[size:] for size in self._sizes.values()]
        self._recorded, self._phase = zeros, 0

    @property
    def is_outdated(self) -> bool:
        """Whether the script has moved a parameter to another device, or has changed its shape or memory format."""
        return self._find_layout() != self._layout

    def record(self, phase: int) -> None:
        """Copy the present values. Consecutive phases cover all elements of large parameters."""
        self._phase = phase
        self._recorded = self._copy()

    def measure_changes(self) -> list[Tensor]:
        """Start to compare with the record. Return what :meth:`to_edits` needs; nothing if no change is known."""
        if self.is_outdated:
            return []
        present = self._copy()
        bits, recorded_bits = _bits(present), _bits(self._recorded)  # (packed 4-bit weights may look like NaN)
        if present.is_cpu and torch.equal(bits, recorded_bits):
            return []
        distances = (present - self._recorded).abs()
        counts = (bits != recorded_bits).sum(1)
        if self._ignores_rounding:
            rounding = present.abs().sum(1, dtype=torch.float32) * torch.finfo(present.dtype).eps / 2
            counts.masked_fill_(distances.sum(1, dtype=torch.float32) <= rounding, 0)
        return [counts, distances.nansum(1, dtype=torch.float32), bits.sum(1)]

    def to_edits(self, totals: list[Tensor]) -> dict[int, Edit]:
        """Return the edit of each changed parameter, from the results of :meth:`measure_changes` in CPU memory."""
        rows = zip(self._sizes.items(), *(x.tolist() for x in totals), strict=True)
        return {index: Edit(count / numel, size, bits) for (index, numel), count, size, bits in rows if count}

    def _find_layout(self) -> list[tuple[torch.device, torch.Size, tuple[int, ...]]]:
        return [(p.device, p.shape, p.stride()) for p in self._parameters]

    def _copy(self) -> Tensor:
        rows = zip(map(self._select, self._parameters), self._paddings, strict=True)
        return torch.cat([x for row in rows for x in row]).to(self._recorded.dtype).view(len(self._sizes), -1)

    def _select(self, p: Tensor) -> Tensor:
        flat = _in_memory_order(p).reshape(-1)
        if p.numel() <= _SAMPLE_NUMEL:
            return flat
        stride = _stride(p)
        span = (p.numel() // stride - 1) * stride + 1
        start = self._phase % (p.numel() - span + 1)
        return flat[start : start + span : stride]


def _stride(p: Tensor) -> int:
    return -(-p.numel() // _SAMPLE_NUMEL) | 1  # (odd, so that it meets all columns of usual matrices)


def _in_memory_order(p: Tensor) -> Tensor:
    """Return a view that ``reshape()`` does not copy, also of a transposed or channels-last parameter."""
    return p if p.is_contiguous() else p.permute(sorted(range(p.dim()), key=p.stride, reverse=True))


def _bits(x: Tensor) -> Tensor:
    return x.view(_INTEGERS.get(x.itemsize, torch.int64))
