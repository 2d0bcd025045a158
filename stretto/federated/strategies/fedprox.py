"""FedProx: clients with other data than most do not move far from the common weights."""

from __future__ import annotations

from dataclasses import dataclass

from stretto.core.registry import register
from stretto.core.torch_internals import add_each_, subtract_each
from stretto.errors import UsageError
from stretto.federated.strategies.base import FederatedStrategy, Gradients


@register("fedprox", kind="federated")
@dataclass(frozen=True)
class FedProx(FederatedStrategy):
    """FedAvg with the term ``mu / 2 |w - w_start|²`` in each client's loss.

    Li et al.: Federated optimization in heterogeneous networks, MLSys 2020 (arXiv 1812.06127), algorithm 2.

    Args:
        mu: the weight of the term; 0 is FedAvg.
    """

    mu: float = 0.01

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.mu < 0:
            raise UsageError(f"{self}: mu must be 0 or more")

    def correct_gradients(self, step: Gradients) -> None:
        moved = subtract_each(step.parameters, step.start)
        add_each_(step.gradients, moved, alpha=self.mu * step.scale)
