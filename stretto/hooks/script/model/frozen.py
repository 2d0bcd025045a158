"""Describes the weights that a training does not change. These weights never travel, so all machines need the same."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Sequence
from typing import Final

import torch
from torch import Tensor

from ...messages.rounds import FrozenTensor
from ...shared.checksum import checksum
from ...shared.dtypes import HALF_PRECISION
from ...shared.launcher_pipe import warn_for_all
from ...shared.parts import local_part, plain_parts

_SAMPLES: Final = 8
_GOLDEN_RATIO: Final = (5**0.5 - 1) / 2
"""Its multiples spread the samples over the rows and the columns of any matrix."""
_CHUNK: Final = 1 << 20
_CACHED_CHUNK: Final = 1 << 16
_COLUMNS: Final = 4091
"""A prime, modulo which all cubes differ."""


class FrozenWeights:
    """Create it before the first step, from all parameters with their names."""

    def __init__(self, parameters: Sequence[tuple[str, Tensor]]) -> None:
        self._frozen: dict[int, list[FrozenTensor]] = {}
        self._trainable: set[int] = set()
        if all(p.requires_grad for _, p in parameters):
            return
        unread = []
        for name, p in parameters:
            try:
                self._add(name, p)
            except Exception as e:  # (a subclass of Tensor may raise anything, and a check must not end the training)
                unread.append(f"{name} ({type(e).__name__})")
        if unread:
            more = f" and {len(unread) - 1:,} more" if len(unread) > 1 else ""
            warn_for_all(
                f"cannot read the tensor {unread[0]}{more} for the comparison of frozen weights; make sure that all "
                "machines load the same pretrained model"
            )

    def _add(self, name: str, p: Tensor) -> None:
        parts = plain_parts(name, local_part(p))
        if p.requires_grad:
            self._trainable.update(checksum(x) for _, x in parts)
        else:
            self._frozen[id(p)] = [_describe(*part) for part in parts]

    def digest(self, trained: Collection[int], changed: Collection[int] = ()) -> str:
        """Return each :class:`FrozenTensor`, as JSON, except copies of trained weights such as a moving average.

        Args:
            trained: the ``id`` of each tensor that an optimizer has trained since. A GAN freezes its networks in turn.
            changed: the same for those that the script has changed, such as a codebook. They are left out too.
        """
        copied = self._trainable | {x.checksum for key in trained for x in self._frozen.get(key, ())}
        constant = [x for key, parts in self._frozen.items() if key not in changed for x in parts]
        return json.dumps([x for x in constant if x.checksum not in copied])


def _describe(name: str, x: Tensor) -> FrozenTensor:
    exact = FrozenTensor(name, checksum(x), x.numel())
    if x.dtype not in (*HALF_PRECISION, torch.float32):
        return exact
    flat = x.reshape(-1)
    chunks = flat.split(_CACHED_CHUNK if x.is_cpu else _CHUNK)
    samples = torch.stack([flat[int((i + 1) * _GOLDEN_RATIO % 1 * len(flat))] for i in range(_SAMPLES)]).tolist()
    squares = sum(torch.stack([chunk.float().square().sum() for chunk in chunks]).tolist())
    if not math.isfinite(squares):
        return exact
    halves = [half for half in HALF_PRECISION if half != x.dtype and all(_fits(chunk, half) for chunk in chunks)]
    values = tuple(float(f"{value:.5g}") for value in (*samples, math.sqrt(squares / len(flat))))
    return exact._replace(rounding=str([x.dtype, *halves]), values=values, sketch=_sketch(flat, math.sqrt(squares)))


def _fits(x: Tensor, dtype: torch.dtype) -> bool:
    """On a CPU, that is several times as fast as ``torch.equal``."""
    return not x.to(dtype).to(x.dtype).sub_(x).abs_().sum()


def _sketch(flat: Tensor, norm: float) -> tuple[float, ...]:
    sums = torch.zeros(_COLUMNS, dtype=torch.float32, device=flat.device)
    for chunk in flat.split(_CHUNK // _COLUMNS * _COLUMNS):
        sums += torch.nn.functional.pad(chunk.float(), (0, -len(chunk) % _COLUMNS)).view(-1, _COLUMNS).sum(0)
    scrambled = torch.arange(_COLUMNS, device="cpu") ** 3 % _COLUMNS
    sums = sums.cpu().double() / (norm or 1)
    return tuple(round(float(torch.where(scrambled & bit > 0, sums, -sums).sum()), 4) for bit in (1, 2, 4))
