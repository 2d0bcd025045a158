"""Gossip graphs that the user defines, by a matrix of weights or a list of edges."""

from __future__ import annotations

import re
from dataclasses import dataclass
from fractions import Fraction
from functools import lru_cache
from typing import ClassVar

from torch import Tensor

from stretto.collectives.graphs.base import MixingRow, matrix, reachable
from stretto.collectives.graphs.undirected import Ring
from stretto.core.registry import register
from stretto.errors import UsageError

type Matrix = tuple[tuple[Fraction, ...], ...]
_EXAMPLE = "weights('1/2 1/4 1/4; 1/4 1/2 1/4; 1/4 1/4 1/2')"
_WEIGHT = re.compile(r"\d{1,9}/0*[1-9]\d{0,8}|\d{1,9}(\.\d{1,18})?")


@register("weights", kind="graph")
@dataclass(frozen=True)
class WeightMatrixGraph:
    """A graph given by its mixing matrix: ``weights('1/2 1/2 0; 1/2 1/4 1/4; 0 1/4 3/4')``.

    Row i has the weights with which agent i averages the tensors of all agents. Columns must sum to exactly one, so
    that the sum over agents does not change; therefore fractions are accepted. If rows also sum to one, the graph is
    for gossip, else only for push-sum. The graph must be strongly connected, and every agent must keep a part of its
    tensor.

    The graph is for as many agents as the matrix has rows. While there are more or fewer agents, for example after one
    has died, a ring is used.

    Raises:
        UsageError: the text cannot be parsed, or the matrix is not square, not connected, or has wrong sums.
    """

    rows: str
    kind: ClassVar[str] = "graph"

    def __post_init__(self) -> None:
        table = _table(self.rows)
        size = len(table)
        for rank, column in enumerate(zip(*table, strict=True)):
            if sum(column) != 1:
                raise UsageError(
                    f"{self}: column {rank} sums to {sum(column)}, but the weights of agent {rank}'s tensor must sum "
                    f"to 1, as in {_EXAMPLE}"
                )
            if not column[rank]:
                raise UsageError(
                    f"{self}: agent {rank} keeps nothing of its tensor; write a diagonal above 0, as in {_EXAMPLE}"
                )
        incoming = [[j for j, weight in enumerate(row) if weight] for row in table]
        outgoing = [[i for i, weight in enumerate(column) if weight] for column in zip(*table, strict=True)]
        for edges, what in ((outgoing, "cannot be reached from"), (incoming, "cannot reach")):
            apart = set(range(size)) - reachable(0, edges)
            if apart:
                raise UsageError(
                    f"{self}: the graph is not connected: agent {min(apart)} {what} agent 0; see {_EXAMPLE}"
                )

    @property
    def balanced(self) -> bool:
        return all(sum(row) == 1 for row in _table(self.rows))

    def row(self, rank: int, size: int, clock: int, seed: int = 0) -> MixingRow:
        table = _table(self.rows)
        if size != len(table):
            return Ring().row(rank, size, clock, seed)
        incoming = tuple((j, float(weight)) for j, weight in enumerate(table[rank]) if weight and j != rank)
        outgoing = tuple(i for i in range(size) if table[i][rank] and i != rank)
        return MixingRow(float(table[rank][rank]), incoming, outgoing)

    def mixing_matrix(self, size: int) -> Tensor:
        return matrix(self, size)


@lru_cache(maxsize=64)
def _table(rows: str) -> Matrix:
    table = tuple(tuple(_read(weight, rows) for weight in row.split()) for row in rows.split(";"))
    if any(len(row) != len(table) for row in table):
        raise UsageError(
            f"weights({rows!r}): not a square matrix: {len(table)} rows have {[len(r) for r in table]} weights; see "
            f"{_EXAMPLE}"
        )
    return table


def _read(weight: str, rows: str) -> Fraction:
    if not _WEIGHT.fullmatch(weight):
        raise UsageError(f"weights({rows!r}): {weight!r} is not a weight; write numbers from 0 on, such as 0.25 or 1/4")
    return Fraction(weight)


_EDGE = re.compile(r"\s*(\d{1,3})\s*-\s*(\d{1,3})\s*")


@register("given", kind="graph")
@dataclass(frozen=True)
class EdgeListGraph:
    """A graph given by its edges, pairs of ranks that average with each other: ``given('0-1, 1-2, 2-0')``.

    An edge has the weight 1/(1 + d), where d is the larger number of neighbors of both ends, so the mean over agents
    does not change (Metropolis-Hastings weights; Xiao, Boyd and Kim: Distributed average consensus with
    least-mean-square deviation, 2007, section 3).

    The graph is for as many agents as it names. While there are more or fewer agents, for example after one has died, a
    ring is used.

    Raises:
        UsageError: the text cannot be parsed, or the graph does not connect all ranks from 0 on.
    """

    edges: str
    kind: ClassVar[str] = "graph"
    balanced: ClassVar[bool] = True

    def __post_init__(self) -> None:
        neighbours = _neighbours(self.edges)
        apart = set(range(len(neighbours))) - reachable(0, neighbours)
        if apart:
            missing = _bridges(sorted(apart), neighbours)
            raise UsageError(
                f"{self}: {len(apart)} agents (first: agent {min(apart)}) are not connected to agent 0; "
                f"write for example given('{self.edges}{missing}')"
            )

    def row(self, rank: int, size: int, clock: int, seed: int = 0) -> MixingRow:
        neighbours = _neighbours(self.edges)
        if size != len(neighbours):
            return Ring().row(rank, size, clock, seed)
        own_neighbours = neighbours[rank]
        incoming = tuple((peer, 1 / (1 + max(len(own_neighbours), len(neighbours[peer])))) for peer in own_neighbours)
        return MixingRow(1 - sum(weight for _, weight in incoming), incoming, own_neighbours)

    def mixing_matrix(self, size: int) -> Tensor:
        return matrix(self, size)


@lru_cache(maxsize=64)
def _neighbours(edges: str) -> tuple[tuple[int, ...], ...]:
    neighbour_sets: dict[int, set[int]] = {}
    for edge in edges.split(","):
        read = _EDGE.fullmatch(edge)
        one, other = (int(read[1]), int(read[2])) if read else (0, 0)
        if one == other:
            raise UsageError(f"given({edges!r}): {edge.strip()!r} is not a pair of different ranks such as '0-1'")
        neighbour_sets.setdefault(one, set()).add(other)
        neighbour_sets.setdefault(other, set()).add(one)
    return tuple(tuple(sorted(neighbour_sets.get(rank, ()))) for rank in range(max(neighbour_sets) + 1))


def _bridges(apart: list[int], neighbours: tuple[tuple[int, ...], ...]) -> str:
    """Return the text of edges that would connect these ranks to agent 0."""
    edges, connected = "", set[int]()
    for rank in apart:
        if rank not in connected:
            connected |= reachable(rank, neighbours)
            edges += f", 0-{rank}"
    return edges
