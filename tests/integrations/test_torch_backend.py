"""The backend ``stretto``: its collectives have the same results as those of Gloo."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.for_each import for_each
from support.nets import mlp
from support.processes import Died, agents
from torch import Tensor
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import stretto.integrations.torch_backend
from stretto.agent.agent import Agent
from stretto.transport.shared_memory import SharedMemoryAllReduce

pytestmark = pytest.mark.network


def random_tensor(rank: int, *shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return (torch.randn(*shape, generator=torch.Generator().manual_seed(rank)) * 8).to(dtype)


def make_all_reduce(op: Any, numel: int, dtype: torch.dtype) -> Callable[[int, int], Tensor]:
    def work(rank: int, size: int) -> Tensor:
        x = random_tensor(rank, numel, dtype=dtype)
        dist.all_reduce(x, op)
        return x

    return work


def summed_rows(rank: int, size: int) -> Tensor:
    """Sum a sparse tensor; neighbours have one row in common."""
    x = torch.sparse_coo_tensor(torch.tensor([[rank, rank + 1]]), random_tensor(rank, 2, 3), (size + 1, 3))
    dist.all_reduce(x)
    return x.to_dense()


def gathered(rank: int, size: int) -> Tensor:
    outs = [torch.empty(3) for _ in range(size)]
    dist.all_gather(outs, random_tensor(rank, 3))
    return torch.stack(outs)


def gathered_flat(rank: int, size: int) -> Tensor:
    out = torch.empty(size * 3)
    dist.all_gather_into_tensor(out, random_tensor(rank, 3))
    return out


def scattered_sums(rank: int, size: int) -> Tensor:
    out = torch.empty(4)
    dist.reduce_scatter_tensor(out, random_tensor(rank, 4 * size))
    return out


def broadcast_from_one(rank: int, size: int) -> Tensor:
    x = random_tensor(rank, 1000, dtype=torch.int64)
    dist.broadcast(x, 1)
    return x


def gather_to_one(rank: int, size: int) -> Tensor:
    outs = [torch.empty(2) for _ in range(size)]
    dist.gather(random_tensor(rank, 2), outs if rank == 2 else None, dst=2)
    return torch.stack(outs) if rank == 2 else torch.zeros(1)


def scatter_from_one(rank: int, size: int) -> Tensor:
    out = torch.empty(2)
    dist.scatter(out, [random_tensor(r, 2) for r in range(size)] if rank == 0 else None, src=0)
    return out


def exchanged(rank: int, size: int) -> Tensor:
    """Exchange parts of different sizes: rank r sends s + 1 elements to rank s."""
    sizes = [r + 1 for r in range(size)]
    out = torch.empty(size * (rank + 1))
    dist.all_to_all_single(out, random_tensor(rank, sum(sizes)), [rank + 1] * size, sizes)
    return out


def send_to_first(rank: int, size: int) -> Tensor:
    x = random_tensor(rank, 5)
    if rank == 0:
        found = torch.stack([torch.empty(5) for _ in range(2)])
        sources = [dist.recv(row) for row in found]
        return found[torch.tensor(sources).argsort()]
    dist.send(x, 0)
    return x


def all_reduce_in_subgroup(rank: int, size: int) -> Tensor:
    """Use a group of two members."""
    group, x = dist.new_group([0, 2]), random_tensor(rank, 5)
    if rank != 1:
        dist.all_reduce(x, group=group)
    return x


def several_tensors(rank: int, size: int) -> Tensor:
    """Pass several tensors to a method of the group: all of them are reduced to one, and one is copied to all."""
    group: Any = dist.group.WORLD
    sums, copies = ([random_tensor(2 * rank + i, 3) for i in range(2)] for _ in range(2))
    group.allreduce(sums).wait()
    group.allreduce(copies[0], op=dist.ReduceOp.MAX).wait()
    group.broadcast(copies, opts=_root(1, 1)).wait()
    return torch.stack([*sums, *copies])


def _root(rank: int, number: int) -> Any:
    options = dist.distributed_c10d.BroadcastOptions()
    options.rootRank, options.rootTensor = rank, number
    return options


def coalesced(rank: int, size: int) -> Tensor:
    """Reduce several tensors at once, one of which occurs twice."""
    xs = [random_tensor(rank, 3, dtype=torch.int64), random_tensor(rank, 2, dtype=torch.int64)]
    with dist.distributed_c10d._coalescing_manager():
        for x in (*xs, xs[0]):
            dist.all_reduce(x)
    return torch.cat(xs)


def objects(rank: int, size: int) -> Tensor:
    """Exchange Python objects."""
    everything, found = [None] * size, [None]
    dist.all_gather_object(everything, {"rank": rank})
    dist.scatter_object_list(found, everything if rank == 1 else None, src=1)
    dist.broadcast_object_list(everything, src=2)
    return torch.tensor([x["rank"] for x in (*everything, *found)])  # type: ignore[index]


def empty(rank: int, size: int) -> Tensor:
    """Exchange tensors without elements."""
    x, parts = torch.empty(0, 2), [torch.ones(0, 2) for _ in range(size)]
    dist.all_reduce(x)
    dist.broadcast(x, 1)
    dist.all_gather(parts, x)
    dist.reduce_scatter_tensor(x, torch.empty(0, 2))
    return torch.cat(parts)


def results_of_work(rank: int, size: int) -> Tensor:
    """Return what the future of each work object holds."""
    outs = [torch.empty(2) for _ in range(size)]
    works = [
        dist.all_reduce(random_tensor(rank, 2), async_op=True),
        dist.all_gather(outs, random_tensor(rank, 2), async_op=True),
        dist.broadcast(random_tensor(rank, 2), 1, async_op=True),
    ]
    return torch.cat([x for work in works for x in work.get_future().wait()])  # type: ignore[union-attr]


def complex_numbers(rank: int, size: int) -> Tensor:
    x = torch.view_as_complex(random_tensor(rank, 4, 2))
    dist.all_reduce(x)
    return torch.view_as_real(x)


WORK: dict[str, Callable[[int, int], Tensor]] = {
    "small sum": make_all_reduce(dist.ReduceOp.SUM, 5, torch.float32),
    "large sum": make_all_reduce(dist.ReduceOp.SUM, 1_500_000, torch.float32),
    "sum of whole numbers": make_all_reduce(dist.ReduceOp.SUM, 70_000, torch.int64),
    "sparse sum": summed_rows,
    "product": make_all_reduce(dist.ReduceOp.PRODUCT, 5, torch.float64),
    "most": make_all_reduce(dist.ReduceOp.MAX, 5, torch.float32),
    "least": make_all_reduce(dist.ReduceOp.MIN, 5, torch.int32),
    "bits": make_all_reduce(dist.ReduceOp.BOR, 5, torch.int32),
    "gathered": gathered,
    "gathered flat": gathered_flat,
    "scattered sums": scattered_sums,
    "told": broadcast_from_one,
    "to one": gather_to_one,
    "from one": scatter_from_one,
    "exchanged": exchanged,
    "between two": send_to_first,
    "some": all_reduce_in_subgroup,
    "several tensors": several_tensors,
    "coalesced": coalesced,
    "objects": objects,
    "empty": empty,
    "results of work": results_of_work,
    "complex numbers": complex_numbers,
}


def init_group(agent: Agent, backend: str, folder: str) -> None:
    store = dist.FileStore(f"{folder}/{backend}", agent.size)  # type: ignore[attr-defined]
    dist.init_process_group(backend, store=store, rank=agent.rank, world_size=agent.size, timeout=timedelta(seconds=20))


def compare(agent: Agent, folder: str) -> list[str]:
    """Return the collectives whose results differ between Gloo and Stretto."""
    found: dict[str, list[Tensor]] = {}
    for backend in ("gloo", "stretto"):
        init_group(agent, backend, folder)
        for name, work in WORK.items():
            found.setdefault(name, []).append(work(agent.rank, agent.size))
        dist.barrier()
        dist.destroy_process_group()
    return [name for name, (theirs, ours) in found.items() if not torch.allclose(theirs, ours, atol=1e-5)]


def test_every_collective_has_the_same_result_as_gloo(tmp_path: Path) -> None:
    assert agents(3, compare, str(tmp_path)) == [[], [], []]


def learn(agent: Agent, folder: str, way: str) -> list[float]:
    """Return the weights after some steps with gradients averaged over the members."""
    init_group(agent, "stretto", folder)
    net: Any = mlp()
    if way == "fully_shard":
        fully_shard(net)
    else:
        net = DistributedDataParallel(net)
    if way == "coded":
        net.register_comm_hook(*stretto.integrations.torch_backend.coded("int8"))
    found = train_steps(net, lambda step: random_tensor(100 * step + agent.rank, 4, 6))
    del net
    dist.destroy_process_group()
    return found


def train_steps(net: Any, batch: Callable[[int], Tensor]) -> list[float]:
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    for step in range(5):
        net(batch(step)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    found = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in net.parameters()]
    return torch.cat([p.detach().flatten() for p in found]).tolist()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("way", "close"), [("ddp", 1e-5), ("fully_shard", 1e-5), ("coded", 1e-2)])
def test_pytorchs_parallelism_trains_as_one_process(way: str, close: float, tmp_path: Path) -> None:
    wanted = torch.tensor(
        train_steps(mlp(), lambda step: torch.cat([random_tensor(100 * step + rank, 4, 6) for rank in (0, 1)]))
    )
    found = agents(2, learn, str(tmp_path), way)
    assert found[0] == found[1], "all have the same bits"
    assert (torch.tensor(found[0]) - wanted).abs().max() < close


def wait_for_the_dead(agent: Agent, folder: str, numel: int) -> str:
    init_group(agent, "stretto", folder)
    dist.all_reduce(torch.zeros(1))
    if agent.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    try:
        dist.all_reduce(torch.zeros(numel, dtype=torch.float32))
    except RuntimeError as e:
        return str(e)
    return ""


@pytest.mark.sampled(1)
@pytest.mark.parametrize("numel", [1, 1_000_000])
def test_waiting_for_a_dead_member_is_an_error_that_names_it(numel: int, tmp_path: Path) -> None:
    said, died = agents(2, wait_for_the_dead, str(tmp_path), numel, keep_errors=True)
    assert isinstance(died, Died)
    assert "rank 1" in str(said) and "ended" in str(said)


def meets_an_unexpected_error(agent: Agent, folder: str, method: str) -> str:
    """Rank 1 has an error in the thread that sums. No other member may wait forever."""

    def fail(*_: Any) -> None:
        raise ValueError("nobody expects it")

    init_group(agent, "stretto", folder)
    dist.all_reduce(torch.zeros(1))
    if agent.rank == 1:
        setattr(SharedMemoryAllReduce, method, fail)
    try:
        dist.all_reduce(torch.zeros(1_000_000))
    except (RuntimeError, ValueError) as e:
        return str(e)
    return ""


@for_each("method", ["_reduce", "submit"])
def test_an_error_during_a_sum_is_raised_in_all_members(method: str, tmp_path: Path) -> None:
    folder = tmp_path / method
    folder.mkdir()
    ends = agents(2, meets_an_unexpected_error, str(folder), method, keep_errors=True)
    assert "rank 1" in ends[0] and "ended" in ends[0]
    assert ends[1]
