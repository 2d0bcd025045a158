"""The gradients of one rank as buckets of tiles, which machines can all-reduce."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from ctypes import CDLL
from functools import cached_property, reduce
from itertools import chain, pairwise
from typing import Final, NamedTuple
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...messages.gradients import ReadGradients, WriteGradients
from ...shared.checksum import Checksums, checksum
from ...shared.devices import wait_for
from ...shared.parts import local_part
from ...shared.rounding import TileCodec
from ...shared.tiles import Precision, Tiles
from ...shared.torch_internals import count_writes, has_addresses, norm_all
from .compiled_bucket import CompiledBucket, is_plain
from .layout import BucketPieces, TensorTiles, find_layout

_CPU: Final = torch.device("cpu")
_BUCKETS_UNDER_WAY: Final = 8
"""PyTorch reuses pinned memory only after its copy has ended."""


def parameters_of(optimizers: Iterable[Optimizer]) -> list[Tensor]:
    groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
    return list({id(p): p for group in groups for p in group["params"]}.values())


class _Written(NamedTuple):
    """Plain gradients that compiled code has written exactly, times ``weight``. ``norm`` is without that."""

    buckets: list[CompiledBucket]
    weight: float
    norm: float


class TiledGradients:
    """The payload begins with two flags for each parameter: whether it has a dense gradient, and a sparse one.

    A GPU encodes and decodes all tiles of one shape in a bucket at once, and only their bytes cross the bus. A CPU
    takes the tensors one by one, which saves a copy: in compiled code if they are plain, and otherwise with PyTorch.
    """

    def __init__(self, optimizers: Iterable[Optimizer], kernels: CDLL | None = None) -> None:
        held = parameters_of(optimizers)
        self.parameters = [p for p in held if p.requires_grad]
        self.positions = crc32(array("q", [position for position, p in enumerate(held) if p.requires_grad]))
        self._kernels = kernels
        self._dense: dict[int, Tensor] = {}  # The latest sparse gradient, which may fill many buckets.
        self._weights = [local_part(p) for p in self.parameters]
        self._layout = find_layout(((2 * len(self.parameters),), *(x.shape for x in self._weights)))
        self.tiles = self._layout.tiles
        self.is_double = any(x.dtype == torch.float64 for x in self._weights)
        self._written: _Written | None = None

    @property
    def layout(self) -> object:
        """Equal for gradients that take the same bytes."""
        return self.tiles, self.is_double

    @property
    def exact_orders(self) -> list[WriteGradients]:
        """The orders that a grant stands for, the last bucket first."""
        precision = Precision(is_double=self.is_double)
        return [WriteGradients(0, precision, bucket) for bucket in reversed(range(len(self.tiles)))]

    def sketch_weights(self) -> tuple[float, ...]:
        """Return their checksum, their sum and their norm. The last two tell whether they differ only slightly."""
        weights = [x for x in self._weights if type(x) is Tensor]
        total = math.fsum(_to_cpu([x.sum(dtype=torch.float32) for x in weights]).tolist())
        checksums = torch.tensor([checksum(x) for x in self._weights], device=_CPU)
        return float(checksum(checksums)), total, math.hypot(*self._measure(weights).tolist())

    def parameters_in(self, bucket: int) -> list[Tensor]:
        numbers = {piece.tensor for piece in self._layout.pieces[bucket].flat}
        return [self.parameters[number - 1] for number in sorted(numbers) if number]

    def count_writes(self, bucket: int) -> list[object]:
        """Return a value that changes when PyTorch replaces a gradient of this bucket, or writes to it."""
        gradients = [p.grad for p in self.parameters_in(bucket)]
        return [None if x is None else (id(x), count_writes(x)) for x in gradients]

    @cached_property
    def _norms(self) -> list[float]:
        gradients = [p.grad for p in self.parameters if p.grad is not None]
        norms = self._measure([local_part(x.coalesce().values() if x.is_sparse else x) for x in gradients])
        return norms.tolist()[: len(gradients)]

    @cached_property
    def _measures(self) -> list[tuple[int, float] | None]:
        """For each bucket that compiled code can read, its checksum and the sum of its squares."""
        buckets = (self._compile(pieces, self._find_gradient) for pieces in self._layout.pieces)
        return [None if bucket is None else bucket.measure() for bucket in buckets]

    def checksum_buckets(self, buckets: Iterable[int]) -> list[int]:
        """Return what :meth:`write_with_checksums` would, for one bucket after the other. That waits only once."""
        checksums = Checksums(self._kernels)
        for bucket in buckets:
            if (measured := self._measures[bucket]) is not None:
                checksums.append(measured[0])
                continue
            for values in self._gather(bucket):
                checksums.add(values)
        return checksums.read()

    @property
    def kinds(self) -> list[tuple[bool, bool]]:
        """For each parameter, whether it has a dense gradient, and a sparse one."""
        return [(False, False) if p.grad is None else (not p.grad.is_sparse, p.grad.is_sparse) for p in self.parameters]

    def _measure(self, tensors: list[Tensor]) -> Tensor:
        return _to_cpu(norm_all(tensors, torch.float64 if self.is_double else torch.float32))

    def digest_gradients(self) -> int:
        """The ranks of DDP get the same number, and shards do not."""
        return crc32(array("d", self._norms))

    def measure_norm(self) -> float:
        if self._written is not None:
            return self._written.norm
        squares = [measured[1] for measured in self._measures if measured is not None]
        return math.sqrt(sum(squares)) if len(squares) == len(self.tiles) else math.hypot(*self._norms)

    def _find_gradient(self, number: int) -> Tensor | None:
        return self.parameters[number - 1].grad if number else None

    def _compile(self, pieces: BucketPieces, find: Callable[[int], Tensor | None]) -> CompiledBucket | None:
        """Return the bucket for compiled code, if that can handle each tensor that ``find`` returns for its number."""
        if self._kernels is None:
            return None
        tensors = []
        for piece in pieces.flat:
            x = find(piece.tensor)
            if x is not None and not is_plain(x, self._weights[piece.tensor - 1].numel()):
                return None
            tensors.append(None if x is None else x.data)  # The script may give its own tensor other memory.
        return CompiledBucket(self._kernels, pieces, tensors)

    # Writing

    def write(self, memory: Tensor, order: WriteGradients, weight: float, *, has_samples: bool = True) -> None:
        """Samples without a token have the weight 0, but still give the parameters a gradient, of zeros."""
        raw = self._view_bucket(memory, order)
        if not weight:  # (a product would keep NaN)
            raw.zero_()
        elif (compiled := self._compile_for(order)) is not None:
            compiled.write(raw, order.precision, weight)
        else:
            self._encode(raw, order, self._gather(order.bucket), weight)
        self._write_flags(raw, order, has_samples=has_samples)

    def copy_bucket(self, memory: Tensor, bucket: int, weight: float) -> float | None:
        """Write one bucket exactly, and return the sum of its squares; None if compiled code cannot."""
        order = WriteGradients(0, Precision(is_double=self.is_double), bucket)
        compiled = self._compile_for(order)
        return None if compiled is None else compiled.write_exactly(self._view_bucket(memory, order), weight)

    def write_granted(
        self, memory: Tensor, weight: float, *, has_samples: bool, copied: Mapping[int, float] | None = None
    ) -> None:
        """Write all buckets exactly, but those that were ``copied``. Compiled code takes the norm in the same pass."""
        copied = copied or {}
        orders = self.exact_orders
        buckets = [bucket for order in orders if weight and (bucket := self._compile_for(order)) is not None]
        if len(buckets) < len(orders) or _share_memory([p.grad for p in self.parameters if p.grad is not None]):
            for order in orders:
                self.write(memory, order, weight, has_samples=has_samples)
            return
        # The first bucket is the last of a backward pass, and may still be in the cache.
        squares = sum(copied.values())
        for order, bucket in zip(reversed(orders), reversed(buckets), strict=True):
            if order.bucket not in copied:
                squares += bucket.write_exactly(self._view_bucket(memory, order), weight)
        self._write_flags(memory, orders[-1], has_samples=has_samples)
        self._written = _Written(buckets, weight, math.sqrt(squares))

    def write_with_checksums(
        self, memory: Tensor, order: WriteGradients, weight: float, *, has_samples: bool
    ) -> list[int]:
        """Do the same, and return checksums of the values. On a GPU, these come from the very copy that is encoded."""
        raw = self._view_bucket(memory, order)
        checksums = Checksums(self._kernels)
        if (compiled := self._compile_for(order)) is not None:
            checksums.append(compiled.write_with_checksum(raw, order.precision, weight))
        else:
            gathered = list(self._gather(order.bucket))
            for values in gathered:
                checksums.add(values)
            self._encode(raw, order, gathered, weight)
        if not weight:
            raw.zero_()
        self._write_flags(raw, order, has_samples=has_samples)
        return checksums.read()

    def _view_bucket(self, memory: Tensor, order: WriteGradients) -> Tensor:
        bucket = self._layout.buckets(order.precision)[order.bucket]
        return memory[order.offset + bucket.start : order.offset + bucket.stop]

    def _compile_for(self, order: WriteGradients) -> CompiledBucket | None:
        """Another rank may have float64 gradients."""
        pieces = self._layout.pieces[order.bucket]
        return None if order.precision.is_double else self._compile(pieces, self._find_gradient)

    def _gather(self, bucket: int) -> Iterator[list[Tensor]]:
        """Yield the gradients for each shape of tiles. A GPU copies them into one vector."""
        pieces = self._layout.pieces[bucket]
        device = self._find_device(pieces)
        for alike in pieces.by_shape:
            values = [self._fetch(piece, device) for piece in alike]
            yield values if device == _CPU else [torch.cat(values)]

    def _encode(self, raw: Tensor, order: WriteGradients, gathered: Iterable[list[Tensor]], weight: float) -> None:
        bucket = self._layout.buckets(order.precision)[order.bucket]
        pieces = self._layout.pieces[order.bucket]
        codec = TileCodec(order.precision, self._kernels)
        if (device := self._find_device(pieces)) == _CPU:
            parts = _split(raw, order.precision, pieces)
            for (piece, out), x in zip(parts, chain.from_iterable(gathered), strict=True):
                codec.encode(x, piece.tiles, out, weight)
        else:
            staged = torch.empty_like(raw, device=device)
            for tiles, [x], out in zip(bucket.tiles, gathered, staged.split(bucket.sizes), strict=True):
                codec.encode(x, tiles, out, weight)
            raw.copy_(torch.empty_like(raw, device=_CPU, pin_memory=True).copy_(staged))

    def _write_flags(self, raw: Tensor, order: WriteGradients, *, has_samples: bool) -> None:
        if order.bucket == 0 and has_samples:
            codec = TileCodec(order.precision)
            self._view_flags(raw, codec).copy_(torch.tensor(self.kinds, dtype=codec.dtype, device=_CPU))

    def _fetch(self, piece: TensorTiles, device: torch.device) -> Tensor:
        """The flags are written apart."""
        gradient = self._find_gradient(piece.tensor)
        if gradient is None:
            return torch.zeros(piece.tiles.numel, dtype=torch.float32, device=device)
        if gradient.is_sparse and piece.tensor not in self._dense:
            self._dense = {piece.tensor: gradient.cpu().to_dense()}
        return piece.of(local_part(self._dense.get(piece.tensor, gradient))).to(device)

    # Reading

    def read_granted(self, summands: Sequence[Tensor], own: int | None, factor: float) -> None:
        """Read the sum after :meth:`write_granted`. If all copies have used the same parameters, add it in place."""
        precision = Precision(is_double=self.is_double)
        flags, *others = (self._view_flags(summand, TileCodec(precision)) for summand in summands)
        if self._written is None or not all(map(flags.equal, others)):
            self.read(summands[0], ReadGradients(0, precision, factor), summands)
            return
        for order, bucket in zip(self.exact_orders, self._written.buckets, strict=True):
            parts = [None if number == own else self._view_bucket(x, order) for number, x in enumerate(summands)]
            bucket.add_up(parts, self._written.weight, factor)

    def read(self, memory: Tensor, order: ReadGradients, summands: Sequence[Tensor] = ()) -> None:
        """A parameter that no machine has used keeps no gradient, so that the optimizer leaves it alone."""
        payloads = summands or [memory[order.offset :]]
        codec = TileCodec(order.precision, self._kernels)
        flags = reduce(torch.add, (self._view_flags(payload, codec) for payload in payloads)).tolist()
        targets = [None, *(_make_room(p, *kinds) for p, kinds in zip(self.parameters, flags, strict=True))]
        for number, bucket in enumerate(self._layout.buckets(order.precision)):
            pieces = self._layout.pieces[number]
            parts = [payload[bucket.start : bucket.stop] for payload in payloads]
            if not order.precision.is_double and (compiled := self._compile(pieces, targets.__getitem__)) is not None:
                compiled.read(parts, order.precision, order.factor)
                continue
            if (device := self._find_device(pieces)) == _CPU:
                raw = _add_up(parts, codec.dtype, torch.empty_like(parts[0], device=_CPU)) if summands else parts[0]
                for piece, encoded in _split(raw, order.precision, pieces):
                    _decode(codec, encoded, piece.tiles, [piece], targets, order.factor)
                continue
            if number and not number % _BUCKETS_UNDER_WAY:
                wait_for(device)
            pinned = torch.empty_like(parts[0], device=_CPU, pin_memory=True)
            staged = _add_up(parts, codec.dtype, pinned).to(device, non_blocking=True)
            for tiles, alike, encoded in zip(bucket.tiles, pieces.by_shape, staged.split(bucket.sizes), strict=True):
                _decode(codec, encoded, tiles, alike, targets, order.factor)
        for p, target in zip(self.parameters, targets[1:], strict=True):
            if p.grad is None and target is not None:
                p.grad = target.to_sparse(1).to(p.device)

    def _view_flags(self, payload: Tensor, codec: TileCodec) -> Tensor:
        return payload[: 2 * len(self.parameters) * codec.dtype.itemsize].view(codec.dtype).view(-1, 2)

    def _find_device(self, pieces: BucketPieces) -> torch.device:
        """Return where a bucket is encoded."""
        device = self._weights[pieces.flat[-1].tensor - 1].device
        return device if has_addresses(device) else _CPU


def _share_memory(gradients: Sequence[Tensor]) -> bool:
    """Autograd gives both parameters of ``a.T + b.T`` one gradient. A sum in place would add to it twice."""
    spans = sorted((x.data_ptr(), x.nbytes) for x in gradients if x.numel())
    return any(start + nbytes > following for (start, nbytes), (following, _) in pairwise(spans))


def _split(raw: Tensor, precision: Precision, pieces: BucketPieces) -> Iterable[tuple[TensorTiles, Tensor]]:
    return zip(pieces.flat, raw.split(pieces.describe(precision)[-1].tolist()), strict=True)


def _add_up(buckets: Sequence[Tensor], dtype: torch.dtype, out: Tensor) -> Tensor:
    """Return ``out`` with the bytes of the sum. Only a single bucket may be rounded."""
    if len(buckets) == 1:
        return out.copy_(buckets[0])
    total, *others = (raw.view(dtype) for raw in buckets)
    for other in others:
        total = torch.add(total, other, out=out.view(dtype))
    return out


def _make_room(p: Tensor, is_dense: float, is_sparse: float) -> Tensor | None:
    """Return the tensor that takes the sum for this parameter."""
    if not is_dense:
        p.grad = None
        return torch.empty_like(p, device=_CPU) if is_sparse else None
    if p.grad is None or p.grad.is_sparse:
        p.grad = torch.zeros_like(p)
    return local_part(p.grad)


def _decode(
    codec: TileCodec, raw: Tensor, tiles: Tiles, pieces: list[TensorTiles], targets: list[Tensor | None], factor: float
) -> None:
    first = targets[pieces[0].tensor]
    is_one_plain_tensor = len(pieces) == 1 and type(first) is Tensor
    if first is not None and is_one_plain_tensor and first.is_contiguous() and first.device == raw.device:
        codec.decode(raw, tiles, pieces[0].of(first), factor)
        return
    codec.decode(raw, tiles, values := raw.new_empty(tiles.numel, dtype=codec.dtype), factor)
    for piece, part in zip(pieces, values.split([piece.tiles.numel for piece in pieces]), strict=True):
        if (target := targets[piece.tensor]) is not None:
            contiguous = target.contiguous()
            piece.of(contiguous).copy_(part)
            if contiguous is not target:
                target.copy_(contiguous)


def _to_cpu(numbers: Sequence[Tensor]) -> Tensor:
    """That waits for the device only once."""
    return torch.stack([x.to(numbers[0].device) for x in numbers]).cpu() if numbers else torch.zeros(1, device=_CPU)


def are_zero(gradients: list[Tensor]) -> bool:
    if any(x.is_sparse or x.is_complex() or x.dtype == torch.float64 for x in gradients):
        return False
    return not torch.stack([x.to(gradients[0].device) for x in norm_all(gradients, torch.float32)]).any()
