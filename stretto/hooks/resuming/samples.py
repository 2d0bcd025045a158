"""Tells whether a restarted script has the same tensors, apart from the float error of another processor."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

import torch
from torch import Tensor
from torch.utils.data import Dataset

from ..calls.trees import list_tensors
from ..shared.torch_internals import has_storage, without_dispatch_modes, without_modes, without_subclasses

_NUMEL: Final = 512
_MAX_TENSORS: Final = 8
TOLERANCE: Final = 1e-3
_DEPTH: Final = 5
_FIRST_ITEMS: Final = 4


def take_samples(tree: Any) -> list[Tensor]:
    """Return copies of some elements of each tensor. That does not wait for a device."""
    found = []
    with without_subclasses(), without_dispatch_modes():
        for x in list_tensors(tree)[:_MAX_TENSORS]:
            if has_storage(x) and x.numel() and not (x.is_complex() or x.is_quantized):
                part = x.detach()[-1] if x.numel() > 16 * _NUMEL else x.detach()
                found.append(part.reshape(-1)[:: part.numel() // _NUMEL | 1].clone())
    return found


def measure(samples: Sequence[Tensor]) -> list[float]:
    """Return two numbers for each sample. The second one depends on the order of the elements."""
    numbers = []
    for sample in samples:
        with without_modes():  # (the test of a loss would take this for the script's computation)
            x = sample.cpu().double().nan_to_num(0, 0, 0).abs()
            numbers += [float(x.sum()), float(x @ torch.arange(len(x), dtype=x.dtype, device="cpu").remainder(7))]
    return numbers


def are_close(one: Sequence[float], other: Sequence[float], tolerance: float = TOLERANCE) -> bool:
    pairs = zip(one, other, strict=False)
    return len(one) == len(other) and all(
        math.isclose(a, b, rel_tol=tolerance, abs_tol=1e-6) or not (math.isfinite(a) or math.isfinite(b))
        for a, b in pairs
    )


def list_contents(x: object, depth: int = _DEPTH) -> Iterator[object]:
    """Yield what a dataset and the datasets in it hold. Of a long container, only the first items count."""
    yield x
    if isinstance(x, Dataset):
        parts: Iterable[object] = getattr(x, "__dict__", {}).values()
    elif isinstance(x, (list, tuple, dict)):
        parts = islice(x.values() if isinstance(x, dict) else x, _FIRST_ITEMS)
    else:
        return
    for part in parts if depth else ():
        yield from list_contents(part, depth - 1)
