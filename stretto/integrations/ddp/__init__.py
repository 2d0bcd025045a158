"""PyTorch's ``DistributedDataParallel`` with a strategy between machines.

    from stretto.integrations.ddp import DistributedDataParallel

    model = DistributedDataParallel(model, device_ids=[local_rank], strategy="diloco(outer=isotropic, codec=int4)")

``stretto torchrun --strategy TEXT`` does the same for a script that imports PyTorch's own class.

DDP averages the gradients of the ranks of one machine. The first of these ranks is the machine's *leader*: it has an
agent, which exchanges with the other machines, and it passes the results on to the other ranks of its machine.
With ``stretto torchrun --slices``, each rank is the leader of a slice of the model.
"""

from __future__ import annotations

from typing import Any

from torch.nn import parallel

from stretto.core import Strategy
from stretto.integrations.ddp import patches

__all__ = ["DistributedDataParallel"]


class DistributedDataParallel(parallel.DistributedDataParallel):
    """``torch.nn.parallel.DistributedDataParallel``, whose machines synchronize by a strategy.

    Args:
        strategy: How the machines synchronize; see ``agent.prepare()``. By default the strategy of the command
            ``stretto torchrun``, or else ``allreduce``.
        args, kwargs: The arguments of PyTorch's class.

    Raises:
        UsageError: The strategy or an argument cannot be used between machines.
    """

    def __init__(self, *args: Any, strategy: Strategy | str | None = None, **kwargs: Any) -> None:
        with patches.wrapping(self, strategy):
            super().__init__(*args, **kwargs)
