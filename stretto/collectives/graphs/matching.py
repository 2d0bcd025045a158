"""Gossip in random pairs, drawn again at each step and equal at all agents."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor

from stretto.collectives.graphs.base import UniformGraph
from stretto.core.registry import register
from stretto.core.tensor_info import derive_seed


@register("matching", kind="graph")
@dataclass(frozen=True)
class Matching(UniformGraph):
    """Each agent averages with one other. If the number of agents is odd, one of them keeps its tensor.

    All pairs are equally likely. On average, a step reduces the squared distance from consensus to (n - 2)/(2 n - 2) of
    its value if n is even, and to half of it if n is odd.

    Boyd et al.: Randomized gossip algorithms, 2006 (IEEE Transactions on Information Theory 52), section II.
    """

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        partner = _partners(size, clock, seed)[rank]
        return () if partner == rank else (partner,)

    def mixing_matrix(self, size: int) -> Tensor:
        """Return the expected value of W.

        The matrix of a pair is its own square, so the expected value also describes squared distances.
        """
        pair = 1 / (size - 1 + size % 2) if size > 1 else 0.0
        out = torch.full((size, size), pair / 2, dtype=torch.float64)
        return out.fill_diagonal_(1 - (size - 1) * pair / 2)


@lru_cache(maxsize=64)
def _partners(size: int, clock: int, seed: int) -> tuple[int, ...]:
    order = sorted(range(size), key=lambda rank: derive_seed(seed, clock, rank))
    partners = list(range(size))
    for one, other in zip(order[::2], order[1::2], strict=False):
        partners[one], partners[other] = other, one
    return tuple(partners)
