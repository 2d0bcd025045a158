"""A script may draw batches from several loaders for one step, as in semi-supervised training."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from pytest import approx
from support.processes import agents
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = pytest.mark.network

STEPS, BATCH, EPOCHS = 5, 8, 2


def train(agent: Agent, strategy: str, bad: bool) -> dict[str, Any]:
    """Train with labelled and fewer unlabelled data, which begin again at their end.

    With ``bad`` the agent that gets one certain sample skips its batch.
    """
    torch.manual_seed(1)
    x, y, unlabelled = (torch.randn(n * BATCH, width) for n, width in ((STEPS, 6), (STEPS, 1), (STEPS - 2, 6)))
    if bad:
        x[3] = torch.nan
    net = nn.Sequential(nn.Linear(6, 4), nn.Tanh(), nn.Linear(4, 1))
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    loaders = [agent.shard(data, BATCH // agent.size) for data in ((x, y), unlabelled)]
    others = itertools.chain.from_iterable(itertools.repeat(loaders[1]))
    for _ in range(EPOCHS):
        for a, b in loaders[0]:
            u = next(others)
            loss = functional.mse_loss(net(a), b) + consistency(net, u)
            if loss.isfinite():
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
    return {
        "weights": torch.cat([p.detach().flatten() for p in net.parameters()]).tolist(),
        "steps": agent.steps,
        "proofs": [loader.proof() for loader in loaders],
    }


def consistency(net: nn.Module, u: Tensor) -> Tensor:
    return functional.mse_loss(net(u + 0.1), net(u).detach())


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(1)"])
def test_batches_of_two_loaders_are_trained_in_one_step(strategy: str) -> None:
    (alone,) = agents(1, train, strategy, False)
    lives = agents(2, train, strategy, False)
    assert lives[0] == lives[1]
    assert lives[0]["weights"] == approx(alone["weights"], abs=1e-6)
    assert [life["steps"] for life in (alone, *lives)] == [STEPS * EPOCHS] * 3
    assert not any("left out" in proof for life in (alone, *lives) for proof in life["proofs"])


def test_an_agent_that_skips_such_a_step_stays_equal() -> None:
    lives = agents(2, train, "allreduce", True)
    assert lives[0] == lives[1]
    assert f"{EPOCHS * BATCH // 2} of these were left out" in lives[0]["proofs"][0]
    assert "handed out exactly once" in lives[0]["proofs"][1]


def count_samples(agent: Agent, strategy: str, sizes: list[int], drop_last: bool, weighted: bool) -> Any:
    """Each sample has a weight of its own. Return how far these are from those of one process, and the proofs."""
    net = nn.ParameterList([torch.zeros(size) for size in sizes])
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=1.0), strategy=strategy)
    loaders, seen = [agent.shard(torch.arange(size), 4, drop_last=drop_last) for size in sizes], []
    for batches in zip(*loaders, strict=True):
        optimizer.zero_grad()
        factors = [loader.loss_weight if weighted else 1.0 for loader in loaders]
        sum(-p[rows].mean() * factor for p, rows, factor in zip(net, batches, factors, strict=True)).backward()
        optimizer.step()
        seen.append(batches)
    agent.synchronize()
    expected = [torch.zeros(size) for size in sizes]
    for step in zip(*agent.gather(seen), strict=True):
        for x, parts in zip(expected, zip(*step, strict=True), strict=True):
            rows = torch.cat(parts).unique()
            x[rows] += 1 / len(rows)
    return [(p - x).abs().max().item() < 1e-6 for p, x in zip(net, expected, strict=True)], [x.proof() for x in loaders]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(1)"])
@pytest.mark.parametrize(
    ("sizes", "drop_last", "weighted", "is_exact"),
    [
        ([24, 20], True, False, True),
        ([20, 24], True, False, True),
        ([22, 19], False, True, True),
        ([22, 19], False, False, False),
    ],
)
def test_samples_of_several_loaders_count_equally_or_the_proof_says_that_they_do_not(
    strategy: str, sizes: list[int], drop_last: bool, weighted: bool, is_exact: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    first, second = agents(2, count_samples, strategy, sizes, drop_last, weighted)
    assert first == second
    assert first[0] == ["each exactly once" in proof for proof in first[1]] == [True, is_exact]
    assert capfd.readouterr().err.count("loader.loss_weight") == (not is_exact)


def repeat(loader):
    while True:
        yield from loader


def repeat_the_shorter_loader(agent: Agent, how: str) -> None:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
    short, long = (agent.shard(torch.ones(size, 1), 2) for size in (8, 24))
    again = {"cycle": itertools.cycle, "generator": repeat, "once": iter}[how]
    for pair in (lambda: (again(short), long), lambda: (long, again(short)), lambda: (long,)):
        for batches in zip(*pair(), strict=False):
            optimizer.zero_grad()
            net(torch.cat(batches)).mean().backward()
            optimizer.step()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["cycle", "generator", "once"])
def test_batches_that_the_script_replays_itself_get_a_warning(how: str, capfd: pytest.CaptureFixture[str]) -> None:
    agents(2, repeat_the_shorter_loader, how)
    assert capfd.readouterr().err.count("loader 1 has ended") == (how == "cycle")


def count_while_accumulating(agent: Agent) -> int:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
    batches, counted = iter(agent.shard(torch.ones(3, 1), 1)), 0
    with agent.accumulate():
        net(next(batches)).sum().backward()
    counted += bool(agent.weight)
    net(next(batches)).sum().backward()
    counted += bool(agent.weight)
    optimizer.step()
    return counted


def test_a_repeated_sample_has_no_weight_also_after_accumulated_gradients() -> None:
    assert sum(agents(2, count_while_accumulating)) == 3


def test_parameter_servers_take_one_loader_at_a_time() -> None:
    with pytest.raises(UsageError, match=r"one agent\.shard\(\) at a time"):
        agents(2, train, "bsp", False)


def train_pairs(agent: Agent, folder: str, ends: int) -> list[Any]:
    """Return the samples of each step until the step ``ends``, and then what the agent ends with."""
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
    samples = torch.arange(48.0)[:, None]
    loaders = [agent.shard(part, 8 // agent.size) for part in samples.split(24)]
    agent.checkpoint(folder, every=0.0)
    found: list[Any] = []
    for _ in range(3):
        for a, b in zip(*loaders, strict=True):
            optimizer.zero_grad()
            net(torch.cat([a, b])).square().mean().backward()
            optimizer.step()
            found.append([sorted(x.flatten().tolist()) for x in (a, b)])
            if agent.steps == ends:
                return found
    return [*found, agent.digest(), *(loader.proof() for loader in loaders)]


@pytest.mark.parametrize("ends", [1, 3])
def test_a_resumed_run_continues_with_the_same_pairs_of_batches(ends: int, tmp_path: Path) -> None:
    runs = []
    for folder, last in (("whole", 0), ("cut", ends), ("cut", 0)):
        torch.manual_seed(0)
        with Agent() as agent:
            runs.append(train_pairs(agent, str(tmp_path / folder), last))
    whole, first, rest = runs
    assert first + rest == whole


def train_after_a_look(agent: Agent, strategy: str, looking: list[int]) -> Any:
    torch.manual_seed(0)
    net = nn.Linear(4, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    labelled, unlabelled = agent.shard(torch.randn(13, 4), 3), agent.shard(torch.randn(45, 4), 5)
    if agent.rank in looking:
        next(iter(labelled))
    others = itertools.chain.from_iterable(itertools.repeat(labelled))
    for u in unlabelled:
        x = next(others)
        (labelled.loss_weight * net(x).square().mean() + net(u).square().mean()).backward()
        optimizer.step()
        optimizer.zero_grad()
    return agent.digest(), agent.steps, unlabelled.proof()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
def test_a_look_at_the_second_loader_changes_nothing(strategy: str) -> None:
    plain, *others = (agents(2, train_after_a_look, strategy, looking) for looking in ([], [0], [0, 1]))
    assert others == [plain, plain]


def train_and_look(agent: Agent, strategy: str, when: str, which: int, looking: list[int]) -> Any:
    torch.manual_seed(0)
    # (As with a DataLoader, a loader that is not in use changes the random numbers when it begins.)
    net = nn.Sequential(nn.Dropout() if which < 2 else nn.Identity(), nn.Linear(4, 1))
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    first, second, _ = loaders = [agent.shard(torch.randn(size, 4), 4) for size in (22, 19, 9)]

    def look(now):
        if now == when and agent.rank in looking:
            next(iter(loaders[which]))

    for _ in range(2):
        for x, u in zip(first, second, strict=True):
            look("before backward")
            (net(x).square().mean() + second.loss_weight * net(u).square().mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            look("after a step")
        look("after an epoch")
    agent.synchronize()
    return agent.digest(), agent.steps, first.ledger.checksum


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(2)"])
@pytest.mark.parametrize("which", [0, 1, 2])
@pytest.mark.parametrize("when", ["before backward", "after a step", "after an epoch"])
def test_a_look_during_the_training_changes_nothing(strategy: str, when: str, which: int) -> None:
    plain, *others = (agents(2, train_and_look, strategy, when, which, looking) for looking in ([], [0], [0, 1]))
    assert others == [plain, plain]


def count_in_phases(agent: Agent, strategy: str, phases: list[list[int]]) -> Any:
    """Each phase trains the loaders with these indices together. Return the error of each weight, and the steps."""
    sizes = (22, 19)
    net = nn.ParameterList([torch.zeros(size) for size in sizes])
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=1.0), strategy=strategy)
    loaders, seen = [agent.shard(torch.arange(size), 4) for size in sizes], []
    for phase in phases:
        for batches in zip(*(loaders[i] for i in phase), strict=True):
            seen.append(dict(zip(phase, batches, strict=True)))
            optimizer.zero_grad()
            sum(-net[i][rows].mean() * loaders[i].loss_weight for i, rows in seen[-1].items()).backward()
            optimizer.step()
    agent.synchronize()
    expected = [torch.zeros(size) for size in sizes]
    for step in zip(*agent.gather(seen), strict=True):
        for i in step[0]:
            rows = torch.cat([part[i] for part in step])
            expected[i][rows] += 1 / len(rows)
    return (torch.cat(list(net)) - torch.cat(expected)).abs().max().item(), agent.steps


@pytest.mark.sampled(2)
@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(1)"])
@pytest.mark.parametrize("phases", [[[1], [0, 1]], [[0], [1], [0], [0, 1]], [[0, 1], [1], [1, 0], [0, 1], [0]]])
def test_loaders_can_be_trained_alone_in_some_epochs_and_together_in_others(strategy, phases, capfd) -> None:
    assert agents(2, count_in_phases, strategy, phases) == [[approx(0, abs=1e-6), 3 * len(phases)]] * 2
    assert "loader" not in capfd.readouterr().err


def test_a_look_gets_the_collate_function_of_its_own_loader() -> None:
    with Agent() as agent:
        data = [*range(8)]
        trained, shown = agent.shard(data, 2, collate_fn=tuple), agent.shard(data, 2, collate_fn=set)
        for batch in trained:
            looked_at = next(iter(shown))
            assert (type(batch), type(looked_at)) == (tuple, set)


def test_looks_that_are_trained_count_although_the_script_keeps_an_old_iterator() -> None:
    with Agent() as agent:
        net = nn.Linear(1, 1)
        net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.01))
        loader = agent.shard(torch.ones(8, 1), 2)
        next(kept := iter(loader))
        for _ in range(10):
            net(next(iter(loader))).sum().backward()
            optimizer.step()
        assert loader.batches_drawn >= 8
        kept.close()
