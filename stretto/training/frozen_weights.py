"""Frozen weights that the script changes itself, such as a moving average. With local steps each agent has its own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from stretto.training.buckets.exchanged_models import ExchangedModels

_INTEGER_DTYPES: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class FrozenWeights:
    """Saves the frozen weights that have changed since ``prepare()``. An unchanged backbone is not saved per agent."""

    def __init__(self, models: ExchangedModels) -> None:
        self._models = models
        self._initial = {id(p): checksum(p) for p in self._frozen().values()}

    def state(self) -> dict[str, Tensor]:
        """Return the changed weights, by their index among all parameters."""
        return {key: p.detach() for key, p in self._frozen().items() if checksum(p) != self._initial.get(id(p))}

    @torch.no_grad()
    def load(self, state: Mapping[str, Tensor]) -> None:
        """Load what :meth:`state` returned."""
        for key, p in self._frozen().items():
            if key in state:
                p.copy_(state[key])

    def _frozen(self) -> dict[str, Tensor]:
        return {
            str(index): p
            for index, p in enumerate(self._models.all)
            if id(p) not in self._models.exchanged and p.is_floating_point() and type(p.data) is Tensor
        }


def checksum(x: Tensor) -> int:
    """Return a sum of the bits of all elements. It reads them once, so it costs less than a forward pass."""
    real = torch.view_as_real(x) if x.is_complex() else x.detach()
    bits = real.view(_INTEGER_DTYPES[real.dtype.itemsize])
    rows = bits.sum(-1, dtype=bits.dtype) if bits.ndim > 1 else bits  # (a wider dtype would copy the tensor)
    return int(rows.sum())
