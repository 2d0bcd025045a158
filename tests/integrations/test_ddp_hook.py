"""Codecs for DDP's gradients: what a codec remembers follows the parameters when DDP changes its buckets."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.processes import DEADLINE, agents
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

import stretto.integrations.torch_backend
from stretto.agent.agent import Agent

pytestmark = pytest.mark.network


class Crossed(nn.Module):
    """The layers are called in another order than they are created, so DDP changes its buckets after the first backward
    pass.
    """

    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ParameterList([nn.Parameter(torch.zeros(16, 16)) for _ in range(4)])

    def forward(self, inputs: Tensor) -> Tensor:
        order, total = [0, 2, 1, 3], torch.zeros(())
        for i in order:
            total = total + (self.parts[i] * inputs[i] + total * 0).sum()
        return total


def sum_gradients(codec: str, group: Any, inputs: Tensor, steps: int = 1, bucket: int = 25 << 20) -> list[Tensor]:
    """Return the gradient sum of each layer. All steps but the first have zero gradients. ``bucket``: the maximal bytes
    per bucket.
    """
    model = Crossed()
    ddp = DistributedDataParallel(model, process_group=group, bucket_cap_mb=bucket / 2**20)
    ddp.register_comm_hook(*stretto.integrations.torch_backend.coded(codec))
    results = [torch.zeros(16, 16) for _ in range(4)]
    for step in range(steps):
        ddp(inputs * (step == 0)).backward()
        for total, p in zip(results, model.parameters(), strict=True):
            total.add_(p.grad)  # type: ignore[arg-type]
            p.grad = None
    return results


def random_matrix(seed: int) -> Tensor:
    return torch.randn(16, 16, generator=torch.Generator().manual_seed(seed))


def train_in_subgroup(agent: Agent, folder: str) -> dict[str, Any]:
    """Two of three members train."""
    store = dist.FileStore(f"{folder}/store", agent.size)  # type: ignore[attr-defined]
    dist.init_process_group(
        "stretto", store=store, rank=agent.rank, world_size=agent.size, timeout=timedelta(seconds=DEADLINE)
    )
    pair, results = dist.new_group([0, 2]), dict[str, Any]()
    if agent.rank != 1:
        full = torch.stack([random_matrix(agent.rank + i) for i in range(4)])
        mean = torch.stack([(random_matrix(i) + random_matrix(2 + i)) / 2 for i in range(4)])
        for bucket in (1500, 25 << 20):  # the same parameters in another order, or in other buckets
            sent = torch.stack(sum_gradients("feedback(topk(0.25))", pair, full, 20, bucket))
            results[f"all is sent, {bucket}"] = torch.allclose(sent, mean, atol=1e-5)
        low = sum_gradients("lowrank(1)", pair, full)
        results["ranks"] = [int(torch.linalg.matrix_rank(x, rtol=1e-3)) for x in low]
    dist.barrier()
    dist.destroy_process_group()
    return results


def test_residuals_stay_with_their_parameters_when_ddp_changes_its_buckets(tmp_path: Any) -> None:
    results = agents(3, train_in_subgroup, str(tmp_path))
    assert results[0] == results[2] == {"all is sent, 1500": True, f"all is sent, {25 << 20}": True, "ranks": [1] * 4}
