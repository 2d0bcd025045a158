"""Trains real agents with a parameter server, and returns what they did."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from support.dying_agents import BATCH, data, model
from support.trainings import weights
from torch.nn import functional
from torch.optim import SGD, Adam, AdamW, Optimizer

from stretto.agent.agent import Agent

OPTIMIZERS: dict[str, Callable[[Any], Optimizer]] = {
    "sgd": lambda parameters: SGD(parameters, lr=0.1),
    "momentum": lambda parameters: SGD(parameters, lr=0.1, momentum=0.9, weight_decay=0.01),
    "adam": lambda parameters: Adam(parameters, lr=0.01),
    "adamw": lambda parameters: AdamW(parameters, lr=0.01),
}


def train(
    agent: Agent,
    strategy: str,
    kind: str = "momentum",
    epochs: int = 2,
    place: str | None = None,
    steps: int = 0,
    every: float = 1000.0,
) -> dict[str, Any]:
    """Train ``epochs`` epochs, or ``steps`` steps of this agent. ``every``: seconds between two checkpoints."""
    net = model()
    if agent.rank:
        with torch.no_grad():
            [p.zero_() for p in net.parameters()]
    net, optimizer = agent.prepare(net, OPTIMIZERS[kind](net.parameters()), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=epochs, seed=3)
    resumed = agent.checkpoint(place, every=every) if place else False
    begun = {"digest": agent.digest(), "proof": shard.proof()}
    drawn = []
    for x, y, numbers in shard:
        drawn.append(numbers.tolist())
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if len(drawn) == steps:
            break
    return {
        "digest": agent.digest(),
        "weights": weights(net),
        "drawn": drawn,
        "proof": shard.proof(),
        "steps": agent.steps,
        "resumed": resumed,
        "begun": begun,
    }
