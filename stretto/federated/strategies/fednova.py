"""FedNova: clients that make more steps do not pull the common weights towards their own data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from stretto.core.registry import register
from stretto.errors import UsageError
from stretto.federated.aggregation import Mean
from stretto.federated.strategies.base import FederatedStrategy
from stretto.federated.updates import Update


@register("fednova", kind="federated")
@dataclass(frozen=True)
class FedNova(FederatedStrategy):
    """The mean of the clients' changes for each of their steps, times the mean number of steps.

    Wang et al.: Tackling the objective inconsistency problem in heterogeneous federated optimization, NeurIPS 2020
    (arXiv 2007.07481), equation 7.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.noise is not None or self.aggregation != Mean():
            raise UsageError(
                f"{self}: fednova scales all updates by the clients' numbers of steps, which noise and aggregation do "
                "not cover; use fedavg or fedprox"
            )

    def apply(
        self, weights: Tensor, updates: Sequence[Update], state: dict[str, Any], *, parameters: int, population: int
    ) -> Tensor:
        samples = torch.tensor([update.samples for update in updates], dtype=torch.float64)
        steps = torch.tensor([update.steps for update in updates], dtype=torch.float64).clamp(min=1)
        mean_steps = float((samples / samples.sum()) @ steps)
        scaled = []
        for update, own in zip(updates, steps.tolist(), strict=True):
            change = update.change.clone()
            change[:parameters] *= mean_steps / own
            scaled.append(replace(update, change=change))
        return super().apply(weights, scaled, state, parameters=parameters, population=population)
