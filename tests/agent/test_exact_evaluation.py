"""An evaluation that agents divide gives the metrics and the ordered predictions of one process."""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from pytest import approx
from support.processes import agents
from torch import nn
from torch.utils.data import DataLoader

from stretto.agent.agent import Agent
from stretto.data import describe_loader
from stretto.data.evaluation import count_evaluation_batches, evaluation_batches
from stretto.errors import Disagreement, UsageError


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_the_parts_are_in_order_and_have_equally_many_batches_if_that_is_possible(size: int) -> None:
    for samples in range(1, 23):
        for batch_size in 1, 2, 3, 8:
            options = describe_loader(torch.arange(samples), batch_size)
            parts = [list(evaluation_batches(options, 1, rank, size)) for rank in range(size)]
            batches = [batch for part in parts for _, batch in part]
            assert torch.cat(batches).tolist() == list(range(samples))
            assert all(0 < len(batch) <= batch_size for batch in batches)
            assert [count_evaluation_batches(options, 1, rank, size) for rank in range(size)] == [*map(len, parts)]
            steps, common = max(map(len, parts)), min(map(len, parts))
            assert common == steps or samples < steps * size
            assert all(found.is_extra == (step >= common) for part in parts for step, (found, _) in enumerate(part))


def test_an_evaluation_shuffles_only_if_the_script_asks_for_it() -> None:
    for options in (
        describe_loader(torch.arange(20), 20, shuffle=True),
        describe_loader(DataLoader(range(20), 20, True)),
    ):
        ((_, batch),) = evaluation_batches(options, 1, 0, 1)
        assert batch.tolist() != sorted(batch.tolist()) == list(range(20))


def combine(agent: Agent) -> Any:
    rank = agent.rank
    own = {"counts": torch.tensor([2**60 + rank, 1]), "number": rank + 1, f"only {rank}": 0.5}
    total = agent.sum(own)
    means = agent.mean({"x": torch.full((2,), float(rank)), "pair": (rank, 2.0), str(rank): 1}, weight=1 + 2 * rank)
    agent.barrier()
    refused = []
    for call in lambda: agent.sum(torch.ones(rank + 1)), lambda: agent.sum("x"), lambda: agent.mean(1.0, weight=-1):
        with pytest.raises(UsageError) as error:
            call()
        refused.append(str(error.value))
    return [
        total | {"counts": total["counts"].tolist()},
        means | {"x": means["x"].tolist()},
        agent.mean(torch.tensor([float(rank)])),
        agent.mean(3.0 if rank else math.nan, weight=rank),
        math.isnan(agent.mean(1.0, weight=0)),
        refused,
    ]


@pytest.mark.network
def test_sums_and_means_take_numbers_tensors_and_dicts() -> None:
    first, second = agents(2, combine)
    assert first == second
    total, means, number, without_empty, is_nan, refused = first
    assert total == {"counts": [2**61 + 1, 2], "number": 3, "only 0": 0.5, "only 1": 0.5}
    assert (means, number, without_empty, is_nan) == (
        {"x": [0.75, 0.75], "pair": [0.75, 2.0], "0": 1, "1": 1},
        0.5,
        3.0,
        True,
    )
    assert all(words in text for words, text in zip(("shapes", "not a str", "negative"), refused, strict=True))


def train_and_evaluate(agent: Agent, folder: str, epochs: int) -> list[Any]:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    loader, found = agent.shard(torch.ones(4, 1), 2), []
    agent.checkpoint(folder)
    for _ in range(epochs):
        for x in loader:
            net(x).sum().backward()
            optimizer.step()
        found.append([agent.sum({"bias": net.bias.detach()})["bias"].item(), agent.mean(net.bias.item(), weight=2)])
    return found


def test_a_resumed_script_gets_the_sums_and_means_of_that_time(tmp_path: Path) -> None:
    runs = []
    for epochs in 3, 4:
        with Agent() as agent:
            runs.append(train_and_evaluate(agent, str(tmp_path), epochs))
    assert runs[1][:3] == runs[0] and runs[0][0] != runs[0][1]


def use_one_sample(agent: Agent) -> Any:
    net = nn.Linear(1, 1, bias=False)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=1.0))
    loader, before = agent.shard(torch.ones(1, 1), 4), net.weight.item()
    for x in loader:
        net(x).mean().backward()
        optimizer.step()
    with torch.no_grad():
        return before - net.weight.item(), agent.gather([x.tolist() for x in loader])


@pytest.mark.network
def test_there_may_be_fewer_samples_than_agents() -> None:
    assert agents(2, use_one_sample) == [[approx(1.0), [[[[1.0]]], []]]] * 2


def add_up_without_gradients(agent: Agent) -> list[float]:
    """Three batches take two steps, in one of which an agent repeats the batch of the other."""
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    loader, totals = agent.shard(torch.ones(6, 1), 2, drop_last=True), [0.0, 0.0]
    with torch.no_grad():
        list(agent.shard(torch.ones(2), 1))  # (an evaluation before the first step)
    for x in loader:
        with torch.no_grad():
            totals[0] += agent.sum(x.sum()).item()
            net.eval()
            totals[1] += agent.sum(1)
            net.train()
        net(x).mean().backward()
        optimizer.step()
    return totals


@pytest.mark.network
def test_a_sum_without_gradients_leaves_out_a_repeated_batch_unless_the_model_evaluates() -> None:
    assert agents(2, add_up_without_gradients) == [[6.0, 4.0]] * 2


def divide_by_length(agent: Agent) -> Any:
    inside, before, after, even = (agent.shard(torch.ones(samples), 1) for samples in (3, 5, 7, 4))
    lengths = [len(before), len(even)]
    with torch.no_grad():
        totals = [sum(map(float, loader)) for loader in (inside, before, after, even)]
        mean = totals[0] / len(inside)
    return agent.mean(mean), [*lengths, len(after), len(after)]


@pytest.mark.network
def test_the_length_is_that_of_the_evaluation_or_gets_a_warning(capfd: pytest.CaptureFixture[str]) -> None:
    assert agents(2, divide_by_length) == [[1.0, [3, 2, 4, 4]]] * 2
    assert re.findall(r"len\(loader\) is (\d).*only (\d)", capfd.readouterr().err) == [("3", "2"), ("4", "3")]


def gather_each_batch(agent: Agent) -> None:
    with torch.no_grad():
        for x in agent.shard(torch.arange(3), 1):
            agent.gather(x)
    agent.gather(None)


@pytest.mark.network
def test_a_call_for_a_batch_that_others_lack_names_the_data(capfd: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(Disagreement, match="cannot be divided into equally many batches"):
        agents(2, gather_each_batch)
    assert capfd.readouterr().err.count("not in the order of the dataset") == 1


def evaluate_with_gradients_enabled(agent: Agent) -> None:
    net = agent.prepare(nn.Linear(1, 1))
    for _ in range(2):
        agent.gather([net(x).tolist() for x in agent.shard(torch.ones(8, 1), 2)])


@pytest.mark.network
def test_an_evaluation_outside_no_grad_gets_a_warning(capfd: pytest.CaptureFixture[str]) -> None:
    agents(2, evaluate_with_gradients_enabled)
    assert capfd.readouterr().err.count("put the whole loop under torch.no_grad()") == 1


def compute_metrics(agent: Agent) -> Any:
    from torchmetrics import MetricCollection, SumMetric
    from torchmetrics.classification import BinaryAccuracy, BinaryAUROC
    from torchmetrics.retrieval import RetrievalMAP  # (its lists differ in length)

    scores, labels, queries = torch.rand(7), torch.tensor([0, 1, 1, 0, 1, 0, 1]), torch.arange(7) % 2
    metrics, retrieval = MetricCollection([BinaryAccuracy(), BinaryAUROC()]), RetrievalMAP()
    count, own_count = SumMetric(), SumMetric(sync_on_compute=False)
    with torch.no_grad():
        for score, label, query in agent.shard((scores, labels, queries), 1):
            metrics(score, label)
            retrieval.update(score, label, query)
            count.update(1)
            own_count.update(1)
    found = [*metrics.compute().values(), retrieval.compute(), count.compute()]
    if agent.rank == 0:
        count.update(0)
        with agent.local():
            assert count.compute() == own_count.compute() == -(-7 // agent.size)
    agent.barrier()
    return [float(x) for x in found]


@pytest.mark.network
def test_torchmetrics_combine_all_agents() -> None:
    pytest.importorskip("torchmetrics")
    (alone,) = agents(1, compute_metrics)
    assert agents(3, compute_metrics) == [approx(alone)] * 3
