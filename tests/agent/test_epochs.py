"""The usual loop over epochs: each epoch has a new order, the same on all agents, and the loop can be resumed."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import wait_for_joining_agent
from support.processes import Died, agents, running
from torch import Tensor, nn
from torch.optim.lr_scheduler import StepLR
from torch.utils.data import IterableDataset, Subset

from stretto.agent.agent import Agent
from stretto.checkpoint import Keep
from stretto.data import Shard

SAMPLES, BATCH, EPOCHS = 24, 8, 3
DATA = torch.arange(float(SAMPLES))[:, None]


def train_in_one_pass(epochs: int) -> list[list[float]]:
    """Return what one process trains with ``epochs=n``, step by step."""
    return [b.flatten().tolist() for b in Shard(DATA, BATCH, epochs=epochs)]


class Task:
    """A model with one weight, and a scheduler that is stepped after each epoch."""

    def __init__(self, agent: Agent, strategy: str = "allreduce") -> None:
        torch.manual_seed(0)
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 1e-3)
        self.agent, self.size = agent, BATCH // agent.size
        self.model, self.optimizer, self.scheduler = agent.prepare(
            model, optimizer, StepLR(optimizer, 1, 0.5), strategy=strategy
        )

    def train(self, batches: Any) -> list[list[float]]:
        """Return the samples of each batch."""
        seen = []
        for x in batches:
            self.model(x).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            seen.append(x.flatten().tolist())
        return seen

    def one_loader(self) -> list[list[float]]:
        loader = self.agent.shard(DATA, self.size)
        return [batch for _ in range(EPOCHS) for batch in self.train(loader)]

    def a_new_one_for_each_epoch(self) -> list[list[float]]:
        return [batch for _ in range(EPOCHS) for batch in self.train(self.agent.shard(DATA.clone(), self.size))]

    def evaluated_between(self) -> list[list[float]]:
        """Evaluate in the middle of an epoch and after it, on the same data and on others."""
        loader, other, found = self.agent.shard(DATA, self.size), self.agent.shard(-DATA[:20], self.size), []
        for _ in range(EPOCHS):
            assert len(loader) == SAMPLES // BATCH
            for place, batch in enumerate(loader):
                if place == 1:
                    with torch.no_grad():
                        assert abs(sum(len(x) for x in other) - 20 / self.agent.size) <= 1
                        assert sum(len(x) for x in loader) == SAMPLES / self.agent.size
                found += self.train([batch])
            if self.agent.strategy.codec is not None and self.evaluates:
                for x in other:
                    self.model(x)
        return found

    evaluates = True
    """With gradients on, too?"""


def train_in_all_ways(agent: Agent, strategy: str) -> Any:
    task = Task(agent, strategy)
    task.evaluates = strategy != "asp"
    found = [*task.one_loader(), *task.a_new_one_for_each_epoch(), *task.evaluated_between()]
    return found, agent.digest(), agent.steps, agent.shard(DATA, task.size).proof()


def test_a_loop_over_epochs_trains_the_same_as_epochs_n() -> None:
    with Agent() as agent:
        found, _, steps, proof = train_in_all_ways(agent, "allreduce")
    assert found == train_in_one_pass(3 * EPOCHS) and steps == len(found)
    assert proof.startswith(f"{SAMPLES} samples, each exactly once in each of {3 * EPOCHS} epochs; ledger")


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "link"),
    [
        ("allreduce", "tcp"),
        ("allreduce", "shm"),
        ("local_sgd(5)", "shm"),
        ("streaming_diloco(every=4, fragments=2)", "tcp"),
        ("delayed(allreduce)", "shm"),
        ("bsp", "tcp"),
        ("asp", "shm"),
    ],
)
def test_a_loop_over_epochs_trains_the_same_with_several_agents(strategy: str, link: str) -> None:
    (mine, *ends), (theirs, *others) = agents(2, train_in_all_ways, strategy, link=link)
    if strategy == "asp":  # (who is quick gets more)
        seen = [sample for batch in mine + theirs for sample in batch]
        assert sorted(seen) == sorted(DATA.flatten().tolist() * 3 * EPOCHS)
    else:
        assert [a + b for a, b in zip(mine, theirs, strict=True)] == train_in_one_pass(3 * EPOCHS)
    assert ends == others and f"in each of {3 * EPOCHS} epochs; ledger" in ends[-1]


class Lines(IterableDataset[Tensor]):
    """An iterable dataset, which has no length."""

    def __iter__(self) -> Iterator[Tensor]:
        return iter(DATA)


def train_stream(agent: Agent) -> Any:
    task = Task(agent)
    return [batch for _ in range(2) for batch in task.train(agent.shard(Lines(), task.size))], agent.digest()


def test_a_stream_is_read_again_in_each_epoch() -> None:
    (mine, digest), (theirs, other) = agents(2, train_stream)
    assert [a + b for a, b in zip(mine, theirs, strict=True)] == 2 * [b.flatten().tolist() for b in DATA.split(BATCH)]
    assert digest == other


# Where a loop is left, and gone on with


def train_growing_data(agent: Agent, new: bool) -> list[list[float]]:
    """Add samples after each epoch, as in active learning; return the sorted samples of each epoch."""
    chosen, task, epochs = [*range(8)], Task(agent), []
    loader = agent.shard(Subset(DATA, chosen), task.size)
    for _ in range(EPOCHS):
        batches = task.train(agent.shard(Subset(DATA, chosen), task.size) if new else loader)
        epochs.append(sorted(x for life in agent.gather(batches) for batch in life for x in batch))
        chosen += range(len(chosen), len(chosen) + 8)
    return epochs


@pytest.mark.slow
@pytest.mark.parametrize("new", [False, True], ids=["one loader", "new loaders"])
def test_samples_that_are_added_between_epochs_are_trained(new: bool) -> None:
    expected = [DATA[:n].flatten().tolist() for n in (8, 16, 24)]
    assert agents(2, train_growing_data, new) == [expected] * 2


def test_an_epoch_that_is_left_early_does_not_count() -> None:
    with Agent() as agent:
        task, loader = Task(agent), agent.shard(DATA, BATCH)
        first = [task.train([next(iter(loader))])[0] for _ in range(4)]
        assert len({tuple(batch) for batch in first}) == 4
        assert first == [train_in_one_pass(4)[3 * epoch] for epoch in range(4)]
        assert task.train(loader) == train_in_one_pass(5)[12:]
        assert (
            f"once; {4 * BATCH} samples more were handed out in epochs that were broken off; ledger" in loader.proof()
        )


class Killed(Exception):
    """All agents were killed."""


def train_and_resume(agent: Agent, folder: str, ends: int, new: bool) -> Any:
    """``ends``: the step after which all agents die."""
    task = Task(agent)
    loader = agent.shard(DATA, task.size)
    agent.checkpoint(folder, every=0.0, keep=Keep(100))
    found, means = [], []
    for _ in range(EPOCHS):
        for x in agent.shard(DATA.clone(), task.size) if new else loader:
            found += task.train([x])
            if agent.steps == ends:
                return found
        task.scheduler.step()
        means += [agent.mean(float(agent.steps)), agent.mean(0.5)]
        with torch.no_grad():
            torch.rand(1), [task.model(x) for x in loader]
    rate = task.optimizer.param_groups[0]["lr"]
    return found, agent.digest(), task.scheduler.last_epoch, rate, means, loader.proof()


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("new", [False, True], ids=["one loader", "new loaders"])
@pytest.mark.parametrize("ends", [1, 4, 6, 7])
def test_a_resumed_loop_over_epochs_continues_where_it_was(ends: int, new: bool, tmp_path: Path) -> None:
    with Agent() as agent:
        unbroken = train_and_resume(agent, str(tmp_path / "whole"), 0, new)
    with Agent() as agent:
        first = train_and_resume(agent, str(tmp_path / "cut"), ends, new)
    with Agent() as agent:
        rest, *end = train_and_resume(agent, str(tmp_path / "cut"), 0, new)
    assert first + rest == unbroken[0] == train_in_one_pass(EPOCHS)
    assert end == list(unbroken[1:])


def train_growing_data_until(agent: Agent, folder: str, ends: int) -> list[list[float]]:
    chosen, task, found = [*range(8)], Task(agent), list[list[float]]()
    loader = agent.shard(Subset(DATA, chosen), task.size)
    agent.checkpoint(folder, every=0.0)
    for _ in range(EPOCHS):
        for x in loader:
            found += task.train([x])
            if agent.steps == ends:
                return found
        chosen += range(len(chosen), len(chosen) + 8)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("ends", [1, 2, 5])
def test_a_resumed_run_continues_in_data_that_have_grown(ends: int, tmp_path: Path) -> None:
    runs = []
    for folder, last in (("whole", 0), ("cut", ends), ("cut", 0)):
        with Agent() as agent:
            runs.append(train_growing_data_until(agent, str(tmp_path / folder), last))
    assert runs[1] + runs[2] == runs[0]


@pytest.mark.network
def test_several_agents_resume_a_loop_over_epochs(tmp_path: Path) -> None:
    with Agent() as agent:
        unbroken = train_and_resume(agent, str(tmp_path / "whole"), 0, False)
    agents(2, train_and_resume, str(tmp_path / "cut"), 5, False, link="shm")
    (mine, *end), (theirs, *other) = agents(2, train_and_resume, str(tmp_path / "cut"), 0, False, link="tcp")
    assert [a + b for a, b in zip(mine, theirs, strict=True)] == unbroken[0][5:]
    assert end == other and end[1:4] == list(unbroken[2:5])


# Where an agent comes back

MANY = torch.arange(240.0)[:, None] / 240
ROUNDS = 4


def rejoin(agent: Agent, life: int, strategy: str, seeds: bool) -> Any:
    """Agent 1 dies in epoch 0 and rejoins when the others are in epoch 2, where they wait for it."""
    task = Task(agent, strategy)
    loader, mine, means = agent.shard(MANY, 2), 0, []
    for epoch in range(ROUNDS):
        for x in agent.shard(MANY, 2, seed=epoch) if seeds else loader:
            task.train([x])
            mine += 1
            if life == 0:
                if (agent.label, epoch) == (1, 0):
                    os.kill(0, signal.SIGKILL)
                if epoch == 2 and agent.size < 3:
                    wait_for_joining_agent(agent)
        task.scheduler.step()
        means.append(agent.mean(float(agent.steps)))
    rate = task.optimizer.param_groups[0]["lr"]
    return mine, [agent.digest(), agent.steps, task.scheduler.last_epoch, rate, means, loader.proof()]


def rejoin_with_last_batch(agent: Agent, life: int) -> Any:
    """Agent 1 dies in epoch 0 and rejoins with the last batch of epoch 2, where the other agent waits for it."""
    task = Task(agent, "allreduce")
    loader = agent.shard(MANY, 10)
    for epoch in range(ROUNDS):
        for x in loader:
            if (epoch, agent.size, loader.is_last_batch) == (2, 1, True):
                wait_for_joining_agent(agent)
            task.train([x])
            if (agent.label, epoch, life) == (1, 0, 0):
                os.kill(0, signal.SIGKILL)
    return [agent.digest(), agent.steps, loader.proof()]


@pytest.mark.slow
def test_an_agent_may_rejoin_with_the_last_batch_of_an_epoch(tmp_path: Path) -> None:
    with running(2, rejoin_with_last_batch, folder=tmp_path) as run:
        run.processes[0].wait("waits")
        run.start(1)
        ends = run.results()
    assert ends.pop(1) == Died(signal.SIGKILL)
    assert ends[0] == ends[1]


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "link", "seeds"),
    [("allreduce", "tcp", False), ("allreduce", "shm", True), ("local_sgd(7)", "shm", False)],
    ids=str,
)
def test_an_agent_that_rejoins_continues_in_the_epoch_of_the_others(
    strategy: str, link: str, seeds: bool, tmp_path: Path
) -> None:
    with running(3, rejoin, strategy, seeds, folder=tmp_path, link=link) as run:
        run.processes[0].wait("waits")
        run.start(1)
        ends = run.results()
    assert ends.pop(1) == Died(signal.SIGKILL)
    (mine, end), *others = ends
    assert all(other == end for _, other in others)
    assert others[-1][0] < mine and end[2] == ROUNDS
    assert seeds or f"240 samples, each exactly once in each of {ROUNDS} epochs" in end[-1]
