"""Agents that never wait for each other learn as well as synchronous ones.

The accuracy depends on the order of the pushes, so the agents run in virtual time, where that order is fixed.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch
from script_runs import PROBLEM, Components, Script, ScriptRun
from torch import nn
from torch.optim import Optimizer

from stretto.data import Shard
from stretto.workloads import WORKLOADS

pytestmark = [pytest.mark.slow, pytest.mark.proof]
SIZE, EPOCHS, BATCH, SEEDS = 8, WORKLOADS["digits"].epochs, 16, 3
WORKLOAD = WORKLOADS["digits"]


class UnsavedScript(Script):
    """Takes no checkpoints, for which the agents would wait for each other."""

    def _create_components(self):
        return Components(self.channel, replace(PROBLEM, checkpoint_after=0))


class UnsavedRun(ScriptRun):
    script_class = UnsavedScript


def right(net: nn.Module) -> float:
    """The accuracy on the test data."""
    given, wanted = WORKLOAD.load(None).test
    with torch.no_grad():
        return float((net.eval()(given).argmax(-1) == wanted).float().mean())


def slow_down(optimizer: Optimizer, epoch: int) -> None:
    """Reduce the learning rate from epoch to epoch. All agents are in the same one, however many steps they took."""
    for group in optimizer.param_groups:
        group["lr"] = WORKLOAD.lr * (1 - epoch / EPOCHS)


def learn(seed: int, script: Script) -> None:
    """Train digits. The last agent takes ten times as long for each batch as the others."""
    torch.manual_seed(seed)
    agent, net = script.agent, WORKLOAD.model("mlp")
    net, optimizer = agent.prepare(net, WORKLOAD.optimizer(net), strategy="asp")
    shard = agent.shard(WORKLOAD.load(None).train, BATCH, epochs=EPOCHS, seed=seed)
    for x, y in shard:
        slow_down(optimizer, shard.epoch)
        WORKLOAD.loss(net(x), y).backward()
        script.sleep(0.4 if agent.rank == SIZE - 1 else 0.04)
        optimizer.step()
        optimizer.zero_grad()
    script.files[agent.label] = {"right": right(net), "digest": agent.digest(), "proof": shard.proof()}


def whole(seed: int) -> float:
    """All-reduce, as one process with the batches of all agents."""
    torch.manual_seed(seed)
    net = WORKLOAD.model("mlp")
    optimizer = WORKLOAD.optimizer(net)
    shard = Shard(WORKLOAD.load(None).train, SIZE * BATCH, epochs=EPOCHS, seed=seed)
    for x, y in shard:
        slow_down(optimizer, shard.epoch)
        WORKLOAD.loss(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return right(net)


def test_asp_with_a_slow_agent_learns_as_well_as_all_reduce() -> None:
    """With the same learning rates and epochs: within one point, in the mean of three seeds."""
    runs = [UnsavedRun(partial(learn, seed), "asp", agents=SIZE).run().files for seed in range(SEEDS)]
    assert all(lives[label]["digest"] == lives[0]["digest"] for lives in runs for label in range(SIZE))
    assert all(f"each exactly once in each of {EPOCHS} epochs" in lives[0]["proof"] for lives in runs)
    alone, reduced = ([lives[0]["right"] for lives in runs], [whole(seed) for seed in range(SEEDS)])
    assert sum(alone) >= sum(reduced) - 0.01 * SEEDS, (alone, reduced)
