"""Base classes of gossip graphs, their mixing matrices and spectral gaps.

With the mixing matrix W, the tensor of agent i becomes Σ_j W_ij x_j. In every graph, each column of W sums to one: an
agent distributes its whole tensor, including the part it keeps, so the sum over agents does not change. In a
``balanced`` graph, rows also sum to one (W is doubly stochastic). Then every agent gets a weighted mean, and equal
tensors stay equal. Other graphs are for push-sum, which divides by the result for a tensor of ones.

An agent computes its own row from its rank alone, or from tables that are drawn once for all agents. It never needs the
whole matrix.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from math import exp, log
from typing import ClassVar, Protocol

import torch
from torch import Tensor

SQUARINGS = 40
ROUNDING = 1e-12


@dataclass(frozen=True, slots=True)
class MixingRow:
    """What one agent sends and receives in one averaging step.

    Attributes:
        own: weight of its own tensor.
        receives_from: (rank, weight) of the agents that it receives from.
        sends_to: ranks that it sends to.
    """

    own: float
    receives_from: tuple[tuple[int, float], ...] = ()
    sends_to: tuple[int, ...] = ()

    def relaxed(self, rate: float) -> MixingRow:
        """Return this agent's row of ``(1 - rate) I + rate W``. Rows and columns still have the same sums."""
        if rate == 1:
            return self
        incoming = tuple((rank, rate * weight) for rank, weight in self.receives_from)
        return MixingRow(1 - rate * (1 - self.own), incoming, self.sends_to)


class GossipGraph(Protocol):
    """Determines which agents average with each other. It only computes this; it does not communicate."""

    kind: ClassVar[str] = "graph"

    def __hash__(self) -> int: ...
    @property
    def balanced(self) -> bool:
        """True if the weights of what an agent receives and keeps sum to one, for any number of agents."""
        ...

    def row(self, rank: int, size: int, clock: int, seed: int = 0) -> MixingRow:
        """Return the row of ``rank`` among ``size`` agents at averaging step ``clock``.

        ``seed`` determines random choices.
        """
        ...

    def mixing_matrix(self, size: int) -> Tensor:
        """Return W (float64, ``[size, size]``).

        If W changes periodically, return the product over one period; if it is random, its expected value.
        """
        ...


class UniformGraph(ABC):
    """Base class of graphs in which an agent divides its tensor equally among its receivers and itself.

    In a ``balanced`` graph, agents that receive from each other have the same number of receivers.
    """

    kind: ClassVar[str] = "graph"
    balanced: ClassVar[bool] = True

    @abstractmethod
    def sends_to(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        """Return the ranks that ``rank`` sends to, without duplicates and without itself."""

    def receives_from(self, rank: int, size: int, clock: int, seed: int) -> tuple[int, ...]:
        """Return the ranks that ``rank`` receives from. By default the same as :meth:`sends_to`."""
        return self.sends_to(rank, size, clock, seed)

    def row(self, rank: int, size: int, clock: int, seed: int = 0) -> MixingRow:
        receivers = self.sends_to(rank, size, clock, seed)
        own = 1 / (1 + len(receivers))
        senders = self.receives_from(rank, size, clock, seed)
        if self.balanced:
            return MixingRow(own, tuple((peer, own) for peer in senders), receivers)
        return MixingRow(
            own, tuple((peer, 1 / (1 + len(self.sends_to(peer, size, clock, seed)))) for peer in senders), receivers
        )

    def mixing_matrix(self, size: int) -> Tensor:
        return matrix(self, size)


def ranks_at(rank: int, size: int, *offsets: int) -> tuple[int, ...]:
    """Return the ranks at these offsets from ``rank`` on a ring, sorted, without duplicates and without ``rank``.

    >>> ranks_at(0, 4, 1, -1, 2, 4)
    (1, 2, 3)
    """
    return tuple(sorted({(rank + offset) % size for offset in offsets} - {rank}))


def reachable(start: int, edges: Sequence[Collection[int]]) -> set[int]:
    """Return all ranks that can be reached from ``start``, itself included.

    ``edges[rank]`` are the neighbors of a rank.
    """
    found, ahead = {start}, [start]
    while ahead:
        new = set(edges[ahead.pop()]) - found
        found |= new
        ahead.extend(new)
    return found


def matrix(graph: GossipGraph, size: int, clock: int = 0, seed: int = 0) -> Tensor:
    """Return W at averaging step ``clock`` (float64, ``[size, size]``).

    Row i has the weights with which agent i averages.

    >>> from stretto.collectives.graphs import Ring
    >>> matrix(Ring(), 4)[0] * 3
    tensor([1., 1., 0., 1.], dtype=torch.float64)
    """
    out = torch.zeros(size, size, dtype=torch.float64)
    for rank in range(size):
        row = graph.row(rank, size, clock, seed)
        out[rank, rank] = row.own
        for peer, weight in row.receives_from:
            out[rank, peer] = weight
    return out


def spectral_gap(graph: GossipGraph, size: int) -> float:
    """Return 1 - |λ| for the second largest eigenvalue λ of ``graph.mixing_matrix(size)``.

    One averaging step multiplies the distance from consensus by |λ|; if the graph changes, one period does. For the
    random graph ``matching``, |λ| is the expected factor for the squared distance.

    >>> from stretto.collectives.graphs import Complete, Ring
    >>> round(spectral_gap(Ring(), 16), 4), round(spectral_gap(Complete(), 16), 4)
    (0.0507, 1.0)
    """
    # W preserves the mean, so the vector of ones has the eigenvalue 1. Subtracting 1 / size removes it. The largest of
    # the other eigenvalues is computed from the growth of the powers (Gelfand's formula), because LAPACK fails if many
    # eigenvalues are zero.
    power = graph.mixing_matrix(size) - 1 / size
    logarithm, exponent = 0.0, 1
    for _ in range(SQUARINGS):
        norm = float(torch.linalg.matrix_norm(power))
        if norm < ROUNDING:
            return 1.0
        logarithm += log(norm) / exponent
        power = (power / norm) @ (power / norm)
        exponent *= 2
    return 1 - exp(logarithm)
