"""What should be equal on all agents is equal, or a message names it and its likely cause."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.optim.swa_utils import AveragedModel

from stretto.agent.agent import Agent
from stretto.errors import Disagreement, UsageError

pytestmark = pytest.mark.network
X = torch.randn(32, 2, generator=torch.Generator().manual_seed(0))


def step(net: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor) -> float:
    optimizer.zero_grad()
    (loss := (net(x) - x[:, :1].sin()).square().mean()).backward()
    optimizer.step()
    return loss.item()


def begin_differently(agent: Agent) -> Any:
    torch.manual_seed(agent.rank)
    net = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    optimizer = torch.optim.Adam(net.parameters())
    scheduler = StepLR(optimizer, 1)
    for _ in range(2 - 2 * agent.rank):
        step(net, optimizer, X)
        scheduler.step()
    teacher, unrelated = copy.deepcopy(net[0]), nn.Linear(2, 2)
    agent.prepare(net, optimizer, scheduler)
    step(net, optimizer, X)
    moments = [state["exp_avg"].tolist() for state in optimizer.state.values()]
    return [agent.digest(), moments, scheduler.last_epoch, teacher.weight.tolist()], unrelated.weight.tolist()


def test_prepare_gives_the_first_state_to_optimizers_schedulers_and_copies_of_the_model() -> None:
    first, second = agents(2, begin_differently)
    assert first[0] == second[0] and first[1] != second[1]


def follow_own_loss(agent: Agent, strategy: str) -> None:
    net = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    net, optimizer, scheduler = agent.prepare(
        net, optimizer, ReduceLROnPlateau(optimizer, patience=0), strategy=strategy
    )
    for epoch in range(4):
        for x in agent.shard(X, 8):
            step(net, optimizer, x)
        scheduler.step(1.0 - epoch * agent.rank / 10)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)", "gossip_sgd"])
def test_a_scheduler_that_follows_the_own_loss_is_named(strategy: str) -> None:
    with pytest.raises(Disagreement, match=r"learning rates are .*scheduler\.step\(agent\.mean\(loss\)\)"):
        agents(2, follow_own_loss, strategy)


def follow_own_loss_unprepared(agent: Agent) -> None:
    net = nn.Linear(2, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="diloco(2)")
    scheduler = ReduceLROnPlateau(optimizer, patience=0)
    for epoch in range(4):
        for x in agent.shard(X, 8):
            step(net, optimizer, x)
        scheduler.step(1.0 - epoch * agent.rank / 10)


@pytest.mark.proof
def test_different_rates_of_local_steps_are_named_also_without_the_scheduler(capfd: pytest.CaptureFixture[str]) -> None:
    agents(2, follow_own_loss_unprepared)
    assert capfd.readouterr().err.count("have different learning rates") == 1


def look_up_with_max_norm(agent: Agent) -> None:
    net = nn.Embedding(32, 4, max_norm=0.1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    for rows in agent.shard(torch.arange(32), 8):
        net(rows).sum().backward()
        optimizer.step()


@pytest.mark.proof
def test_an_embedding_that_changes_its_rows_is_named() -> None:
    with pytest.raises(Disagreement, match="Leave out max_norm"):
        agents(2, look_up_with_max_norm)


def update_by_hand(agent: Agent) -> None:
    net = agent.prepare(nn.Linear(2, 1), strategy="diloco(2)")
    for _ in range(8):
        net(X).sum().backward()
        net.weight.data -= net.weight.grad


def test_local_steps_that_nothing_counts_are_refused() -> None:
    with pytest.raises(UsageError, match="has never exchanged anything"):
        agents(2, update_by_hand)


def average_weights(agent: Agent, strategy: str, prepared: bool) -> Any:
    net = nn.Linear(2, 1)
    average, best = AveragedModel(net).requires_grad_(False), copy.deepcopy(net)
    optimizer = torch.optim.ASGD(net.parameters(), lr=0.1, t0=0)
    agent.prepare(net, *[average] * prepared, optimizer, strategy=strategy)
    for _ in range(2):
        for x in agent.shard(X, 2):
            step(net, optimizer, x)
            average.update_parameters(net)
        best.load_state_dict(net.state_dict())
    return average.module.weight.tolist(), optimizer.state[net.weight]["ax"].tolist()


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("strategy", "prepared"), [("diloco(4)", True), ("diloco(4)", False), ("allreduce", False)])
def test_an_average_of_weights_ends_equal_or_is_named(
    strategy: str, prepared: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    first, second = agents(2, average_weights, strategy, prepared)
    assert first[1] == second[1]
    assert capfd.readouterr().err.count("a copy of the model (Linear) follows") == (first != second)
    assert (first == second) == (prepared or strategy == "allreduce")


def clamp_table(agent: Agent, strategy: str) -> None:
    table = nn.Embedding(4, 1, sparse=True)
    table, optimizer = agent.prepare(table, torch.optim.SGD(table.parameters(), lr=5.0), strategy=strategy)
    for rows in agent.shard(torch.arange(4), 2, epochs=5):
        optimizer.zero_grad()
        table(rows).sum().backward()
        optimizer.step()
        table.weight.data.clamp_(min=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["bsp", "bsp(lazy=true)"])
def test_changing_a_table_that_servers_hold_raises_an_error(strategy: str) -> None:
    with pytest.raises(UsageError, match="Servers hold the weights"):
        agents(2, clamp_table, strategy)


def draw_own_batches(agent: Agent, kind: str) -> None:
    net = nn.Linear(2, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
    if kind == "own":
        torch.manual_seed(torch.initial_seed() + agent.label)
    for number in range(41):
        step(net, optimizer, X[number % 30 :][:2] if kind == "fixed" else X[torch.randint(32, (2,))])


@pytest.mark.sampled(2)
@pytest.mark.parametrize(("kind", "words"), [("seeded", "have the same seed"), ("fixed", "are identical"), ("own", "")])
def test_agents_that_train_the_same_batches_are_warned(
    kind: str, words: str, capfd: pytest.CaptureFixture[str]
) -> None:
    agents(2, draw_own_batches, kind)
    said = capfd.readouterr().err
    assert words in said and said.count("seed + agent.label") == bool(words)


def keep_moving_average(agent: Agent, place: str, epochs: int) -> list[float]:
    """Return this agent's own average, which it has just before a checkpoint or just after resuming."""
    torch.manual_seed(0)
    net = nn.Linear(1, 1, bias=False)
    average, optimizer = copy.deepcopy(net).requires_grad_(False), torch.optim.SGD(net.parameters(), lr=0.1)
    agent.prepare(net, average, optimizer, strategy="diloco(3)")
    loader = agent.shard(torch.randn(24, 1), 2)
    agent.checkpoint(place, every=1e9)
    for x in loader if epochs else ():
        net(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        average.weight.lerp_(net.weight.detach(), 0.1)
        if agent.steps == 2:
            break
    return average.weight.flatten().tolist()


def test_each_agent_resumes_with_its_own_moving_average(tmp_path: Any) -> None:
    saved = agents(2, keep_moving_average, str(tmp_path), 1)
    assert saved[0] != saved[1] and agents(2, keep_moving_average, str(tmp_path), 0) == saved


def average_a_frameworks_copy(agent: Agent, updates: list[int]) -> list[float]:
    net = nn.Linear(1, 1, bias=False)
    agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    average = torch.optim.swa_utils.AveragedModel(net)
    agent.loop.set_followers([average])
    average.module.weight.data.fill_(agent.rank)
    average.n_averaged.fill_(updates[agent.rank])
    agent.synchronize()
    return [average.module.weight.item(), int(average.n_averaged)]


def test_an_average_that_has_missed_updates_is_replaced_by_that_of_the_others() -> None:
    assert agents(3, average_a_frameworks_copy, [0, 7, 7]) == [[1.5, 7]] * 3


class MovingAverage:
    """Like that of ``torch_ema``: no module, and with a backup of the weights if the script has asked for one."""

    def __init__(self, net: nn.Module) -> None:
        self.backup, self.shadow = None, [p.detach().clone() for p in net.parameters()]

    def state_dict(self) -> dict[str, Any]:
        return copy.deepcopy(vars(self))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        vars(self).update(copy.deepcopy(state))


def follow_with_an_object(agent: Agent, place: str, stop: int = 0) -> Any:
    torch.manual_seed(0)
    net = nn.Linear(2, 1)
    optimizer, average = torch.optim.SGD(net.parameters(), lr=0.1), MovingAverage(net)
    agent.prepare(net, optimizer, average, strategy="local_sgd(4)")
    loader = agent.shard(X, 2)
    agent.checkpoint(place)
    for x in loader:
        step(net, optimizer, x)
        for shadow, p in zip(average.shadow, net.parameters(), strict=True):
            shadow.lerp_(p.detach(), 0.5)
        if agent.steps == stop:
            return None
        if agent.steps == 8 and agent.rank == 0:
            average.backup = copy.deepcopy(average.shadow)
    average.backup = None  # the last exchange must tolerate rank 0's backup, but a checkpoint refuses it
    return [x.tolist() for x in average.shadow]


@pytest.mark.proof
def test_a_moving_average_that_is_no_module_ends_equal_and_resumes_exactly(tmp_path: Path) -> None:
    first, second = agents(2, follow_with_an_object, str(tmp_path / "whole"))
    agents(2, follow_with_an_object, str(tmp_path / "resumed"), 4)
    assert agents(2, follow_with_an_object, str(tmp_path / "resumed")) == [first, second] == [first, first]
