"""FedAvg: clients train on their own data, and the server averages their weights."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from stretto.core.registry import register
from stretto.errors import UsageError
from stretto.federated.strategies.base import FederatedStrategy


@register("fedavg", kind="federated")
@dataclass(frozen=True)
class FedAvg(FederatedStrategy):
    """The mean of the clients' weights, each weighted by its number of samples.

    McMahan et al.: Communication-efficient learning of deep networks from decentralized data, AISTATS 2017 (arXiv
    1602.05629), algorithm 1.

    >>> str(FedAvg(20, epochs=5, codec="int8"))
    'fedavg(20, 5, codec=int8)'
    """


@register("fedavgm", kind="federated")
@dataclass(frozen=True)
class FedAvgM(FederatedStrategy):
    """FedAvg with momentum on the server.

    Hsu, Qi, Brown: Measuring the effects of non-identical data distribution for federated visual classification, 2019
    (arXiv 1909.06335), section 4.

    Args:
        momentum: the part of the last step that is made again.
        server_lr: multiplies the step.
    """

    momentum: float = 0.9
    server_lr: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.momentum < 1 or self.server_lr <= 0:
            raise UsageError(f"{self}: momentum must be from 0 to below 1, and server_lr above 0")

    def step(self, change: Tensor, state: dict[str, Any]) -> Tensor:
        before: Tensor | None = state.get("velocity")
        state["velocity"] = velocity = change.clone() if before is None else before * self.momentum + change
        return velocity * self.server_lr
