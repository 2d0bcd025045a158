"""Every registered gossip graph, and some with given weights."""

from __future__ import annotations

from stretto.collectives.graphs import (
    GossipGraph,
)
from stretto.core.registry import names, parse

BY_HAND = ("given('0-1, 1-2, 2-3, 3-1')", "weights('1/2 1/2 0; 1/2 1/4 1/4; 0 1/4 3/4')", "weights('1/2 2/3; 1/2 1/3')")


GRAPHS: list[GossipGraph] = [parse(name, "graph") for name in names("graph") if name not in ("given", "weights")]


GRAPHS += [parse(text, "graph") for text in BY_HAND]
