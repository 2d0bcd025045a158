"""Agents draw other random numbers for their samples, and the same ones to decide something."""

from __future__ import annotations

import random
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support.processes import agents
from torch import nn

from stretto.agent.agent import Agent

pytestmark = pytest.mark.network


def draw() -> list[float]:
    return [torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()]


class Augmented(torch.utils.data.Dataset[Any]):
    def __len__(self) -> int:
        return 8

    def __getitem__(self, index: int) -> Any:
        return torch.tensor(draw(), dtype=torch.float64)


class Noisy(torch.optim.SGD):
    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for p in self.param_groups[0]["params"]:
            p.add_(torch.randn_like(p) - 0.1 * p.grad)


def train(agent: Agent, seed: int = 0, folder: str = "", stop: int = 0, own_random: bool = True) -> dict[str, Any]:
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)
    net = nn.Linear(3, 1).double()
    net, optimizer = agent.prepare(net, Noisy(net.parameters()), own_random=own_random)
    loader, other = agent.shard(Augmented(), 2), agent.shard(torch.arange(4), 2)
    if folder:
        agent.checkpoint(folder, every=0.0)
    found: dict[str, Any] = {"samples": [], "steps": [], "evaluations": [], "between": []}
    for _ in range(2):
        for x in loader:
            found["samples"] += x.tolist()
            with torch.no_grad():
                found["evaluations"] += [draw()[:2] for _ in range(2) for _ in other]
            found["steps"].append(draw())
            net(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            found["steps"].append(draw())
            if agent.steps == stop:
                return found
        found["between"].append(draw())
    return found | {"digest": agent.digest()}


def test_samples_get_other_numbers_and_decisions_the_same() -> None:
    first, second = lives = agents(2, train)
    own = [x for life in lives for kind in ("samples", "evaluations") for row in life[kind] for x in row]
    own += [x for life in lives for row in life["steps"] for x in row[:2]]
    assert len(set(own)) == len(own)
    assert [row[2] for row in first["steps"]] == [row[2] for row in second["steps"]]
    assert (first["between"], first["digest"]) == (second["between"], second["digest"])
    assert agents(2, train) == lives


@pytest.mark.proof
def test_another_seed_gives_other_numbers() -> None:
    one, other = (agents(2, train, seed)[1] for seed in (0, 1))
    assert all(one[kind][0] != other[kind][0] for kind in ("samples", "steps", "evaluations"))


def train_and_save(agent: Agent, folder: str, stop: int, own_random: bool) -> dict[str, Any]:
    found = train(agent, 0, folder, stop, own_random)
    return found | {"rule": agent.state_dict()["own_random"]}


@pytest.mark.proof
@pytest.mark.parametrize("own_random", [True, False])
def test_a_resumed_run_draws_the_same_numbers_by_the_rule_that_it_began_with(own_random: bool, tmp_path: Path) -> None:
    whole = agents(2, train_and_save, str(tmp_path / "whole"), 0, own_random)
    agents(2, train_and_save, str(tmp_path / "cut"), 3, own_random)
    rest = agents(2, train_and_save, str(tmp_path / "cut"), 0, True)
    assert (whole[0]["steps"] != whole[1]["steps"]) == own_random
    for before, after in zip(whole, rest, strict=True):
        assert after["rule"] == own_random
        if own_random:  # (else the batch that was read before the checkpoint has drawn from the script's generators)
            assert (after["samples"], after["steps"]) == (before["samples"][-2:], before["steps"][-2:])
            assert after["digest"] == before["digest"]


def keep_iterators(agent: Agent) -> Any:
    loader, other = agent.shard(torch.arange(8), 2), agent.shard(torch.arange(40), 2)
    looked_at, others, inside = iter(loader), iter(other), []
    next(looked_at)
    for _ in loader:
        next(others)
        looked_at = None
        inside.append(draw()[0])
    return inside, draw()[0]


def test_iterators_that_stay_open_do_not_outlast_the_loop_around_them() -> None:
    first, second = agents(2, keep_iterators)
    assert first[1] == second[1] and not set(first[0]) & set(second[0])


def test_an_agent_alone_draws_as_plain_pytorch() -> None:
    torch.manual_seed(0)
    with Agent() as agent:
        found = [torch.rand(()).item() for _ in agent.shard(torch.arange(3), 1)]
    torch.manual_seed(0)
    assert found == [torch.rand(()).item() for _ in range(3)]


class RandomNumbers(torch.utils.data.Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, index):
        return torch.randint(1 << 30, ())


def evaluate_with_workers(agent: Agent) -> list[list[int]]:
    loader, passes = agent.shard(torch.utils.data.DataLoader(RandomNumbers(), batch_size=2, num_workers=1)), []
    for seed in (0, None, 0):
        if seed is not None:
            torch.manual_seed(seed)
        with torch.no_grad():
            passes.append(torch.cat(list(loader)).tolist())
    return passes


def test_workers_augment_each_evaluation_differently_unless_the_script_sets_the_same_seed() -> None:
    results = agents(2, evaluate_with_workers)
    assert all(first != second and first == third for first, second, third in results)
    assert results[0][0] != results[1][0]


OPEN_ITERATOR = """
import stretto, torch
agent = stretto.join()
net = torch.nn.Linear(2, 1)
net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
batches = iter(agent.shard(torch.randn(40, 2), batch_size=2))
net(next(batches)).sum().backward()
optimizer.step()
"""


@pytest.mark.proof
def test_a_script_that_ends_with_an_open_iterator_prints_no_traceback(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(OPEN_ITERATOR)
    command = [sys.executable, "-m", "stretto", "run", "-n", "2", "train.py"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=True)
    assert "Traceback" not in ended.stdout + ended.stderr
