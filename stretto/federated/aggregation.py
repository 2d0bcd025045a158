"""How the server combines the updates of the clients: the mean, or rules that bad updates cannot move far.

Each rule gets the updates as rows of a matrix and a weight for each. The rules that compare updates ignore the weights:
a client that lies may also lie about its number of samples.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Protocol

import torch
from torch import Tensor

from stretto.core.registry import parse_or_check, register
from stretto.errors import UsageError


class Aggregation(Protocol):
    """Combines the updates of the clients of one round."""

    kind: ClassVar[str] = "aggregation"

    def combine(self, updates: Tensor, weights: Tensor) -> Tensor:
        """Return one update.

        Args:
            updates: [clients, elements].
            weights: [clients], with sum 1.
        """
        ...


@register("mean", kind="aggregation")
@dataclass(frozen=True)
class Mean:
    """The weighted mean."""

    kind: ClassVar[str] = "aggregation"

    def combine(self, updates: Tensor, weights: Tensor) -> Tensor:
        return weights.to(updates.dtype) @ updates


@register("median", kind="aggregation")
@dataclass(frozen=True)
class Median:
    """The median of each element. It tolerates just under half of the clients, and needs 3 or more.

    Yin et al.: Byzantine-robust distributed learning: towards optimal statistical rates, ICML 2018 (arXiv 1803.01498).
    """

    kind: ClassVar[str] = "aggregation"

    def combine(self, updates: Tensor, weights: Tensor) -> Tensor:
        _check_enough(self, updates)
        middle = updates.sort(0).values[(len(updates) - 1) // 2 : len(updates) // 2 + 1]
        return middle.mean(0)


@register("trimmed_mean", kind="aggregation")
@dataclass(frozen=True)
class TrimmedMean:
    """The mean of each element without the smallest and the largest values.

    Yin et al., 2018, as for :class:`Median`.

    Args:
        fraction: the part of the clients that is left out at each end. It is rounded down, but not to no client.
    """

    fraction: float = 0.2
    kind: ClassVar[str] = "aggregation"

    def __post_init__(self) -> None:
        if not 0 <= self.fraction < 0.5:
            raise UsageError(f"{self}: leave out from 0 to less than 0.5 of the clients at each end")

    def combine(self, updates: Tensor, weights: Tensor) -> Tensor:
        _check_enough(self, updates)
        left_out = max(int(self.fraction * len(updates) + 1e-9), int(self.fraction > 0))
        return updates.sort(0).values[left_out : len(updates) - left_out].mean(0)


@register("krum", kind="aggregation")
@dataclass(frozen=True)
class Krum:
    """The mean of the updates that are closest to their neighbors.

    Blanchard et al.: Machine learning with adversaries: Byzantine tolerant gradient descent, NeurIPS 2017 (arXiv
    1703.02757): Krum with ``keep=1``, multi-Krum with more.

    Args:
        bad: how many clients of a round may lie. The round needs at least ``2 * bad + 3``.
        keep: how many updates are averaged. The round needs at least ``keep + bad``.
    """

    bad: int = 1
    keep: int = 1
    kind: ClassVar[str] = "aggregation"

    def __post_init__(self) -> None:
        if self.bad < 0 or self.keep < 1:
            raise UsageError(f"{self}: bad must be 0 or more, and keep 1 or more")

    def combine(self, updates: Tensor, weights: Tensor) -> Tensor:
        _check_enough(self, updates)
        neighbors = len(updates) - self.bad - 2
        distances = torch.cdist(updates, updates).square().sort(1).values[:, 1 : 1 + neighbors].sum(1)
        return updates[distances.argsort(stable=True)[: self.keep]].mean(0)


@register("clipped", kind="aggregation")
@dataclass(frozen=True)
class Clipped:
    """Another rule, after each update was scaled down to a largest norm.

    Sun et al.: Can you really backdoor federated learning?, 2019 (arXiv 1911.07963).

    Args:
        norm: the largest L2 norm of an update.
    """

    norm: float
    aggregation: Aggregation = Mean()
    kind: ClassVar[str] = "aggregation"

    def __post_init__(self) -> None:
        object.__setattr__(self, "aggregation", parse_or_check(self.aggregation, "aggregation"))
        if self.norm <= 0:
            raise UsageError(f"{self}: the norm must be above 0")

    def combine(self, updates: Tensor, weights: Tensor) -> Tensor:
        return self.aggregation.combine(clip_rows(updates, self.norm), weights)


def least_updates(rule: Aggregation) -> int:
    """Return how many updates a rule needs to keep its bound on bad ones."""
    if isinstance(rule, Clipped):
        return least_updates(rule.aggregation)
    if isinstance(rule, Krum):
        return max(2 * rule.bad + 3, rule.keep + rule.bad)
    return 3 if isinstance(rule, Median) or (isinstance(rule, TrimmedMean) and rule.fraction > 0) else 1


def _check_enough(rule: Aggregation, updates: Tensor) -> None:
    if len(updates) < least_updates(rule):
        raise UsageError(
            f"{rule} needs the updates of {least_updates(rule)} clients, and this round has {len(updates)}: ask for "
            "more clients"
        )


def clip_rows(updates: Tensor, norm: float) -> Tensor:
    """Return the rows, each scaled so that its L2 norm is at most ``norm``. A row without a finite norm becomes 0."""
    norms = torch.linalg.vector_norm(updates, dim=1, keepdim=True)
    return torch.where(norms.isfinite(), updates * (norm / norms.clamp(min=norm)), 0.0)
