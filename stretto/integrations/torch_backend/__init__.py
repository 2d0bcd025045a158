"""The ``torch.distributed`` backend ``stretto``: PyTorch's collectives over Stretto's transports.

Import this package, then call ``init_process_group("stretto")``, under ``stretto run`` or any other launcher.
``DistributedDataParallel``, ``fully_shard``, ``DTensor`` and pipelines work with it unchanged, with tensors on the CPU.
To compress the gradients of DDP::

    model.register_comm_hook(*stretto.integrations.torch_backend.coded("int8"))
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch.distributed as dist

from stretto.core.linux import require_linux
from stretto.integrations.torch_backend import monitored_barrier, rendezvous
from stretto.integrations.torch_backend.ddp_hook import coded
from stretto.integrations.torch_backend.process_group import StrettoProcessGroup

__all__ = ["coded"]

NAME = "stretto"


def _create(store: Any, rank: int, size: int, timeout: timedelta) -> Any:
    """Create a process group."""
    require_linux(f'the backend "{NAME}"')
    return StrettoProcessGroup(store, rank, size, timeout)


if NAME not in dist.Backend.backend_list:
    dist.Backend.register_backend(NAME, _create, devices=["cpu", "cuda"])
    rendezvous.install()
    monitored_barrier.install()
