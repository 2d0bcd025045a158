"""Random augmentation in data workers is reproducible."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest
import torch
from support.processes import agents
from torch import Tensor, nn
from torch.utils.data import Dataset

from stretto.agent.agent import Agent

pytestmark = pytest.mark.network


class Noise(Dataset[Tensor]):
    def __len__(self) -> int:
        return 24

    def __getitem__(self, index: int) -> Tensor:
        return torch.rand(1)


def read(agent: Agent, place: str, steps: int | None) -> list[float]:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    shard = agent.shard(Noise(), 4, epochs=2, workers=1)
    agent.checkpoint(place, every=1000.0)
    found = []
    for x in itertools.islice(shard, steps):
        net(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        found += x.flatten().tolist()
    return found


def test_augmentation_continues_after_a_resume_as_without_an_interruption(tmp_path: Path) -> None:
    whole = agents(2, read, str(tmp_path / "whole"), None)
    first, rest = (agents(2, read, str(tmp_path / "parts"), steps) for steps in (2, None))
    assert [a + b for a, b in zip(first, rest, strict=True)] == whole
    assert len({*whole[0], *whole[1]}) == 2 * 24
