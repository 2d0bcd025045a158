"""The tensors that the optimizers of one rank train: whole parameters, shards, or master weights."""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from operator import is_
from typing import Any, NamedTuple
from weakref import ReferenceType, ref
from zlib import crc32

import torch
from torch import Tensor

from ...messages.rounds import Add, NewTensor, Read, Write
from ...shared.checksum import Checksums, checksum
from ...shared.errors import UsageError
from ...shared.parts import local_part, plain_parts
from ...shared.torch_internals import norm_all
from .. import copies
from ..copies import Piece, Region, select


def _describe_shard(p: Any) -> str | None:
    """Return which part of a ``DTensor`` this rank holds. Replicas of a part get the same text."""
    if not hasattr(p, "to_local"):
        return None
    mesh = p.device_mesh
    places = zip(p.placements, mesh.get_coordinate(), mesh.shape, strict=True)
    return ",".join(f"{how}:{index}/{size}" for how, index, size in places if size > 1 and not how.is_replicate())


@dataclass(slots=True)
class _Trained:
    """``initial``: the values before the first step, until the machine process has had the chance to ask for them."""

    name: str
    tensor: ReferenceType[Tensor]
    shape: torch.Size
    initial: Tensor | None


class _LastStep(NamedTuple):
    """What an optimizer held when it was last searched for new tensors.

    A new tensor may get the ``id`` of a dropped one. But ``ref()`` returns a kept reference only for the same tensor.
    """

    references: list[ReferenceType[Tensor]]
    frozen: list[int]

    def is_like(self, tensors: Sequence[Tensor]) -> bool:
        are_same = len(tensors) == len(self.references) and all(map(is_, map(ref, tensors), self.references))
        return are_same and not any(_is_trained(tensors[index]) for index in self.frozen)


def _is_trained(p: Tensor) -> bool:
    return p.requires_grad or p.grad is not None  # (master weights may only be given their gradients)


class TrainedTensors:
    """Names each tensor by the place where an optimizer has held it first, and copies tensors to and from memory."""

    def __init__(self) -> None:
        self._by_id: dict[int, _Trained] = {}
        self._by_name: dict[str, _Trained] = {}
        self._last_steps: dict[str, _LastStep] = {}
        self._trained: dict[str, None] = {}
        self._numel = self._received_numel = 0

    @property
    def ids(self) -> list[int]:
        """The ``id`` of each tensor."""
        return list(self._by_id)

    @property
    def trained(self) -> list[str]:
        """The names of the tensors that were not frozen since :meth:`begin_interval`."""
        return list(self._trained)

    @property
    def living(self) -> dict[str, Tensor]:
        """The tensors that the script still has, by name."""
        return {name: p for name, one in self._by_name.items() if (p := one.tensor()) is not None}

    @property
    def received_part(self) -> float:
        """The part of all elements that orders have changed since :meth:`begin_interval`."""
        return self._received_numel / max(1, self._numel)

    def __len__(self) -> int:
        return len(self._by_name)

    def before_step(self, optimizer: str, groups: Sequence[Mapping[str, Any]]) -> None:
        """The optimizer with this name is about to update these parameter groups. This runs in each step."""
        held = [p for group in groups for p in group["params"]]
        if (last := self._last_steps.get(optimizer)) is not None and last.is_like(held):
            return
        frozen = [index for index, p in enumerate(held) if not _is_trained(p)]
        self._last_steps[optimizer] = _LastStep([*map(ref, held)], frozen)
        for number, group in enumerate(groups):
            for index, p in enumerate(group["params"]):
                if not _is_trained(p):
                    continue
                if p.numel() and (known := self._by_id.get(id(p))) is not None and known.tensor() is p:
                    self._trained[known.name] = None
                elif local_part(p).numel():
                    self._trained[self._add_tensor(p, f"{optimizer}.{number}.{index}").name] = None

    def _add_tensor(self, p: Tensor, place: str) -> _Trained:
        name = place
        while name in self._by_name:  # (the script has put another tensor in this place)
            name += "+"
        x = local_part(p)
        found = self._by_id[id(p)] = self._by_name[name] = _Trained(name, ref(p), x.shape, x.to("cpu", copy=True))
        self._numel += x.numel()
        return found

    def describe_new(self) -> list[NewTensor]:
        """Describe the tensors that were first trained since :meth:`begin_interval`."""
        found = []
        for one in self._by_name.values():
            if one.initial is not None and (p := one.tensor()) is not None:
                dtype = str(one.initial.dtype)
                checksums = (checksum(one.initial), checksum(self._present(one, p)))
                found.append(NewTensor(one.name, tuple(one.shape), dtype, _describe_shard(p), *checksums))
        return found

    def begin_interval(self) -> None:
        for one in self._by_name.values():
            one.initial = None
        self._last_steps.clear()
        self._trained.clear()
        self._received_numel = 0

    def digest(self) -> int | None:
        """Return a checksum of all tensors; None if they are not finite. A few numbers leave each device."""
        living = [(name, self._present(self._by_name[name], p)) for name, p in sorted(self.living.items())]
        parts = [part for name, x in living for _, part in plain_parts(name, x)]
        checksums = Checksums()
        for part in parts:
            checksums.add(part)
        floats = [part for part in parts if part.is_floating_point() and part.itemsize > 1]
        norms = norm_all(floats, torch.float64 if any(x.dtype == torch.float64 for x in floats) else torch.float32)
        if norms and not torch.stack([x.to(norms[0].device) for x in norms]).isfinite().all():
            return None
        return crc32(str(checksums.read()).encode())

    def write(self, memory: Tensor, order: Write, written: Container[str] = ()) -> None:
        """Write tensors into ``memory`` (uint8), as float32 or float64. The script has ``written`` some anew."""
        if order.initial:
            for name, offset in order.offsets.items():
                initial = self._by_name[name].initial
                rows = _rows(order, name)
                assert initial is not None
                select(_view(memory, offset, initial), rows).copy_(select(initial, rows))
            return
        pieces = self._find_pieces(memory, order)
        copies.write((piece for name, piece in pieces.items() if name in written), keeps_precision=False)
        copies.write((piece for name, piece in pieces.items() if name not in written), keeps_precision=True)

    def receive(self, memory: Tensor, order: Add | Read, apply: Callable[[Piece, Tensor], None]) -> None:
        """``apply`` gets each piece of the tensors, with its values from ``memory``."""
        pieces = self._find_pieces(memory, order).values()
        self._received_numel += sum(piece.shared.numel() for piece in pieces)
        for piece, values in copies.read(pieces):
            apply(piece, values)

    def _find_pieces(self, memory: Tensor, order: Write | Add | Read) -> dict[str, Piece]:
        pieces = {}
        for name, offset in order.offsets.items():
            one = self._by_name[name]
            rows = _rows(order, name)
            if (p := one.tensor()) is not None:
                own = select(x := self._present(one, p), rows)
                has_only_rows = isinstance(order, Add)
                shared = _view(memory, offset, own) if has_only_rows else select(_view(memory, offset, x), rows)
                pieces[name] = Piece(p, rows, own, shared)
        return pieces

    @staticmethod
    def _present(one: _Trained, p: Tensor) -> Tensor:
        x = local_part(p)
        if x.shape != one.shape:
            raise UsageError(
                f"a trained tensor has changed its shape from {list(one.shape)} to {list(x.shape)}, so stretto join "
                "cannot exchange it; resize parameters before the first step, and do not offload them to disk"
            )
        return x


def _rows(order: Write | Add | Read, name: str) -> Region:
    return () if isinstance(order, Read) or name not in order.rows else (slice(*order.rows[name]),)


def _view(memory: Tensor, offset: int, like: Tensor) -> Tensor:
    dtype = torch.float64 if like.dtype == torch.float64 else torch.float32
    return memory[offset : offset + like.numel() * dtype.itemsize].view(dtype).view(like.shape)
