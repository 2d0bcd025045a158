"""The replicas in one process, from which the benchmarks take their losses, train as real agents do."""

from __future__ import annotations

import pytest
import torch
from support.processes import agents
from torch import nn
from torch.nn import functional

from benchmarks.local_steps import replicas
from stretto.core.registry import parse


def create(_):
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 8))
    x = torch.randn(256, 8)
    return model, (x, x.argmax(1)), (x, x.argmax(1))


TASK, SEED = replicas.Task("mlp", "", create, lr=0.01, steps=54), 1


def train(agent, strategy):
    torch.manual_seed(SEED)
    model, (x, y), _ = create(None)
    batches = torch.randint(len(x), (TASK.steps, replicas.BATCH))
    model, optimizer = agent.prepare(model, *TASK.optimizers(list(model.parameters())), strategy=strategy)
    for step, batch in enumerate(batches, 1):
        own = batch.chunk(2)[agent.rank]
        functional.cross_entropy(model(x[own]), y[own]).backward()
        optimizer.param_groups[0]["lr"] = TASK.lr_at(step)
        optimizer.step()
        optimizer.zero_grad()
    agent.synchronize()
    return functional.cross_entropy(model(x), y).item()


@pytest.mark.network
@pytest.mark.proof
@pytest.mark.parametrize(
    "strategy", ["allreduce", "diloco(16, outer=isotropic)", "streaming_diloco(16, overlap=4, outer=isotropic)"]
)
def test_replicas_end_with_the_loss_of_real_agents(strategy):
    loss = replicas.train(TASK, parse(strategy, "strategy"), 2, SEED, None)
    assert agents(2, train, strategy) == [pytest.approx(loss, rel=1e-3)] * 2
