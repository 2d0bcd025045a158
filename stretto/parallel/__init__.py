"""Agents that consist of several processes, for models that do not fit into one.

``stretto.join(replica="tensor=2, pipeline=2")`` starts the other processes of the agent, which run the same script. The
processes of one agent hold one copy of the model together, by PyTorch's tensor parallelism, ``fully_shard`` and
pipelines. ``torch.distributed`` contains these processes only, and ``agent.team.mesh`` is their ``DeviceMesh``. Each
process synchronizes its part of the model with the processes of other agents that hold the same part.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

from stretto.parallel.local_parameters import with_local_parameters
from stretto.parallel.parallelize import parallelize
from stretto.parallel.pipeline import Pipeline
from stretto.parallel.pretrained import load_pretrained, save_pretrained
from stretto.parallel.process_group import ParallelLayout, ReplicaGroup

if TYPE_CHECKING:
    from stretto.parallel.checkpoint import load as load
    from stretto.parallel.checkpoint import save as save

__all__ = [
    "ParallelLayout",
    "Pipeline",
    "ReplicaGroup",
    "load",
    "load_pretrained",
    "parallelize",
    "save",
    "save_pretrained",
    "with_local_parameters",
]


def __getattr__(name: str) -> Any:
    """Import ``save`` and ``load`` on first use: few scripts need that slow import."""
    if name not in ("load", "save"):
        raise AttributeError(f"stretto.parallel has no {name!r}; it has {', '.join(__all__)}")
    return getattr(import_module("stretto.parallel.checkpoint"), name)
