"""A process of a split model gives memory back that it does not need, and trains the same."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support.split_agents import run_split, whole
from torch import nn

from stretto.agent.agent import Agent

WIDTH = 2048
PART_BYTES = WIDTH * WIDTH * 4 // 2


def resident_bytes(kind: str) -> int:
    return int(Path("/proc/self/status").read_text().split(f"{kind}:")[1].split()[0]) * 1024


def train(agent: Agent, strategy: str) -> dict[str, Any]:
    torch.manual_seed(0)
    model = agent.parallelize(nn.Linear(WIDTH, WIDTH))
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    agent.prepare(model, optimizer, strategy=strategy)
    before, after = [], []
    for x in agent.shard(torch.randn(24, WIDTH), 2):
        before.append(resident_bytes("RssShmem"))
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if agent.steps == 3:
            agent.synchronize()
        after.append(resident_bytes("RssShmem"))
    return {"freed": after[2] - before[3], "weights": whole(model.weight)[::97, ::89].tolist()}


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize("strategy", ["diloco(2)", "eager_diloco(2)", "gossip_sgd(settle=4)"])
def test_the_buckets_take_no_memory_after_a_synchronization(strategy: str, tmp_path: Path) -> None:
    undivided = run_split(tmp_path, 2, "", train, strategy).results[0]
    for result in run_split(tmp_path, 2, "sharded=2", train, strategy).results:
        assert result["freed"] > 1.9 * PART_BYTES
        torch.testing.assert_close(result["weights"], undivided["weights"], rtol=1e-4, atol=1e-6)
