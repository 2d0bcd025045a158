"""Copies between a rank's tensors and the shared memory, which has them as float32 or float64.

A GPU gathers and converts its tensors itself, in batches of a bounded size. Each batch crosses the bus in one copy
through pinned memory. So the waits for a GPU depend on the number of bytes, and not on the number of tensors.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, TypeAlias

import torch
from torch import Tensor

from ..shared.devices import wait_for
from ..shared.torch_internals import has_addresses

Region: TypeAlias = tuple[slice, ...]
"""A range in each of the first dimensions of a tensor."""

_BATCH_NUMEL: Final = 1 << 23
_CACHED_NUMEL: Final = 1 << 18
"""The CPU converts this many elements at once, so that the intermediate results stay in its cache."""


class Piece(NamedTuple):
    """A ``region`` of a ``parameter``: the rank's ``own`` values, and their place in the ``shared`` memory."""

    parameter: Tensor
    region: Region
    own: Tensor
    shared: Tensor


def select(x: Tensor, region: Region) -> Tensor:
    return x[region] if region else x


def write(pieces: Iterable[Piece], *, keeps_precision: bool) -> None:
    """Write the own values. With ``keeps_precision``, the shared ones keep what the own dtype has rounded away."""
    scratch = torch.empty(0, dtype=torch.float32, device="cpu")
    for batch in _make_batches(pieces):
        _, _, own, shared = batch[0]
        merges = keeps_precision and own.dtype != shared.dtype
        if _is_staged(own):
            gathered = torch.cat([piece.own.reshape(-1) for piece in batch])
            if merges:
                gathered = _merge(gathered, _upload(batch), gathered.new_empty(0, dtype=shared.dtype))
            _download(gathered.to(shared.dtype), batch)
        elif merges:
            _merge(own.cpu(), shared, scratch)
        else:
            shared.copy_(own)


def read(pieces: Iterable[Piece]) -> Iterator[tuple[Piece, Tensor]]:
    """Yield smaller pieces, each with its shared values on the device of the piece."""
    under_way: dict[torch.device, int] = {}
    for batch in _make_batches(pieces):
        device = batch[0].own.device
        numel = sum(piece.own.numel() for piece in batch)
        if not _is_staged(batch[0].own):
            yield batch[0], batch[0].shared.to(device)
            continue
        under_way[device] = under_way.get(device, 0) + numel
        if under_way[device] > 2 * _BATCH_NUMEL:  # (PyTorch reuses pinned memory only after its copy has ended)
            wait_for(device)
            under_way[device] = numel
        yield from zip(batch, _unflatten(_upload(batch), batch), strict=True)


def _merge(own: Tensor, shared: Tensor, scratch: Tensor) -> Tensor:
    """Turn ``shared`` into ``own`` plus what the own dtype rounds away of ``shared``.

    Intermediate results go to ``scratch``, which grows. On a CPU, new memory would take longer than the arithmetic.
    """
    numel = own.numel()
    scratch.resize_(numel + (numel + 1) // 2)
    wide = scratch[:numel].view_as(shared)
    narrow = scratch[numel:].view(own.dtype)[:numel].view_as(shared)
    shared.sub_(wide.copy_(narrow.copy_(shared))).nan_to_num_(0.0, 0.0, 0.0)
    return shared.add_(wide.copy_(own) if type(own) is Tensor else own.float())


def _upload(batch: Sequence[Piece]) -> Tensor:
    device = batch[0].own.device
    parts = [piece.shared.view(-1) for piece in batch]
    pinned = torch.empty(sum(map(Tensor.numel, parts)), dtype=parts[0].dtype, device="cpu", pin_memory=True)
    return torch.cat(parts, out=pinned).to(device, non_blocking=True)


def _download(values: Tensor, batch: Sequence[Piece]) -> None:
    pinned = torch.empty_like(values, device="cpu", pin_memory=True).copy_(values)
    for piece, x in zip(batch, _unflatten(pinned, batch), strict=True):
        piece.shared.copy_(x)


def _unflatten(flat: Tensor, batch: Sequence[Piece]) -> list[Tensor]:
    parts = flat.split([piece.own.numel() for piece in batch])
    return [x.view_as(piece.shared) for piece, x in zip(batch, parts, strict=True)]


def _is_staged(x: Tensor) -> bool:
    return type(x) is Tensor and not x.is_cpu and has_addresses(x.device)


def _make_batches(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    """Pieces that are not staged come one by one. A subclass of Tensor stays whole, since it may have no slices."""
    staged: dict[tuple[torch.device, torch.dtype], list[Piece]] = {}
    for piece in pieces:
        own = piece.own
        if _is_staged(own):
            staged.setdefault((own.device, own.dtype), []).extend(_split(piece, _BATCH_NUMEL))
        elif type(own) is Tensor and own.is_cpu and own.dtype != piece.shared.dtype:
            yield from ([part] for part in _split(piece, _CACHED_NUMEL))
        else:
            yield [piece]
    for alike in staged.values():
        yield from _pack(alike)


def _pack(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    batch = list[Piece]()
    room = _BATCH_NUMEL
    for piece in pieces:
        if piece.own.numel() > room:
            yield batch
            batch = []
            room = _BATCH_NUMEL
        batch.append(piece)
        room -= piece.own.numel()
    yield batch


def _split(piece: Piece, most: int, dim: int = 0) -> Iterator[Piece]:
    """Yield pieces of at ``most`` so many elements. The dimensions before ``dim`` have size 1."""
    parameter, region, own, shared = piece
    if own.numel() <= most:
        yield piece
        return
    step = max(1, most * own.shape[dim] // own.numel())
    start = region[dim].start if dim < len(region) else 0
    for own_part, shared_part in zip(own.split(step, dim), shared.split(step, dim), strict=True):
        span = slice(start, start + own_part.shape[dim])
        yield from _split(Piece(parameter, (*region[:dim], span), own_part, shared_part), most, dim + 1)
        start = span.stop
