"""A script whose agents all train on all samples of its own DataLoader gets a warning."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset
from torch.utils.data.distributed import DistributedSampler

from stretto.agent.implicit import unsharded_loader_warning

DATA = TensorDataset(torch.arange(100))


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        return iter(range(10))


def nested_call() -> str:
    return unsharded_loader_warning(2)


def warning_for(loader: Any) -> str:
    """Returns the warning, requested in a nested call as at the end of a backward pass."""
    for (x,) in loader:
        if len(x):
            return nested_call()
    return "nothing was read"


def test_the_warning_names_the_line_and_what_to_write_there() -> None:
    assert "test_unsharded_loader.py, line 29: loader is a plain DataLoader" in warning_for(DataLoader(DATA, 10))
    assert "each of 2 agents trains on all 100 samples" in warning_for(DataLoader(DATA, 10))
    assert "write: for (x,) in agent.shard(loader):" in warning_for(DataLoader(DATA, 10))


class Trainer:
    def __init__(self) -> None:
        self.loader = DataLoader(Stream(), 5)

    def train(self) -> str:
        for step, _ in enumerate(self.loader):  # (in the middle of an epoch)
            if step:
                return unsharded_loader_warning(2)
        return ""


def test_a_loader_in_an_attribute_inside_enumerate_is_found() -> None:
    assert "write: for step, _ in enumerate(agent.shard(self.loader)):" in Trainer().train()


@pytest.mark.parametrize(
    "loader",
    [
        DataLoader(DATA, 10, sampler=DistributedSampler(DATA, 2, 0)),
        DataLoader(Subset(DATA, range(0, 100, 2)), 10),
        [(torch.zeros(3),)],
    ],
    ids=["DistributedSampler", "every second sample", "no DataLoader"],
)
def test_there_is_no_warning_if_each_agent_has_its_own_samples(loader: Any) -> None:
    assert warning_for(loader) == ""


def test_a_sampler_for_another_number_of_agents_gives_a_warning() -> None:
    assert warning_for(DataLoader(DATA, 10, sampler=DistributedSampler(DATA, 3, 0)))
