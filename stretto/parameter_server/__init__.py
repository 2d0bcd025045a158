"""The parameter server: weights in replicated partitions, optimizers that step them, and leases of samples.

The modules beside this one are the server and its client. They do no I/O. The others connect them to a run:

* ``feature`` lists what an agent asks for. ``training/`` has the synchronizer, and ``leased_shard`` the shard.
* ``session/`` runs in each communicator, and ``server_process`` is a server without an agent.

The reasons for the design:

* The last replica of a chain answers. If the first replica did, an answer could include an update that a failure later
  undoes.
* With ``bsp``, the first replica forwards one mean per step instead of every push. With four agents, each then sends
  1.75 model sizes per step instead of 2.5.
* Each answer says whose pushes it includes. So if all replicas are lost, the agents can continue from their last
  answers without applying a push twice.
* With ``bsp``, a failure can leave some partitions one step ahead. Each partition keeps what its last step changed, and
  undoes the step if needed. So ``bsp`` needs no second round to commit.
* Partition 0 keeps the sample assignments, and its push commits them. A separate ledger could record samples that were
  never pushed.
* For sparse embeddings, the gradient is scaled, not the learning rate. With an optimizer that normalizes gradients, 1/n
  of the rate would give only 1/n of a step to a row that one agent uses.
* Optimizers step through ranges of 256 KiB. With temporaries of 4 MiB, most of the time goes to fresh memory pages.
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
