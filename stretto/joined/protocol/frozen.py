"""Compares the frozen weights of two machines, which may have loaded one model in different floating-point types.

Tensors match by a checksum, or within the error of other kernels. If they were rounded differently, eight elements and
the root mean square must agree. Quantized data must be equal. A tensor of an unreadable class causes a warning.
"""

from __future__ import annotations

import math
import zlib
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from stretto.core.decoding import decode_json
from stretto.hooks.messages.rounds import FrozenTensor

_MAX_TENSORS: Final = 4096
"""More tensors get one checksum for all, since the run's record must fit into one message: 400 kB by default."""
_RELATIVE_ERROR: Final = 0.005
"""bfloat16 rounds by up to 2**-8, and float16 by up to 2**-11."""
_ARITHMETIC_ERROR: Final = 0.001
"""Relative to the norm. One other row among 100,000 makes about four times as much."""
_ABSOLUTE_ERROR: Final = 2.0**-24
"""The smallest float16."""


def pack(digests: Iterable[str]) -> bytes:
    """Combine what the ranks of a machine have sent about their frozen weights."""
    sent = (x for digest in digests for x in decode_json(digest, list[FrozenTensor]))
    found = {(x.checksum, x.size): x for x in sent}
    tensors = list(found.values())
    if len(tensors) > _MAX_TENSORS:
        name = f"one of {len(tensors):,} tensors (so many must have the same dtype everywhere)"
        tensors = [FrozenTensor(name, zlib.crc32(str(sorted(found)).encode()), 0)]
    return zlib.compress(msgspec.json.encode(tensors))


def find_difference(own: bytes, other: bytes) -> str | None:
    """Describe a tensor whose values only one of two machines has; None if there is none.

    Tensors are matched by their values. Their names depend on wrappers such as DDP, which only one machine may have.
    """
    if own == other:
        return None
    first, second = (decode_json(zlib.decompress(x), list[FrozenTensor]) for x in (own, other))
    of_first = _find_unmatched(first, second)
    of_second = _find_unmatched(second, first)
    if of_first and (of_second or _has_model_of(second, of_first)):
        return f"{of_first[0]} of the former is different or missing on the latter"
    if of_second and _has_model_of(first, of_second):
        return f"{of_second[0]} of the latter is different or missing on the former"
    return None


def _has_model_of(tensors: Sequence[FrozenTensor], names: Sequence[str]) -> bool:
    """A script describes only the models that it has used so far. A name begins with the class of its model."""
    return not {x.name.partition(".")[0] for x in tensors}.isdisjoint(name.partition(".")[0] for name in names)


def _find_unmatched(own: Sequence[FrozenTensor], other: Sequence[FrozenTensor]) -> list[str]:
    checksums = {x.checksum for x in other}
    ordered = sorted((x for x in other if x.values), key=_first_value)
    inexact = (x for x in own if x.checksum not in checksums and not _has_rounded_copy(x, ordered))
    return [x.name for x in inexact if not any(_differ_by_arithmetic(x, y) for y in ordered)]


def _differ_by_arithmetic(x: FrozenTensor, y: FrozenTensor) -> bool:
    """Each machine may have computed the tensor with its own kernels, as for an added token or PiSSA's residual."""
    if x.size != y.size or not (x.sketch and y.sketch):
        return False
    has_same_norm = math.isclose(x.values[-1], y.values[-1], rel_tol=_ARITHMETIC_ERROR)
    return has_same_norm and all(abs(a - b) <= _ARITHMETIC_ERROR for a, b in zip(x.sketch, y.sketch, strict=True))


def _has_rounded_copy(x: FrozenTensor, ordered: Sequence[FrozenTensor]) -> bool:
    if not x.values:
        return False
    value = _first_value(x)
    start = bisect_left(ordered, value - _tolerance(value), key=_first_value)
    end = bisect_right(ordered, value + _tolerance(value), key=_first_value)
    return any(_differ_by_rounding(x, y) for y in ordered[start:end])


def _differ_by_rounding(x: FrozenTensor, y: FrozenTensor) -> bool:
    """Copies that were rounded alike would have the same checksum."""
    pairs = zip(x.values, y.values, strict=True)
    return x.size == y.size and x.rounding != y.rounding and all(abs(a - b) <= _tolerance(a) for a, b in pairs)


def _first_value(x: FrozenTensor) -> float:
    return x.values[0]


def _tolerance(value: float) -> float:
    return abs(value) * _RELATIVE_ERROR + _ABSOLUTE_ERROR
