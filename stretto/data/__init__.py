"""Datasets divided among agents: each sample is trained exactly once an epoch, also when agents join or leave.

:class:`Shard` computes an agent's batches. The :class:`Ledger` records which samples are trained.
"""

from stretto.data.assignment import UNKNOWN_END, Assignment, Ranges, count_positions, shares_from_speeds
from stretto.data.base import BaseShard, ShardProgress
from stretto.data.dataset_equality import datasets_equal
from stretto.data.ledger import Ledger, assign
from stretto.data.loader import ShardedLoader, ShardHandle
from stretto.data.loader_options import LoaderOptions, LoaderSettings, describe_loader
from stretto.data.plan import plan_epoch
from stretto.data.sample_order import permutation
from stretto.data.shard import Shard
from stretto.data.shard_tracker import ShardTracker

__all__ = [
    "UNKNOWN_END",
    "Assignment",
    "BaseShard",
    "Ledger",
    "LoaderOptions",
    "LoaderSettings",
    "Ranges",
    "Shard",
    "ShardHandle",
    "ShardProgress",
    "ShardTracker",
    "ShardedLoader",
    "assign",
    "count_positions",
    "datasets_equal",
    "describe_loader",
    "permutation",
    "plan_epoch",
    "shares_from_speeds",
]
