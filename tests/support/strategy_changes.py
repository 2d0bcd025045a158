"""A training that changes from each strategy to every other one; the agents take turns in requesting the change."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.core import Strategy
from support.dying_agents import BATCH, data, model
from support.processes import agents


def visit_all_pairs(n: int) -> list[int]:
    """Return a path from 0 that goes from each of ``n`` nodes to each other exactly once, and ends where it began."""
    left = {a: [b for b in range(n) if b != a] for a in range(n)}
    stack, way = [0], []
    while stack:
        if left[stack[-1]]:
            stack.append(left[stack[-1]].pop())
        else:
            way.append(stack.pop())
    return way[::-1]


def train_with_each(agent: Agent, way: Sequence[str]) -> dict[str, Any]:
    """Train with one strategy after the other; return the checksum of the weights at each full synchronization between
    them.
    """
    net = model()
    optimizer = torch.optim.Adam(net.parameters(), lr=1e-3)
    scaler = torch.amp.GradScaler("cpu", init_scale=64.0, growth_interval=3)
    net, optimizer, scaler = agent.prepare(net, optimizer, scaler, strategy=way[0])
    shard = agent.shard(data(), BATCH, epochs=1000, seed=3)
    digests, change = [agent.digest()], agent._components.switcher._switch_to

    def changing(after: Strategy) -> None:
        assert str(after) == way[len(digests)]
        change(after)
        digests.append(agent.digest())
        ask()

    def ask() -> None:
        if len(digests) < len(way) and len(digests) % agent.size == agent.rank:
            agent.switch(way[len(digests)])

    agent._components.switcher._switch_to = changing  # type: ignore[method-assign]
    ask()
    for x, y, _ in shard:
        if len(digests) == len(way):
            break
        scaler.scale(functional.cross_entropy(net(x), y)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return {"digests": digests, "samples": shard.ledger.trained, "proof": shard.proof(), "scale": scaler.get_scale()}


def check_all_changes(strategies: Sequence[str], link: str, deadline: float = 100.0) -> None:
    """Check that all agents have equal weights after every change, and that no sample is trained twice."""
    way = [strategies[place] for place in visit_all_pairs(len(strategies))]
    lives = agents(3, train_with_each, way, link=link, deadline=deadline)
    assert lives[0] == lives[1] == lives[2]
    assert len(lives[0]["digests"]) == len(way)
    assert "none twice" in lives[0]["proof"] or "exactly once" in lives[0]["proof"]
