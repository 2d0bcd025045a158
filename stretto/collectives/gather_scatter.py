"""All-to-all, gather, scatter, and sums of sparse tensors.

Each pair of agents exchanges its data directly, so every element crosses the network once. Tensors are flat; empty ones
are not sent.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from stretto.collectives.allreduce import ReduceOp
from stretto.core import Link


async def all_to_all(link: Link, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
    """Send ``inputs[r]`` to each rank r, and receive what r sends into ``outputs[r]``."""
    arrivals = [link.recv(r, 0, x) for r, x in enumerate(outputs) if r != link.rank and x.numel()]
    for step in range(1, link.size):  # (each agent starts with a different receiver)
        r = (link.rank + step) % link.size
        if inputs[r].numel():
            link.send(r, (inputs[r],))
    if outputs[link.rank] is not inputs[link.rank]:
        outputs[link.rank].copy_(inputs[link.rank])
    for arrival in arrivals:
        await arrival
    await link.flush()


async def reduce_parts(link: Link, inputs: Sequence[Tensor], out: Tensor, op: ReduceOp) -> None:
    """Reduce ``inputs[rank]`` of all agents into ``out``, in the order of ranks."""
    received = [inputs[r] if r == link.rank else torch.empty_like(out) for r in range(link.size)]
    await all_to_all(link, inputs, received)
    total = received[0].clone()
    for x in received[1:]:
        op.combine(total, x)
    op.finish(total, out)


async def sum_sparse(link: Link, x: Tensor, scale: float) -> None:
    """Replace ``x`` by ``scale`` times the sum over agents. Each agent only sends the elements that it has."""
    sparse = x.coalesce()
    indices, values = sparse.indices().contiguous(), sparse.values().contiguous()
    counts = torch.empty(link.size, dtype=torch.int64)
    await all_to_all(link, [torch.tensor([len(values)])] * link.size, counts.split(1))
    all_indices = [indices.new_empty(len(indices), n) for n in counts.tolist()]
    all_values = [values.new_empty(n, *values.shape[1:]) for n in counts.tolist()]
    for inputs, outputs in ((indices, all_indices), (values, all_values)):
        await all_to_all(link, [inputs.view(-1)] * link.size, [one.view(-1) for one in outputs])
    x.copy_(torch.sparse_coo_tensor(torch.cat(all_indices, 1), torch.cat(all_values).mul_(scale), x.shape).coalesce())


async def all_gather(link: Link, x: Tensor, outs: Sequence[Tensor]) -> None:
    """Copy the ``x`` of every agent to ``outs`` at all agents, in the order of ranks."""
    await all_to_all(link, [x] * link.size, outs)


async def gather(link: Link, x: Tensor, outs: Sequence[Tensor], root: int) -> None:
    """Copy the ``x`` of every agent to ``outs`` at the agent ``root``."""
    nothing = [x[:0]] * link.size
    inputs = [*nothing[:root], x, *nothing[root + 1 :]]
    await all_to_all(link, inputs, outs if link.rank == root else nothing)


async def scatter(link: Link, inputs: Sequence[Tensor], out: Tensor, root: int) -> None:
    """Copy ``inputs[rank]`` of the agent ``root`` to ``out`` at each agent."""
    nothing = [out[:0]] * link.size
    outputs = [*nothing[:root], out, *nothing[root + 1 :]]
    await all_to_all(link, inputs if link.rank == root else nothing, outputs)
