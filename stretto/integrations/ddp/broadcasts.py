"""Broadcasts of whole models with the script's backend, in pieces.

A piece bounds the memory that a broadcast takes on the device. It is also a collective of its own, so the timeout of
the backend applies to each piece, and not to the whole model.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import Tensor

from stretto.hooks.shared.checksum import checksum

PIECE_BYTES: Final = 32 << 20


def broadcast(group: Any, tensors: Sequence[Tensor], source: int = 0, *, waits: bool = False) -> None:
    """Give all ranks of the group the values that its rank ``source`` has.

    Args:
        waits: whether a piece begins only when the one before has arrived. NCCL's timeout runs from the call.
    """
    for piece in _pieces(tensors):
        dist._broadcast_coalesced(group, piece, PIECE_BYTES, source)  # type: ignore[attr-defined]
        if waits and not piece[0].is_cpu:
            torch.accelerator.current_stream(piece[0].device).synchronize()


def broadcast_differences(group: Any, tensors: Sequence[Tensor], _bucket_bytes: int, source: int) -> None:
    """Do what the constructor of DDP does, but leave out the tensors that all ranks have, such as a pretrained base."""
    if not tensors or group.size() == 1:
        return
    numbers = [checksum(x) if _is_plain(x) else -1 - group.rank() for x in tensors]
    own = torch.tensor(numbers, device=tensors[0].device)
    rows = [torch.empty_like(own) for _ in range(group.size())]
    dist.all_gather(rows, own, group)
    columns = zip(tensors, *(row.tolist() for row in rows), strict=True)
    broadcast(group, [x for x, *found in columns if len(set(found)) > 1], source, waits=True)


def _pieces(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield lists of tensors, or of their parts, with at most ``PIECE_BYTES`` together."""
    piece: list[Tensor] = []
    nbytes = 0
    for part in (part for x in tensors for part in _divide(x)):
        if piece and nbytes + _count_bytes(part) > PIECE_BYTES:
            yield piece
            piece, nbytes = [], 0
        piece.append(part)
        nbytes += _count_bytes(part)
    if piece:
        yield piece


def _divide(x: Tensor) -> Sequence[Tensor]:
    """Divide by rows, since the strides of a tensor may differ between ranks."""
    if not _is_plain(x) or not x.dim() or x.nbytes <= PIECE_BYTES:
        return [x]
    return torch.split(x.detach(), max(1, PIECE_BYTES * len(x) // x.nbytes))


def _count_bytes(x: Tensor) -> int:
    return x.numel() * x.element_size()  # (a sparse tensor has no nbytes)


def _is_plain(x: Tensor) -> bool:
    return type(x) in (Tensor, torch.nn.Parameter) and x.layout == torch.strided and not (x.is_meta or x.is_quantized)
