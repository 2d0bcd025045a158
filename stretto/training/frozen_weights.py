"""Frozen weights that the script changes itself, such as a moving average. With local steps each agent has its own."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from stretto.hooks.shared.checksum import checksum
from stretto.training.buckets.exchanged_models import ExchangedModels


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
        return {str(index): p for index, p in self._models.frozen.items()}
