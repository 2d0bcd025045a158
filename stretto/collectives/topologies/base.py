"""Trees for reductions, and their predicted cost. Every topology is a set of trees.

The flat buffer is divided into as many equal parts as there are trees. Part *i* is reduced up tree *i*, and the result
is broadcast down the same tree. A ring consists of *n* chains, a star of one flat tree, recursive halving and doubling
of *p* binomial trees. So one implementation of all-reduce serves all of them.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
from numpy.typing import NDArray

from stretto.core import Network, ReductionTrees, Role

Ints = NDArray[np.int32]

MESSAGE_SECONDS = 20e-6
"""Time that sending a message takes in addition to its bytes (s): a system call and some Python code."""

MIN_PIECE, MAX_PIECE = 16 * 1024, 2 * 1024 * 1024
"""Limits of the size of a piece (bytes). Smaller ones cost more time for messages than for bytes; larger ones leave the
cache.
"""
_PIECES_OF_FULL_PIPELINE = 8
_MAX_PIECE_HERE = 4 * 1024 * 1024
"""The limit on one machine with several trees. So the part of one tree in a usual bucket is one message."""


@dataclass(frozen=True, eq=False)
class Trees:
    """Trees given by ``parents[tree, rank]``. The root is its own parent."""

    parents: Ints

    @staticmethod
    def of(graph: ReductionTrees) -> Trees:
        """Convert any :class:`~stretto.core.ReductionTrees`."""
        if isinstance(graph, Trees):
            return graph
        columns = [[role.parent for role in graph.roles(rank)] for rank in range(graph.size)]
        return Trees(np.array(columns, np.int32).T)

    @property
    def size(self) -> int:
        return int(self.parents.shape[1])

    @property
    def trees(self) -> int:
        return int(self.parents.shape[0])

    def root(self, tree: int) -> int:
        """Return the rank of the root of ``tree``."""
        return int(np.flatnonzero(self.parents[tree] == self._ranks[tree])[0])

    @cached_property
    def depths(self) -> Ints:
        """Edges from each agent up to the root.

        Computed by pointer doubling, in log2(max_depth) steps for all trees at once.
        """
        return _sum_to_root(self.parents, self._ranks != self.parents)

    @cached_property
    def heights(self) -> Ints:
        """Edges from each agent down to its farthest leaf, computed from the deepest level upwards."""
        heights = np.zeros(self.parents.size, np.int32)
        up = (self.parents + np.arange(self.trees, dtype=np.int32)[:, None] * self.size).ravel()
        depths = self.depths.ravel()
        order = np.argsort(depths, kind="stable")
        levels = np.searchsorted(depths[order], np.arange(int(depths.max(initial=0)) + 2))
        for level in range(len(levels) - 2, 0, -1):
            nodes = order[levels[level] : levels[level + 1]]
            np.maximum.at(heights, up[nodes], heights[nodes] + 1)
        return heights.reshape(self.parents.shape)

    @cached_property
    def max_depth(self) -> int:
        """Edges on the longest path from an agent to its root."""
        return int(self.depths.max(initial=0))

    @cached_property
    def _ranks(self) -> Ints:
        return np.broadcast_to(np.arange(self.size, dtype=np.int32), self.parents.shape)

    @cached_property
    def _children(self) -> tuple[NDArray[np.intp], Ints]:
        """Children sorted by (parent, tree, rank), and the index of the first child for each parent * trees + tree."""
        tree, child = np.nonzero(self._ranks != self.parents)
        key = self.parents[tree, child].astype(np.int64) * self.trees + tree
        order = np.argsort(key, kind="stable")
        starts = np.searchsorted(key[order], np.arange(self.size * self.trees + 1))
        return starts, child[order].astype(np.int32)

    def roles(self, rank: int) -> tuple[Role, ...]:
        starts, children = self._children
        bounds = starts[rank * self.trees : (rank + 1) * self.trees + 1].tolist()
        kids = children[bounds[0] : bounds[-1]].tolist()
        first = bounds[0]
        return tuple(
            Role(tree, parent, tuple(kids[a - first : b - first]), height, depth)
            for tree, (parent, a, b, height, depth) in enumerate(
                zip(
                    self.parents[:, rank].tolist(),
                    bounds,
                    bounds[1:],
                    self.heights[:, rank].tolist(),
                    self.depths[:, rank].tolist(),
                    strict=False,
                )
            )
        )


def _sum_to_root(parents: Ints, weight: NDArray[np.bool_]) -> Ints:
    """Return the sum of ``weight`` (0 at roots) over the edges from each agent to its root."""
    total, jump = weight.astype(np.int32), parents
    for _ in range(parents.shape[1].bit_length() + 1):
        further = np.take_along_axis(jump, jump, 1)
        if np.array_equal(further, jump):
            return total
        total = total + np.take_along_axis(total, jump, 1)
        jump = further
    raise ValueError("the parents contain a cycle, so some agents have no path to a root")


@dataclass(frozen=True, slots=True)
class LinkLoad:
    """The load of a topology on the network, per byte of the buffer. Computed from the trees of any topology."""

    hops: int
    """Edges between machines on the longest path to a root."""
    edges: int
    """All edges on the longest path to a root."""
    fan: int
    """Maximum number of children of an agent in one tree."""
    wire: float
    """Fraction of the buffer (may exceed 1) that the busiest machine sends to others, up and down together."""
    memory: float
    """The same for the busiest agent, within its machine."""
    messages: int
    """Messages of the busiest agent, if every part is one piece."""
    trees: int


def load(graph: Trees, hosts: tuple[int, ...]) -> LinkLoad:
    """Return the load of these trees.

    If all agents are on one machine, the connections between them count as the network.
    """
    tree, child = np.nonzero(graph._ranks != graph.parents)
    parent = graph.parents[tree, child]
    place = np.asarray(hosts if len(set(hosts)) > 1 else range(graph.size))
    across = place[child] != place[parent]
    ends = np.concatenate([child, parent])
    agents = np.bincount(ends, minlength=graph.size)
    outside = np.concatenate([place[child][across], place[parent][across]])
    inside = np.concatenate([child[~across], parent[~across]])
    fans = np.bincount(tree * graph.size + parent, minlength=1)
    crossing = np.zeros(graph.parents.shape, np.bool_)
    crossing[tree, child] = across
    return LinkLoad(
        hops=int(_sum_to_root(graph.parents, crossing).max(initial=0)),
        edges=graph.max_depth,
        fan=int(fans.max(initial=0)),
        wire=float(np.bincount(outside, minlength=1).max()) / graph.trees,
        memory=float(np.bincount(inside, minlength=1).max()) / graph.trees,
        messages=int(agents.max(initial=0)),
        trees=graph.trees,
    )


SAME_MACHINE_FACTOR = 4
"""How much larger pieces are if all agents are on one machine. There each message takes time of the processors that
all agents share, and no wire is idle until the pipeline is filled.
"""


def piece_size(nbytes: int, trees: int, edges: int, network: Network, *, same_machine: bool = False) -> int:
    """Return the bytes of a piece, chosen so that a pipeline of ``edges`` agents is filled early.

    With C pieces and h hops, the time (C + h)(nbytes / C / rate + cost) is lowest for pieces of sqrt(nbytes rate cost /
    h) bytes. A piece is at most as large as one tree's part.

    On one machine with several trees, each agent always has work in one of them, and pieces are as large as possible.
    With more trees than edges, as in a ring, the pipeline is full from the start. A few pieces then hide the delay.

    Args:
        same_machine: whether all agents are on one machine.
    """
    if same_machine and trees > 1:
        return max(1, min(-(-nbytes // trees), _MAX_PIECE_HERE))
    best = int(math.sqrt(nbytes * network.rate * MESSAGE_SECONDS / max(1, edges)))
    best *= SAME_MACHINE_FACTOR if same_machine else 1
    if trees > max(1, edges):
        best = max(best, nbytes // (trees * _PIECES_OF_FULL_PIPELINE))
    return max(1, min(-(-nbytes // trees), max(MIN_PIECE, min(MAX_PIECE, best))))


def seconds(load: LinkLoad, nbytes: int, network: Network) -> float:
    """Predict the time (s) of an all-reduce of ``nbytes``, with Hockney's alpha-beta model (1994) plus a cost per
    message.

    There are two lower bounds: the time of one piece on the longest path up and down, and the time that the busiest
    connection (or sender) needs for everything. With a single tree, both are needed one after the other; with many
    trees they overlap.
    """
    piece, inner = piece_size(nbytes, load.trees, load.edges, network), Network()
    hop = network.delay + load.fan * piece / network.rate
    step = inner.delay + load.fan * piece / inner.rate
    path = 2 * (load.hops * hop + (load.edges - load.hops) * step + load.edges * MESSAGE_SECONDS)
    sending = nbytes * (load.wire / network.rate + load.memory / inner.rate)
    pieces = -(-nbytes // (load.trees * piece))
    busy = max(sending, load.messages * pieces * MESSAGE_SECONDS)
    return max(path, busy) + min(path, busy) / load.trees


class TreeTopology(ABC):
    """Base class of topologies that predicts the time from the trees."""

    @abstractmethod
    def graph(self, hosts: tuple[int, ...]) -> ReductionTrees: ...

    def seconds(self, hosts: tuple[int, ...], nbytes: int, network: Network) -> float:
        return seconds(_load_of(self, hosts), nbytes, network) if len(hosts) > 1 else 0.0


@lru_cache(maxsize=256)
def _load_of(topology: TreeTopology, hosts: tuple[int, ...]) -> LinkLoad:
    return load(Trees.of(topology.graph(hosts)), hosts)
