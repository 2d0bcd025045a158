"""Encodes, adds and decodes a rank's gradients on the device of its model. Only their bytes cross the bus."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache, reduce
from typing import Final

import torch
from torch import Tensor

from ...shared.devices import wait_for
from ...shared.parts import local_part
from ...shared.quantization import Sections, TileCodec, Values
from ...shared.tiles import Precision, Tiles
from ...shared.torch_internals import has_addresses
from .layout import find_layout
from .parameters import TrainedParameters

_CPU: Final = torch.device("cpu")
_BYTES_UNDER_WAY: Final = 256 << 20
"""PyTorch reuses pinned memory only after its copy has ended."""

_find_codec: Final = lru_cache(maxsize=64)(TileCodec)


class GradientSummand:
    """Implements :class:`~stretto.hooks.script.gradients.transfer.Summand` for one all-reduce.

    Attributes:
        weight: the factor on the gradients. Samples without a token have 0, but still give gradients, of zeros.
        has_samples: if not, it claims no gradient for any parameter.
        is_early: while set, the gradients of the written buckets may still change.
        has_changed: whether one has. The last bucket finds that out.
    """

    def __init__(self, trained: TrainedParameters, order: tuple[int, ...], precision: Precision) -> None:
        self.trained = trained
        self.layout = find_layout(trained.shapes, order)
        self.tiles = self.layout.tiles
        self.weight = 0.0
        self.has_samples = False
        self.is_early = False
        self.has_changed = False
        self._precision = precision
        self._norms: list[float] = []
        self._checksums: dict[int, Tensor] = {}
        self._dense: dict[int, Tensor] = {}  # The latest sparse gradient, which may fill many buckets.
        self._uploaded_bytes = 0

    @property
    def norm(self) -> float:
        """That of the written gradients, without the weight."""
        return math.hypot(*self._norms)

    @property
    def early_buckets(self) -> int:
        return len(self._checksums)

    def write(self, bucket: int, out: Sections) -> None:
        """That waits for the device once."""
        codec = self.find_codec(bucket)
        staged = _stage(codec, out)
        checksums: list[Tensor] | None = [] if self.is_early else None
        numbers = codec.encode(self.fetch(bucket), staged, self.weight, checksums)
        is_last = bucket == len(self.tiles) - 1
        changes = self._find_changes(codec.device) if is_last else []
        found = _download(staged, out, torch.stack([*numbers, *changes]))
        self._norms += found[: len(numbers)]
        self.has_changed = any(found[len(numbers) :])
        if checksums is not None:
            self._checksums[bucket] = torch.cat(checksums)
        for section in () if self.weight else out:  # (a product would keep NaN)
            section.zero_()
        if is_last and self.has_samples:
            gradients = [p.grad for p in self.trained.parameters]
            kinds = [x is not None and x.is_sparse == is_sparse for x in gradients for is_sparse in (False, True)]
            self._view_flags(out).copy_(torch.tensor(kinds, device=_CPU))

    def _find_changes(self, device: torch.device) -> list[Tensor]:
        """A script may write through ``.data``, which leaves no other trace."""
        return [
            torch.cat(self.find_codec(bucket).checksum(self.fetch(bucket))).ne(sent).any().to(device)
            for bucket, sent in self._checksums.items()
        ]

    def add(self, bucket: int, tiles: Tiles, summands: Sequence[Sections], out: Sections) -> None:
        codec = _find_codec(tiles, self._precision, self.find_codec(bucket).device)
        staged = _stage(codec, out)
        codec.add([self._upload(codec, sections) for sections in summands], staged)
        _download(staged, out, staged[0][:0])

    def read(self, summands: Sequence[Sequence[Sections]], factor: float) -> None:
        """A parameter that no machine has used keeps no gradient, so that the optimizer leaves it alone."""
        parameters = self.trained.parameters
        flags = reduce(torch.add, map(self._view_flags, summands[-1])).tolist()
        sums = [*map(_make_room, parameters, flags[::2], flags[1::2]), None]
        targets = list(sums)
        for number in self.layout.flat_tensors:
            targets[number] = None if (x := sums[number]) is None else x.contiguous()
        for bucket, (pieces, parts) in enumerate(zip(self.layout.pieces, summands, strict=True)):
            codec = self.find_codec(bucket)
            out = [None if (x := targets[piece.tensor]) is None else piece.of(x) for piece in pieces]
            codec.decode([self._upload(codec, sections) for sections in parts], out, factor)
        for p, total, target in zip(parameters, sums, targets, strict=False):
            if total is not None and target is not None and target is not total:
                total.copy_(target)
            if total is not None and p.grad is None:
                p.grad = total.to_sparse(1).to(p.device)

    def find_codec(self, bucket: int) -> TileCodec:
        weights = self.trained.weights
        devices = (weights[piece.tensor].device for piece in self.layout.pieces[bucket] if piece.tensor < len(weights))
        device = next(devices, _CPU)
        return self.layout.find_codec(bucket, self._precision, device if has_addresses(device) else _CPU)

    def fetch(self, bucket: int) -> Values:
        """The flags are written apart."""
        parameters = self.trained.parameters
        values: list[Tensor | None] = []
        for piece in self.layout.pieces[bucket]:
            gradient = parameters[piece.tensor].grad if piece.tensor < len(parameters) else None
            if gradient is not None and gradient.is_sparse:
                if piece.tensor not in self._dense:
                    self._dense = {piece.tensor: gradient.cpu().to_dense()}
                gradient = self._dense[piece.tensor]
            values.append(None if gradient is None else piece.of(local_part(gradient)))
        self._dense = {} if self.is_early else self._dense
        return values

    def _view_flags(self, last_bucket: Sections) -> Tensor:
        values = last_bucket[0].view(torch.float64 if self._precision.is_double else torch.float32)
        return values[self.layout.flags]

    def _upload(self, codec: TileCodec, sections: Sections) -> Sections:
        if codec.device == _CPU:
            return sections
        if self._uploaded_bytes > _BYTES_UNDER_WAY:
            wait_for(codec.device)
            self._uploaded_bytes = 0
        pinned = torch.empty(sum(codec.sizes), dtype=torch.uint8, device=_CPU, pin_memory=True)
        self._uploaded_bytes += len(pinned)
        return torch.cat(list(sections), out=pinned).to(codec.device, non_blocking=True).split_with_sizes(codec.sizes)


def _stage(codec: TileCodec, out: Sections) -> Sections:
    """Return where the codec's device writes these bytes."""
    if codec.device == _CPU:
        return out
    return torch.empty(sum(codec.sizes), dtype=torch.uint8, device=codec.device).split_with_sizes(codec.sizes)


def _download(staged: Sections, out: Sections, numbers: Tensor) -> list[float]:
    """Fetch the bytes, and return the numbers, which are on the same device."""
    if staged is out:
        return numbers.tolist()
    whole = staged[0].as_strided([sum(map(len, staged))], [1])
    copies = [torch.empty_like(x, device=_CPU, pin_memory=True).copy_(x, non_blocking=True) for x in (whole, numbers)]
    wait_for(whole.device)
    for section, copy in zip(out, copies[0].split([*map(len, out)]), strict=True):
        section.copy_(copy)
    return copies[1].tolist()


def _make_room(p: Tensor, is_dense: float, is_sparse: float) -> Tensor | None:
    """Return the tensor that takes the sum for this parameter."""
    if not is_dense:
        p.grad = None
        return torch.empty_like(p, device=_CPU) if is_sparse else None
    if p.grad is None or p.grad.is_sparse:
        p.grad = torch.zeros_like(p)
    return local_part(p.grad)
