"""The backend ``stretto`` with callbacks, several groups and reused stores, as Gloo supports them."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.processes import agents
from torch.distributed import checkpoint
from torch.distributed.checkpoint.state_dict import StateDictOptions, set_model_state_dict
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

import stretto.integrations.torch_backend  # noqa: F401  (registers it)
from stretto.agent.agent import Agent

pytestmark = pytest.mark.network


def make_store(agent: Agent, folder: str) -> Any:
    """Return a store that exists longer than its groups, as that of torchrun."""
    return dist.FileStore(f"{folder}/store", -1)  # type: ignore[attr-defined]


def init_group(agent: Agent, store: Any) -> None:
    dist.init_process_group(
        "stretto", store=store, rank=agent.rank, world_size=agent.size, timeout=timedelta(seconds=20)
    )


def total(value: float, group: Any = None) -> float:
    x = torch.tensor([value])
    dist.all_reduce(x, group=group)
    return float(x)


def count_shared_memory() -> int:
    """Return how many descriptors of shared memory this process has."""
    found = []
    for entry in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # (other threads may close it meanwhile)
            found.append(os.readlink(f"/proc/self/fd/{entry}"))
    return sum("memfd:stretto" in target for target in found)


def create_groups_repeatedly(agent: Agent, folder: str) -> list[float]:
    """Create groups again, in another order each time, and with other subgroups of the same names."""
    store, results, memory = make_store(agent, folder), [], count_shared_memory()
    for time_, members in enumerate([[0, 1], [1, 2], [0, 1, 2]]):
        if agent.rank == time_:
            time.sleep(0.2)  # the others are first
        init_group(agent, store)
        some = dist.new_group(members)
        results.append(total(10**time_ * (agent.rank + 1)))
        if agent.rank in members:
            results.append(total(agent.rank + 1, some))
        dist.destroy_process_group()
    deadline = time.monotonic() + 20
    while count_shared_memory() > memory:  # (groups close theirs in the background)
        assert time.monotonic() < deadline, "destroyed groups have left shared memory open"
        time.sleep(0.01)
    return results


def test_groups_created_again_on_the_same_store_do_not_mix_and_leave_nothing(tmp_path: Any) -> None:
    assert agents(3, create_groups_repeatedly, str(tmp_path)) == [
        [6.0, 3.0, 60.0, 600.0, 6.0],
        [6.0, 3.0, 60.0, 5.0, 600.0, 6.0],
        [6.0, 60.0, 5.0, 600.0, 6.0],
    ]


def call_as_gloo_allows(agent: Agent, folder: str) -> dict[str, Any]:
    init_group(agent, make_store(agent, folder))
    rank, results = agent.rank, dict[str, Any]()

    second = torch.ones(5)
    first = dist.all_reduce(torch.ones(5), async_op=True).get_future()
    first.then(lambda _: dist.all_reduce(second, async_op=True).get_future().wait()).wait()
    results["started in a callback"] = second.tolist()

    factor = torch.ones(3, requires_grad=True)
    reduced = torch.ones(3)
    product = (factor * reduced).sum()
    dist.all_reduce(reduced)
    product.backward()
    results["reduced between forward and backward"] = factor.grad.tolist()  # type: ignore[union-attr]

    integers = torch.tensor([3 + 2 * rank, -3 - 2 * rank])
    dist.all_reduce(integers, dist.ReduceOp.AVG)
    results["mean of whole numbers"] = integers.tolist()

    for kind, x in {
        "every other": torch.zeros(4)[::2],
        "transposed": torch.zeros(3, 2).t(),
        "channels last": torch.zeros(1, 2, 3, 3).contiguous(memory_format=torch.channels_last),
    }.items():
        plain = torch.arange(x.numel(), dtype=torch.float32).view(x.shape)
        strides = x.stride()
        x.copy_(plain)
        dist.all_reduce(x)
        summed = torch.equal(x, 2 * plain)
        x.copy_(plain if rank else torch.zeros_like(plain))
        dist.broadcast(x, 1)  # from one that lies in another order
        gathered = [torch.empty_like(x) for _ in range(2)]
        dist.all_gather(gathered, plain * rank)
        results[kind] = [summed, torch.equal(x, plain), torch.equal(gathered[1], plain), x.stride() == strides]

    x = torch.ones(4)
    dist.broadcast(x, 0)
    x.untyped_storage().resize_(0)

    pair = dist.new_group([0, 1])
    name = pair.group_name
    dist.destroy_process_group(pair)
    for dtype in (torch.float32, torch.int64):
        try:
            pair.allreduce([torch.ones(1, dtype=dtype)]).wait()  # type: ignore[union-attr]
        except RuntimeError as e:
            results[f"{dtype} in a destroyed group"] = "was destroyed" in str(e)
    try:
        dist.distributed_c10d._resolve_process_group(name)
    except LookupError, RuntimeError:
        results["a destroyed group's name is free"] = True

    torch.manual_seed(0)
    model = FullyShardedDataParallel(torch.nn.Linear(6, 4), device_id=torch.device("cpu"), use_orig_params=True)
    for _ in range(2):
        model(torch.full((2, 6), rank + 1.0)).sum().backward()
    with FullyShardedDataParallel.summon_full_params(model, with_grads=True):
        results["FSDP1"] = model.weight.grad.unique().tolist()

    sharded = fully_shard(torch.nn.Linear(6, 4))
    weight = torch.arange(24.0).view(4, 6)
    options = StateDictOptions(full_state_dict=True, broadcast_from_rank0=True)
    set_model_state_dict(sharded, {} if rank else {"weight": weight, "bias": weight[0, :4]}, options=options)
    results["full state dict"] = torch.equal(sharded.weight.full_tensor(), weight)  # type: ignore[operator]
    checkpoint.async_save(sharded.state_dict(), checkpoint_id=f"{folder}/saved").result()
    torch.nn.init.zeros_(sharded.weight)  # type: ignore[arg-type]
    checkpoint.load(sharded.state_dict(), checkpoint_id=f"{folder}/saved")
    results["asynchronous checkpoint"] = torch.equal(sharded.weight.full_tensor(), weight)  # type: ignore[operator]
    dist.barrier()
    dist.destroy_process_group()
    return results


def test_arguments_that_gloo_accepts_are_accepted(tmp_path: Any) -> None:
    results = agents(2, call_as_gloo_allows, str(tmp_path))
    assert (
        results[0]
        == results[1]
        == {
            "started in a callback": [2.0] * 5,
            "reduced between forward and backward": [2.0] * 3,
            "mean of whole numbers": [4, -4],
            "every other": [True] * 4,
            "transposed": [True] * 4,
            "channels last": [True] * 4,
            "a destroyed group's name is free": True,
            "torch.float32 in a destroyed group": True,
            "torch.int64 in a destroyed group": True,
            "FSDP1": [6.0],
            "full state dict": True,
            "asynchronous checkpoint": True,
        }
    )
