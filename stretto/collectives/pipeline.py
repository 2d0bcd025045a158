"""The order of sends and receives of one agent in a pipelined all-reduce.

It is computed once per tensor size. Each tree's part of the flat tensor is divided into pieces. An agent's work
consists of two lists, ``up`` and ``down``, both sorted by when pieces are ready: piece c of a tree, in which the agent
is at height (or depth) h, is ready at time c + h · lag, where lag is the number of pieces that may leave while one is
in transit. All agents use this order, so there can be no deadlock.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from stretto.collectives.topologies.base import Trees, piece_size
from stretto.core import Network, Topology

MAX_SCRATCH_NBYTES = 4 * 1024 * 1024
"""Maximum bytes of buffers for pieces that are not added yet, unless one agent has too many children for that."""

PIECES_BETWEEN_LEVELS = 3
"""Pieces between two levels of a tree, besides those in transit: one is sent, one received, one added."""

ROUND_TRIPS_BETWEEN_LEVELS = 4
"""How many round trips a piece may take before others that this agent sends have to wait for it.

A lost packet holds up all that follow it for one round trip or more, and the measured rate may be half of the real one.
If one direction then stopped the other, TCP would take the pause for a slow network.
"""


class Edges(NamedTuple):
    """An agent's neighbors in a tree. The root is its own ``parent``."""

    parent: int
    children: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PipelinePlan:
    """The work of one agent.

    Attributes:
        sizes: elements of each piece of the flat tensor.
        up: the pieces in the order in which they are reduced.
        up_edges: the neighbors for each of them.
        down, down_edges: the same for the way down.
        ahead: number of receives that are started in advance on the way up.
        single_children: this agent has at most one child in each tree.

    Piece i has the tag ``2 i`` on the way up and ``2 i + 1`` on the way down. (Arrays and shared ``Edges`` save memory:
    a simulation of a thousand agents has a million pieces.)
    """

    sizes: tuple[int, ...]
    up: array[int]
    up_edges: tuple[Edges, ...]
    down: array[int]
    down_edges: tuple[Edges, ...]
    ahead: int
    single_children: bool

    def arrivals(self) -> Iterator[tuple[int, int]]:
        """Yield (child, piece) for all receives on the way up, in order."""
        for piece, (_, children) in zip(self.up, self.up_edges, strict=True):
            for child in children:
                yield child, piece


@lru_cache(maxsize=128)
def prepare(
    topology: Topology,
    hosts: tuple[int, ...],
    network: Network,
    rank: int,
    numel: int,
    itemsize: int,
    piece_nbytes: int | None,
) -> PipelinePlan:
    """Return the plan of ``rank`` for ``numel`` elements, in pieces of ``piece_nbytes`` (None: chosen for the
    network).
    """
    graph = Trees.of(topology.graph(hosts))
    if not piece_nbytes:
        same_machine = len(set(hosts)) == 1
        piece_nbytes = piece_size(numel * itemsize, graph.trees, graph.max_depth, network, same_machine=same_machine)
    return plan(graph, rank, numel, itemsize, network, piece_nbytes)


def plan(graph: Trees, rank: int, numel: int, itemsize: int, network: Network, piece_nbytes: int) -> PipelinePlan:
    """Return the plan of ``rank`` for these trees; see :func:`prepare`."""
    size = max(1, piece_nbytes // itemsize)
    in_transit = 2 * network.delay * network.rate * ROUND_TRIPS_BETWEEN_LEVELS
    lag = PIECES_BETWEEN_LEVELS + int(in_transit / (size * itemsize))
    sizes: list[int] = []
    edges: list[Edges] = []
    distinct: dict[Edges, Edges] = {}
    up_order: list[tuple[int, int]] = []
    down_order: list[tuple[int, int]] = []
    for role in graph.roles(rank):
        first, last = numel * role.tree // graph.trees, numel * (role.tree + 1) // graph.trees
        pieces = -(-(last - first) // size)
        edge = Edges(role.parent, role.children)
        edge = distinct.setdefault(edge, edge)
        for i in range(pieces):
            piece = len(sizes)
            up_order.append((role.height * lag + i, piece))
            if role.parent != rank:
                down_order.append((role.depth * lag + i, piece))
            sizes.append((last - first) * (i + 1) // pieces - (last - first) * i // pieces)
            edges.append(edge)
    up_order.sort()
    down_order.sort()
    up, down = array("i", [piece for _, piece in up_order]), array("i", [piece for _, piece in down_order])
    max_children = max((len(e.children) for e in distinct), default=0)
    return PipelinePlan(
        tuple(sizes),
        up,
        tuple([edges[piece] for piece in up]),
        down,
        tuple([edges[piece] for piece in down]),
        _receives_ahead(sum(len(e.children) for e in edges), max_children, size * itemsize),
        max_children <= 1,
    )


def _receives_ahead(arrivals: int, max_children: int, nbytes: int) -> int:
    """Enough for the children of this piece and the next, within MAX_SCRATCH_NBYTES."""
    return min(arrivals, max(2, min(2 * max_children, MAX_SCRATCH_NBYTES // nbytes)))
