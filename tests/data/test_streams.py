"""Iterable datasets that shuffle: all agents get the same order, or an error."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from support.processes import agents
from torch import Tensor, nn
from torch.utils.data import IterableDataset

from stretto.agent.agent import Agent
from stretto.data import Shard
from stretto.errors import DataError, Disagreement


def by_python(order: list[int]) -> None:
    random.shuffle(order)


def by_numpy(order: list[int]) -> None:
    np.random.shuffle(order)


def by_torch(order: list[int]) -> None:
    order[:] = torch.randperm(len(order)).tolist()


def by_itself(order: list[int], turns: Iterator[int] = itertools.count()) -> None:  # noqa: B008
    """Another order each time, and in each process."""
    first = (os.getpid() + next(turns)) % len(order)
    order[:] = order[first:] + order[:first]


class Lines(IterableDataset[Tensor]):
    def __init__(self, shuffle: Callable[[list[int]], None]) -> None:
        self.shuffle = shuffle

    def __iter__(self) -> Iterator[Tensor]:
        order = list(range(51))
        self.shuffle(order)
        return iter(torch.tensor(order)[:, None])


@pytest.mark.parametrize("shuffle", [by_python, by_numpy, by_torch])
def test_a_stream_that_shuffles_with_a_global_generator_has_a_new_order_in_each_epoch(shuffle: Any) -> None:
    before, orders = (random.getstate(), torch.get_rng_state()), []
    shards = [Shard(Lines(shuffle), 4, epochs=2, rank=rank, size=2) for rank in range(2)]
    passes = [[(shard.epoch, x.flatten().tolist()) for x in shard] for shard in shards]
    for epoch in range(2):
        order = [n for step in zip(*passes, strict=True) for at, part in step if at == epoch for n in part]
        assert sorted(order[:51]) == list(range(51)) and order[:51] != list(range(51))
        orders.append(order)
    assert orders[0] != orders[1]
    assert random.getstate() == before[0] and torch.equal(torch.get_rng_state(), before[1])


def test_a_stream_that_has_another_order_when_it_is_restarted_raises_an_error() -> None:
    for shuffle in (by_python, by_itself):
        shard = Shard(Lines(shuffle), 4, size=2, manual_commit=True)
        batches = iter(shard)
        next(batches)
        shard.update_members(None, 0, 1)
        shard.commit([0])
        if shuffle is by_python:
            next(batches)
            continue
        with pytest.raises(DataError, match="Lines had another order when it was read again in epoch 0"):
            next(batches)


def train(agent: Agent, strategy: str) -> Any:
    model = nn.Linear(1, 1)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 1e-4), strategy=strategy)
    for x in agent.shard(Lines(by_itself), 4):
        model(x.float()).sum().backward()
        optimizer.step()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("strategy", "link"), [("allreduce", "tcp"), ("allreduce", "shm"), ("local_sgd(2)", "shm")])
def test_agents_that_read_different_samples_get_an_error(strategy: str, link: str) -> None:
    with pytest.raises(Disagreement, match=r"have different samples.*a stream must have the same order everywhere"):
        agents(2, train, strategy, link=link)
