"""Undirected gossip graphs: exponential, one-peer exponential, torus, ring and complete."""

from __future__ import annotations

from dataclasses import dataclass
from math import isqrt

import torch
from torch import Tensor

from stretto.collectives.graphs.base import UniformGraph, matrix, ranks_at
from stretto.core.registry import register


@register("exponential", kind="graph")
@dataclass(frozen=True)
class Exponential(UniformGraph):
    """Each agent sends to the τ = ⌈log2 n⌉ agents at distance 1, 2, 4, …, with weight 1/(τ + 1).

    The spectral gap is 2/(τ + 1) for even n, and larger for odd n, so it hardly decreases with the number of agents.

    Ying et al.: Exponential graph is provably efficient for decentralized deep training, NeurIPS 2021 (arXiv
    2110.13363), section 3.
    """

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, *powers_of_two(size))

    def receives_from(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, *(-leap for leap in powers_of_two(size)))


def powers_of_two(size: int) -> tuple[int, ...]:
    """Return all powers of two below ``size``.

    >>> powers_of_two(1), powers_of_two(2), powers_of_two(6)
    ((), (1,), (1, 2, 4))
    """
    return tuple(1 << k for k in range((size - 1).bit_length()))


@register("one_peer", kind="graph")
@dataclass(frozen=True)
class OnePeer(UniformGraph):
    """Each agent sends half of its tensor to one other, at distance 1, 2, 4, … in successive steps.

    For n = 2^τ agents, all have exactly the mean after τ steps with one message per agent each. For other n the mean is
    preserved, but only approached: a period of ⌈log2 n⌉ steps has a spectral gap below 1.

    Ying et al.: Exponential graph is provably efficient for decentralized deep training, NeurIPS 2021 (arXiv
    2110.13363), section 4.
    """

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, _offset(size, clock))

    def receives_from(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, -_offset(size, clock))

    def mixing_matrix(self, size: int) -> Tensor:
        out = torch.eye(size, dtype=torch.float64)
        for clock in range(len(powers_of_two(size))):
            out = matrix(self, size, clock) @ out
        return out


def _offset(size: int, clock: int) -> int:
    turns = powers_of_two(size)
    return turns[clock % len(turns)] if turns else 0


@register("torus", kind="graph")
@dataclass(frozen=True)
class Torus(UniformGraph):
    """Each agent averages with its four neighbors on a grid whose opposite edges are connected, with weight 1/5.

    The number of rows is the largest divisor of n up to √n, so for a prime n the graph is a ring. With more than two
    rows and columns, the spectral gap is 1 - (3 + 2 cos(2π/columns))/5. With two rows, the neighbors above and below
    are the same agent, and weights are 1/4.
    """

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        rows, columns = grid(size)
        row, column = divmod(rank, columns)
        beside = {row * columns + (column + step) % columns for step in (-1, 1)}
        above = {(row + step) % rows * columns + column for step in (-1, 1)}
        return tuple(sorted((beside | above) - {rank}))


def grid(size: int) -> tuple[int, int]:
    """Return the number of rows and columns.

    >>> grid(12), grid(7)
    ((3, 4), (1, 7))
    """
    rows = next(rows for rows in range(isqrt(size), 0, -1) if size % rows == 0)
    return rows, size // rows


@register("ring", kind="graph")
@dataclass(frozen=True)
class Ring(UniformGraph):
    """Each agent averages with the previous and the next one, with weight 1/3.

    The spectral gap is 1 - (1 + 2 cos(2π/n))/3 for n > 2. Two agents take the mean.
    """

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return ranks_at(rank, size, -1, 1)


@register("complete", kind="graph")
@dataclass(frozen=True)
class Complete(UniformGraph):
    """Each agent averages with all others, with weight 1/n. One step gives the mean; the spectral gap is 1."""

    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        return (*range(rank), *range(rank + 1, size))
