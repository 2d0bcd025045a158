"""The parameter server: weights in replicated partitions, optimizers that step them, and leases of samples.

The modules beside this one are the server and its client. They do no I/O. The others connect them to a run:

* ``feature`` lists what an agent asks for. ``training/`` has the synchronizer, and ``leased_shard`` the shard.
* ``session/`` runs in each communicator, and ``server_process`` is a server without an agent.
"""

from stretto.parameter_server.consistency import PartitionStore
from stretto.parameter_server.leases import Lease, Leases
from stretto.parameter_server.messages import Push, Rows, Update
from stretto.parameter_server.optimizers import OptimizerSpec, ServerOptimizer
from stretto.parameter_server.partitioning import (
    Partition,
    PartitionEntry,
    ServedBucket,
    assign_replicas,
    plan_partitions,
)
from stretto.strategies.server_options import ServerOptions

__all__ = [
    "Lease",
    "Leases",
    "OptimizerSpec",
    "Partition",
    "PartitionEntry",
    "PartitionStore",
    "Push",
    "Rows",
    "ServedBucket",
    "ServerOptimizer",
    "ServerOptions",
    "Update",
    "assign_replicas",
    "plan_partitions",
]
