"""Samples of parameters, and how they have changed. That takes eight operators for all, and no wait for a GPU.

An operator for each parameter would take milliseconds in each step. So the views of the samples are made once, and
serve for as long as the parameters stay at their addresses. The views own no memory: a script that moves or drops its
model gets the memory back at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor

from .torch_internals import borrow, has_addresses, has_storage

_SAMPLE_NUMEL: Final = 1 << 12
_INTEGERS: Final = {2: torch.int16, 4: torch.int32}
_RECORD, _COMPARISON = range(2)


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
        self._recorded = zeros
        self._phase = 0
        self._addresses: list[int] = []
        self._nbytes: list[int] = []
        self._borrowed: list[Tensor] = []
        """The memory at those addresses. Empty if that of any parameter cannot be borrowed."""
        self._views: list[Tensor] = []
        """The samples in that memory for the present phase, with their paddings."""
        self._buffers: list[Tensor] = []
        """For the record and for a comparison. On a CPU, new memory can take as long as the copy."""

    def record(self, phase: int) -> bool:
        """Copy the present values. Consecutive phases cover all elements of large parameters.

        Returns:
            False if the script has moved a parameter to another device, or has changed its shape or memory format.
        """
        if phase != self._phase:
            self._phase = phase
            self._views = []
        if (present := self._copy(_RECORD)) is not None:
            self._recorded = present
        return present is not None

    def measure_changes(self) -> list[Tensor]:
        """Start to compare with the record. Return what :meth:`to_edits` needs; nothing if no change is known."""
        if (present := self._copy(_COMPARISON)) is None:
            return []
        bits = _bits(present)
        recorded_bits = _bits(self._recorded)  # (packed 4-bit weights may look like NaN)
        if present.is_cpu and torch.equal(_words(bits), _words(recorded_bits)):
            return []
        distances = (present - self._recorded).abs()
        counts = (bits != recorded_bits).sum(1)
        if self._ignores_rounding:
            rounding = present.abs().sum(1, dtype=torch.float32) * torch.finfo(present.dtype).eps / 2
            counts.masked_fill_(distances.sum(1, dtype=torch.float32) <= rounding, 0)
        return [counts, distances.nansum(1, dtype=torch.float32), bits.sum(1)]

    def to_edits(self, totals: list[Tensor]) -> dict[int, Edit]:
        """Return the edit of each changed parameter, from the results of :meth:`measure_changes` in CPU memory."""
        if not totals[0].any():
            return {}
        rows = zip(self._sizes.items(), *(x.tolist() for x in totals), strict=True)
        return {index: Edit(count / numel, size, bits) for (index, numel), count, size, bits in rows if count}

    def _find_layout(self) -> list[tuple[torch.device, torch.Size, tuple[int, ...]]]:
        return [(p.device, p.shape, p.stride()) for p in self._parameters]

    def _copy(self, buffer: int) -> Tensor | None:
        """Return None if the layout has changed."""
        if not self._is_in_place():
            if self._find_layout() != self._layout:
                return None
            self._borrow()
        if self._borrowed:
            self._views = self._views or self._make_views(self._borrowed)
            self._buffers = self._buffers or [self._make_buffer() for _ in (_RECORD, _COMPARISON)]
            return torch.cat(self._views, out=self._buffers[buffer]).view(len(self._sizes), -1)
        views = self._make_views(_in_memory_order(p).reshape(-1) for p in self._parameters)
        return torch.cat(views).to(self._recorded.dtype).view(len(self._sizes), -1)

    def _make_buffer(self) -> Tensor:
        with torch.inference_mode(False):  # (later steps could not write into a tensor of that mode)
            return self._recorded.new_empty(len(self._sizes) * max(self._sizes.values()))

    def _is_in_place(self) -> bool:
        return (
            bool(self._borrowed)
            and [p.data_ptr() for p in self._parameters] == self._addresses
            and [p.nbytes for p in self._parameters] == self._nbytes
        )

    def _borrow(self) -> None:
        self._borrowed = []
        self._views = []
        if all(map(_is_dense, self._parameters)):
            self._borrowed = [borrow(_in_memory_order(p)) for p in self._parameters]
            self._addresses = [x.data_ptr() for x in self._borrowed]
            self._nbytes = [x.nbytes for x in self._borrowed]

    def _make_views(self, vectors: Iterable[Tensor]) -> list[Tensor]:
        rows = zip(map(self._select, vectors), self._paddings, strict=True)
        return [x for row in rows for x in row if x.numel()]

    def _select(self, flat: Tensor) -> Tensor:
        if flat.numel() <= _SAMPLE_NUMEL:
            return flat
        stride = _stride(flat)
        span = (flat.numel() // stride - 1) * stride + 1
        start = self._phase % (flat.numel() - span + 1)
        return flat[start : start + span : stride]


def _is_dense(p: Tensor) -> bool:
    """Return whether the elements fill one range of addresses. FSDP may have freed that memory."""
    x = p.data
    is_plain = type(x) is Tensor and has_addresses(x.device) and has_storage(x) and not x.is_quantized
    return is_plain and x.untyped_storage().nbytes() > 0 and _in_memory_order(x).is_contiguous()


def _stride(p: Tensor) -> int:
    return -(-p.numel() // _SAMPLE_NUMEL) | 1  # (odd, so that it meets all columns of usual matrices)


def _in_memory_order(p: Tensor) -> Tensor:
    """Return a view that ``reshape()`` does not copy, also of a transposed or channels-last parameter."""
    return p if p.is_contiguous() else p.permute(sorted(range(p.dim()), key=p.stride, reverse=True))


def _bits(x: Tensor) -> Tensor:
    return x.view(_INTEGERS.get(x.itemsize, torch.int64))


def _words(x: Tensor) -> Tensor:
    """The time of ``torch.equal()`` depends on the number of elements, and not on their size."""
    return x if x.nbytes % 8 else x.view(-1).view(torch.int64)
