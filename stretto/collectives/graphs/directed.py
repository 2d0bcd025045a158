"""Directed gossip graphs, for push-sum.

Agents have different numbers of receivers, so received weights do not sum to one.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import torch
from torch import Tensor

from stretto.collectives.graphs.base import UniformGraph, ranks_at
from stretto.collectives.graphs.undirected import powers_of_two
from stretto.core.registry import register
from stretto.core.tensor_info import derive_seed


@register("directed_ring", kind="graph")
@dataclass(frozen=True)
class DirectedRing(UniformGraph):
    """Each agent sends to the next one, and agents with an even rank also to the one after it.

    This suits networks whose connections differ in bandwidth.

    Assran et al.: Stochastic gradient push for distributed deep learning, ICML 2019 (arXiv 1811.10792), section 2.
    """

    balanced: ClassVar[bool] = False

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, 1, 2) if rank % 2 == 0 else ranks_at(rank, size, 1)

    def receives_from(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        before = (rank - 2) % size
        return ranks_at(rank, size, -1, -2) if before % 2 == 0 else ranks_at(rank, size, -1)


@register("directed_exponential", kind="graph")
@dataclass(frozen=True)
class DirectedExponential(UniformGraph):
    """Rank r sends to the ranks r + 1, r + 2, …, r + 2^(r mod τ), with τ = ⌈log2 n⌉. So agents have from 1 to τ
    receivers.

    Assran et al.: Stochastic gradient push for distributed deep learning, ICML 2019 (arXiv 1811.10792), appendix A,
    with out-degrees that vary.
    """

    balanced: ClassVar[bool] = False

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, *_offsets(rank, size))

    def receives_from(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(
            rank, size, *(-leap for leap in powers_of_two(size) if leap in _offsets((rank - leap) % size, size))
        )


def _offsets(rank: int, size: int) -> tuple[int, ...]:
    turns = powers_of_two(size)
    return turns[: 1 + rank % len(turns)] if turns else ()


@register("random_push", kind="graph")
@dataclass(frozen=True)
class RandomPush(UniformGraph):
    """Each agent sends half of its tensor to one other, chosen uniformly at each step.

    An agent sends one message, but may receive none or several.

    Kempe, Dobra, Gehrke: Gossip-based computation of aggregate information, FOCS 2003, section 2.
    """

    balanced: ClassVar[bool] = False

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return () if size == 1 else (_draw_receivers(size, clock, seed)[0][rank],)

    def receives_from(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return () if size == 1 else _draw_receivers(size, clock, seed)[1][rank]

    def mixing_matrix(self, size: int) -> Tensor:
        """Return the expected value of W."""
        if size == 1:
            return torch.ones(1, 1, dtype=torch.float64)
        return torch.full((size, size), 0.5 / (size - 1), dtype=torch.float64).fill_diagonal_(0.5)


@lru_cache(maxsize=64)
def _draw_receivers(size: int, clock: int, seed: int) -> tuple[tuple[int, ...], tuple[tuple[int, ...], ...]]:
    """Return the receiver of each rank, and the senders to each rank."""
    receivers = tuple((rank + 1 + derive_seed(seed, clock, rank) % (size - 1)) % size for rank in range(size))
    senders: list[list[int]] = [[] for _ in range(size)]
    for rank, receiver in enumerate(receivers):
        senders[receiver].append(rank)
    return receivers, tuple(map(tuple, senders))
