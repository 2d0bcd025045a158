"""Stretto: distributed PyTorch training with a choice of synchronization strategies.

    agent = stretto.join()
    model, optimizer = agent.prepare(model, optimizer, strategy="allreduce")
    for x, y in agent.shard(dataset, batch_size=64, epochs=5):
        ...

Public names are imported on first use, so that the command line starts without loading torch.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    __version__: str
    from stretto.agent.agent import Agent as Agent
    from stretto.agent.join import join as join
    from stretto.core import Strategy as Strategy
    from stretto.core.registry import parse as parse
    from stretto.strategies import *

# The modules of the public names that are not strategies.
_MODULES = {
    "Agent": "stretto.agent",
    "Strategy": "stretto.core",
    "join": "stretto.agent.join",
    "parse": "stretto.core.registry",
}

_PACKAGES = ("parallel", "rl")
"""Packages that scripts can use after ``import stretto``."""

__all__ = [
    "Agent",
    "Strategy",
    "allreduce",
    "asp",
    "async_easgd",
    "async_gossip",
    "bsp",
    "decoupled_diloco",
    "delayed",
    "delayed_nesterov",
    "demo",
    "diloco",
    "eager_diloco",
    "easgd",
    "gossip_sgd",
    "hierarchical_local_sgd",
    "join",
    "local_sgd",
    "noloco",
    "parse",
    "post_local_sgd",
    "push_sum",
    "sparse_loco",
    "ssp",
    "streaming_diloco",
]


def __getattr__(name: str) -> Any:
    if name == "__version__":
        from importlib.metadata import version  # noqa: PLC0415  takes longer than everything else here

        return version("stretto")
    if name in _PACKAGES:
        return import_module(f"stretto.{name}")
    if name not in __all__:
        raise AttributeError(f"stretto has no {name!r}; it has {', '.join(__all__)}")
    return getattr(import_module(_MODULES.get(name, "stretto.strategies")), name)
