"""Each kind of loop says who counts a step."""

from __future__ import annotations

from itertools import islice

import torch
from torch import nn

from stretto.agent import Agent


def prepare(agent, strategy):
    """Return a function that trains a batch with two optimizers."""
    model = nn.Linear(1, 1)
    optimizers = [torch.optim.SGD([p], 0.1) for p in model.parameters()]
    agent.prepare(model, *optimizers, strategy=strategy)

    def train(x):
        model(x).sum().backward()
        for optimizer in optimizers:
            optimizer.step()

    return train


def counters(agent):
    position = agent._position
    return position.run_steps, position.committed_steps, position.batches_drawn, position.optimizer_steps


def test_with_a_loader_each_batch_is_a_step_and_an_exchange_commits_all_batches_before_it() -> None:
    with Agent() as agent:
        train = prepare(agent, "diloco(4)")
        for x in islice(agent.shard(torch.ones(20, 1), 1), 6):
            train(x)
        assert counters(agent) == (6, 4, 6, 12)


def test_without_a_loader_the_optimizers_count_a_step_together_and_an_exchange_commits_one() -> None:
    with Agent() as agent:
        train = prepare(agent, "diloco(4)")
        for x in torch.ones(6, 1):
            train(x)
        assert counters(agent) == (6, 1, None, 12)


def test_in_a_driven_loop_no_optimizer_counts() -> None:
    with Agent() as agent:
        train = prepare(agent, "diloco(4)")
        agent.loop.drive()
        for x in torch.ones(6, 1):
            train(x)
        assert counters(agent) == (1, 1, None, 12)
