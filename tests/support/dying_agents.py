"""A training whose agents die, are stopped and are restarted, and checks of those that are left at the end."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent
from support.processes import Died, Run
from support.trainings import CLASSES, FEATURES, sgd

every_link = pytest.mark.parametrize("link", ["tcp", "shm"])
KILLED = Died(signal=signal.SIGKILL)
SAMPLES, BATCH = 61, 4
"""The number of samples is prime, so agents' batches are uneven."""


def wait_for_joining_agent(agent: Agent) -> None:
    """Wait until another agent asks to join, or has joined. For runs in which this happens once.

    The request is visible only until the next view, which another member may bring about while this one sleeps.
    """
    communicator, log = agent._components.communicator, Path(f"/proc/self/fd/{agent.event_log._file}")
    assert communicator is not None
    agent.event_log.event("waits")
    while not communicator.agent_waiting_to_join and "can join" not in log.read_text():
        time.sleep(0.01)


def model(width: int = 16) -> nn.Sequential:
    """Use float64, so that results do not depend on the order of additions."""
    torch.manual_seed(11)
    layers = [nn.Linear(FEATURES, width), nn.Tanh(), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width)]
    return nn.Sequential(*layers, nn.Tanh(), nn.Linear(width, CLASSES)).double()


def data() -> tuple[Tensor, Tensor, Tensor]:
    """Return features, classes, and the numbers of the samples."""
    generator = torch.Generator().manual_seed(5)
    x = torch.randn(SAMPLES, FEATURES, generator=generator, dtype=torch.float64)
    return x, torch.randint(CLASSES, (SAMPLES,), generator=generator), torch.arange(SAMPLES)


def nearly_equal(a: Sequence[float], b: Sequence[float], within: float = 1e-12) -> bool:
    return (torch.tensor(a, dtype=torch.float64) - torch.tensor(b, dtype=torch.float64)).abs().max().item() <= within


def kill_this_agent() -> None:
    """Kill this agent: its training process and its communicator."""
    os.kill(0, signal.SIGKILL)


def train_until_stopped(
    agent: Agent,
    life: int,
    stop: str,
    dies: str = "",
    rule: Any = "mean",
    width: int = 16,
    strategy: str = "allreduce",
) -> dict[str, Any]:
    """Train until the file ``stop`` exists, with all that a script may use. ``dies``: ``"LABEL STARTS MOMENT"``."""
    torch.manual_seed(life + 10 * agent.label)
    net = nn.Sequential(nn.BatchNorm1d(FEATURES, dtype=torch.float64), *model(width))
    net.register_buffer("unsaved", torch.tensor([life + 0.5]), persistent=False)
    optimizer = sgd(net)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0 * (life + 1), growth_interval=3)
    net, optimizer, scheduler, scaler = agent.prepare(
        net, optimizer, scheduler, scaler, buffers=rule, strategy=strategy
    )
    shard = agent.shard(data(), BATCH, epochs=100_000, seed=3)
    for moment in ("snapshot", "load_state"):
        if dies == f"{agent.label} {life} {moment}":
            setattr(agent._components.state_transfer, moment, lambda _: kill_this_agent())
    for x, y, _ in shard:
        if agent.steps == 4 and dies == f"{agent.label} {life} step":
            kill_this_agent()
        scaler.scale(functional.cross_entropy(net(x), y)).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped", step=agent.steps, drawn=shard.batches_drawn)
        if agent.mean(float(Path(stop).exists())) > 0:
            break
        time.sleep(0.03)  # (the others need the processor, too)
    agent.synchronize()
    return {
        "digest": agent.digest(),
        "unsaved": net.unsaved.tolist(),
        "momentum": [optimizer.state[p]["momentum_buffer"].sum().item() for p in net.parameters()],
        "scale": scaler.get_scale(),
        "schedule": [scheduler.last_epoch, scheduler.get_last_lr()],
        "ledger": shard.proof(),
        "steps": agent.steps,
        "labels": list(agent.members.labels),
    }


def wait_for_members(run: Run, *labels: int) -> None:
    """Wait until agent ``labels[0]`` is in a view of exactly these agents, which all have left the first view."""
    run.processes[labels[0]].wait("view", labels=list(labels))


def wait_for_batches(run: Run, number: int, batches: int) -> None:
    """Wait until process ``number`` has trained ``batches`` further batches.

    Their numbers do not tell: a returning agent goes on with the number that the others have reached.
    """
    life = run.processes[number]
    life.wait("stepped", after=len(life.events("stepped")) + batches - 1)


def check_equal_ends(ends: list[Any], labels: list[int]) -> None:
    """Check that the last processes of these agents, and no others, took part until the end and have the same state."""
    assert all(isinstance(end, dict) for end in ends), ends
    assert all(end == ends[0] for end in ends), ends
    assert sorted(ends[0]["labels"]) == labels
    assert "none twice" in ends[0]["ledger"] or "exactly once" in ends[0]["ledger"]
