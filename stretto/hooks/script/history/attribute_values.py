"""Writes an attribute of a callback or scheduler as JSON, and reads it on another machine. Nothing is pickled."""

from __future__ import annotations

import base64
import json
import os
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

from ...shared.dtypes import byte_view
from ...shared.optional_numpy import HAS_NUMPY, np
from ...shared.parts import fingerprint
from ...shared.saved_files import locate

_MAX_ITEMS: Final = 4096
"""Each sync point describes all attributes, so each must be small."""
# What a tensor counts beside its elements, since reading it waits for its device.
_SMALL_TENSOR_ITEMS: Final = 16
_LARGE_TENSOR_ITEMS: Final = 512
_CHARACTERS_PER_ITEM: Final = 16
_MAX_DEPTH: Final = 16
_NUMBERS: Final = frozenset((bool, int, float))
_COLLECTIONS: Final[dict[str, Any]] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_MAPPINGS: Final[dict[str, Any]] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}
_FACTORIES: Final[dict[str, Any]] = {kind.__name__: kind for kind in (list, set, dict, int, float)}


class Value(NamedTuple):
    """An attribute at one moment.

    Attributes:
        text: as JSON. Unless it ``is_whole``, that only tells whether the attribute has changed in this process.
        has_weights: whether it contains a module or a large tensor.
    """

    text: str
    is_whole: bool
    has_weights: bool


def write_value(
    x: object, roots: Sequence[str] = (), tensors: list[Tensor] | None = None, *, is_large: bool = False
) -> Value:
    """``roots`` are the folders that may differ by machine. A path in one of them arrives as one in the reader's.

    A value that ``is_large`` may have any size. So may one that gets a list, to which it adds its ``tensors``.
    """
    writer = _Writer(roots, tensors, sys.maxsize if is_large or tensors is not None else _MAX_ITEMS)
    return Value(json.dumps(writer.write(x, 0)), writer.is_whole, writer.has_weights)


def read_value(text: str, roots: Sequence[str] = (), tensors: Sequence[Tensor] = (), *, on_cpu: bool = False) -> Any:
    """``tensors`` have the bytes of those to which the value refers."""
    return json.loads(text, object_hook=lambda tagged: _read(tagged, roots, tensors, on_cpu))


class _Writer:
    def __init__(self, roots: Sequence[str], tensors: list[Tensor] | None, room: int) -> None:
        self._roots = roots
        self._tensors = tensors
        self._room = room
        self.is_whole = True
        self.has_weights = False

    def _fits(self, items: int) -> bool:
        if items > self._room:
            return False
        self._room -= items
        return True

    def _leave_out(self, *marks: object) -> Any:
        self.is_whole = False
        return marks

    def write(self, x: Any, depth: int) -> Any:
        kind = type(x)
        if x is None or kind in (bool, int, float):
            return x
        if kind is str:
            return self._write_text(x)
        if isinstance(x, Path):
            return {"path": [self._write_text(str(x))]}
        if kind is bytes and self._tensors is not None:
            return {"bytes": [base64.b64encode(x).decode()]}
        if kind is nn.Parameter and self._tensors is not None:
            return {"parameter": [self._write_tensor(x), x.requires_grad]}
        if kind is Tensor:
            return self._write_tensor(x)
        if HAS_NUMPY and isinstance(x, (np.ndarray, np.generic)) and x.dtype.kind in "biuf" and self._fits(x.size):
            return {"array": [x.tolist(), x.dtype.name, x.shape]}
        if isinstance(x, (list, tuple, set, frozenset, deque, dict)):
            fits = depth < _MAX_DEPTH and self._fits(len(x))
            return self._write_container(x, depth + 1) if fits else self._leave_out(id(x), len(x))
        self.has_weights |= isinstance(x, (nn.Module, Tensor))
        return self._leave_out(id(x))

    def _write_text(self, text: str) -> Any:
        if not self._fits(len(text) // _CHARACTERS_PER_ITEM):
            return self._leave_out(hash(text))
        place = locate(text, self._roots) if os.sep in text else None
        return text if place is None else {"in root": [*place, os.path.isabs(text)]}

    def _write_tensor(self, x: Tensor) -> Any:
        is_plain = x.layout == torch.strided and not (x.is_complex() or x.is_quantized or x.is_meta or x.is_nested)
        if is_plain and self._tensors is not None:
            self._tensors.append(x)
            return {"attached": [len(self._tensors) - 1, str(x.dtype).removeprefix("torch."), x.shape, x.device.type]}
        if is_plain and self._fits(x.numel() + _SMALL_TENSOR_ITEMS):
            return {"tensor": [x.tolist(), str(x.dtype).removeprefix("torch."), x.shape, x.device.type]}
        self.has_weights |= x.numel() > 1
        return self._leave_out(fingerprint(x, _LARGE_TENSOR_ITEMS) if self._fits(_LARGE_TENSOR_ITEMS) else id(x))

    def _write_container(self, x: Any, depth: int) -> Any:
        kind = type(x)
        if isinstance(x, dict):
            items = [[self.write(key, depth), self.write(item, depth)] for key, item in list(x.items())]
        elif _NUMBERS.issuperset(map(type, x)):
            items = list(x)
        else:
            items = [self.write(item, depth) for item in list(x)]
        if kind is deque:
            return {"deque": [items, x.maxlen]}
        if kind is defaultdict and x.default_factory in _FACTORIES.values():
            return {"defaultdict": [items, x.default_factory.__name__]}
        is_known = kind in _COLLECTIONS.values() or kind in _MAPPINGS.values()
        return {kind.__name__: items} if is_known else self._leave_out(items)


def _read(tagged: dict[str, Any], roots: Sequence[str], tensors: Sequence[Tensor], on_cpu: bool) -> Any:
    [(kind, parts)] = tagged.items()
    match kind, parts:
        case "path", [text]:
            return Path(text)
        case "in root", [index, name, is_absolute]:
            path = os.path.join(*roots[index : index + 1], name)
            return path if is_absolute else os.path.relpath(path)
        case "tensor", [items, dtype, shape, device]:
            return torch.tensor(items, dtype=getattr(torch, dtype), device=_find_device(device)).view(shape)
        case "attached", [index, dtype, shape, device]:
            x = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu" if on_cpu else _find_device(device))
            byte_view(x).copy_(tensors[index])
            return x
        case "parameter", [x, requires_grad]:
            return nn.Parameter(x, requires_grad)
        case "bytes", [text]:
            return base64.b64decode(text)
        case "array", [items, dtype, shape]:
            return np.array(items, dtype).reshape(shape)[()]
        case "deque", [items, length]:
            return deque(items, length)
        case "defaultdict", [items, factory]:
            return defaultdict(_FACTORIES[factory], items)
    return _MAPPINGS[kind](dict(parts)) if kind in _MAPPINGS else _COLLECTIONS[kind](parts)


def _find_device(kind: str) -> str:
    return kind if kind != "cpu" and getattr(torch, kind).is_available() else "cpu"
