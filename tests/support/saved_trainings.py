"""A small training with checkpoints, whose result tells whether it has resumed exactly."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from stretto import Agent

SAMPLES, BATCH = 96, 2
NEVER = 1e9


def train(
    agent: Agent,
    place: str,
    strategy: str = "allreduce",
    every: float = NEVER,
    epochs: int = 1,
    after_step: Callable[[int], object] = lambda step: None,
    width: int = 4,
) -> dict[str, Any]:
    """Train with dropout, so that the result depends on each agent's own state. ``place`` may have ``{label}``."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, width), torch.nn.Dropout(), torch.nn.Linear(width, 1))
    data = torch.randn(SAMPLES, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    model, optimizer = agent.prepare(model, optimizer, strategy=strategy)
    loader = agent.shard(data, batch_size=BATCH, epochs=epochs)
    torch.manual_seed(1 + agent.label)
    agent.checkpoint(place.format(label=agent.label), every=every)
    first_step = agent.steps
    for step, x in enumerate(loader, 1):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        after_step(step)
    return {"first_step": first_step, "steps": agent.steps, "digest": agent.digest(), "proof": loader.proof()}
