"""Process groups with several backends, such as ``cpu:stretto,cuda:nccl``.

PyTorch lets a process group written in Python have one backend only. So the others get a group of their own, in the
same members, when the first tensor on their devices comes.
"""

from __future__ import annotations

from typing import Any

import torch.distributed as dist


def is_created(group: Any) -> bool:
    """Return whether PyTorch has registered the group. PyTorch asks for its devices even earlier."""
    return group in dist.distributed_c10d._world.pg_backend_config


def other_backends(group: Any) -> dict[str, str]:
    """Return the backends of a group for other devices than the CPU; none if stretto has all."""
    if not is_created(group):
        return {}
    pairs = (pair.split(":") for pair in dist.distributed_c10d.get_backend_config(group).split(","))
    return {device: backend for device, backend in pairs if backend != group.name()}


def create_group(group: Any, backends: dict[str, str]) -> Any:
    """Return a process group with these backends and the members of ``group``. All members must do so."""
    c10d: Any = dist.distributed_c10d
    config, name = ",".join(f"{device}:{backend}" for device, backend in backends.items()), f"{group.group_name} others"
    ranks, store = dist.get_process_group_ranks(group), c10d.PrefixStore("others", group.store)
    created, _ = c10d._new_process_group_helper(
        group.size(), group.rank(), ranks, config, store, name, timeout=group.timeout
    )
    c10d._world.pg_group_ranks[created] = {rank: i for i, rank in enumerate(ranks)}
    return created
