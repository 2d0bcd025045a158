"""FedBuff: clients do not wait for each other; the server makes a step whenever some updates have arrived."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from torch import Tensor

from stretto.core.registry import register
from stretto.errors import UsageError
from stretto.federated.privacy import PrivateMean
from stretto.federated.strategies.base import FederatedStrategy


@register("fedbuff", kind="federated")
@dataclass(frozen=True)
class FedBuff(FederatedStrategy):
    """``clients`` train at any time, and each ``size`` updates make a step.

    An update that was trained from weights of s steps ago counts ``1 / √(1 + s)``. With another aggregation than the
    mean, a step has at most one update of each client: otherwise a fast client could outvote the others.

    Nguyen et al.: Federated learning with buffered asynchronous aggregation, AISTATS 2022 (arXiv 2106.06639).

    Args:
        size: how many updates make a step.
        server_lr: multiplies the mean change.
    """

    size: int = 5
    server_lr: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.size < 1 or self.server_lr <= 0:
            raise UsageError(f"{self}: size must be 1 or more, and server_lr above 0")
        if isinstance(self.aggregation, PrivateMean):
            raise UsageError(
                f"{self}: the noise of private_mean hides one update of each client in a step, and here fast clients "
                "send several; use noise=gaussian, or another strategy"
            )

    @property
    def buffer(self) -> int | None:
        return self.size

    def step(self, change: Tensor, state: dict[str, Any]) -> Tensor:
        return change * self.server_lr
