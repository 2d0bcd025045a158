"""Simulated clients learn what one process would, and strategies do what their papers say."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from stretto.errors import Diverged, UsageError
from stretto.federated import Client, Round, Scaffold, Simulation, Spread, simulate, splits
from stretto.federated.updates import Update
from stretto.workloads import digits

STRATEGIES = ("fedavg", "fedavgm", "fedprox", "fedadam", "fedyogi", "fedadagrad", "scaffold", "fednova", "fedbuff")


def model() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def script(
    parts: list[Tensor], lr: float = 0.1, batch_size: int = 16, act: Callable[[int, Tensor], Tensor] = lambda n, y: y
) -> Callable[[Client, int], None]:
    """Return the script of a client. ``act`` changes the labels of a client that lies."""
    x, y = digits.load().train

    def train(client: Client, number: int) -> None:
        net = model()
        optimizer = torch.optim.SGD(net.parameters(), lr)
        client.prepare(net, optimizer)
        own = parts[number]
        for inputs, labels in client.local((x[own], act(number, y[own])), batch_size):
            F.cross_entropy(net(inputs), labels).backward()
            optimizer.step()
            optimizer.zero_grad()

    return train


def test_accuracy(weights: dict[str, Tensor]) -> dict[str, float]:
    net = model()
    net.load_state_dict(weights)
    x, y = digits.load().test
    with torch.no_grad():
        return {"accuracy": (net(x).argmax(1) == y).float().mean().item()}


test_accuracy.__test__ = False  # type: ignore[attr-defined]


def test_one_step_of_all_clients_is_a_step_of_one_process_on_all_data() -> None:
    x, y = digits.load().train
    parts = splits.by_quantity(len(y), 5, alpha=0.5)
    result = simulate(script(parts, batch_size=len(y)), 5, "fedavg(5)", rounds=3, processes=1)
    torch.manual_seed(0)
    net = model()
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    for _ in range(3):
        optimizer.zero_grad()
        F.cross_entropy(net(x), y).backward()
        optimizer.step()
    assert all(torch.allclose(value, result.weights[name], atol=1e-6) for name, value in net.state_dict().items())


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_every_strategy_learns_from_uneven_data(strategy: str) -> None:
    parts = splits.dirichlet(digits.load().train[1], 10, 0.5)
    train = script(parts, lr=0.2, batch_size=32)
    result = simulate(train, 10, f"{strategy}(5, epochs=2)", rounds=10, processes=1, test=test_accuracy)
    assert max(r.test["accuracy"] for r in result.history) > 0.75


@pytest.mark.slow
def test_the_result_does_not_depend_on_the_number_of_processes() -> None:
    def mislabel(number: int, y: Tensor) -> Tensor:
        return (y + random.randrange(2) + int(np.random.randint(2))) % 10

    parts = splits.dirichlet(digits.load().train[1], 12)
    results = [
        simulate(script(parts, act=mislabel), 12, "fedavg(6, codec=feedback(topk(0.2)))", rounds=3, processes=count)
        for count in (1, 3)
    ]
    assert all(torch.equal(x, results[1].weights[name]) for name, x in results[0].weights.items())


@pytest.mark.slow
def test_scaffold_finds_the_optimum_of_all_samples_together() -> None:
    """Client 1 has three times the samples of client 0, another optimum, and a steeper loss."""
    weights, optima, curvatures = (1, 3), (0.0, 1.0), (1.0, 2.0)

    def train(client: Client, number: int) -> None:
        net = nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        client.prepare(net, optimizer)
        for _ in client.local(torch.zeros(5), 1, weight=weights[number]):
            optimizer.zero_grad()
            (curvatures[number] * (net.weight - optima[number]).square().sum() / 2).backward()
            optimizer.step()

    found = simulate(train, 2, "scaffold(2)", rounds=60, processes=1).weights["weight"].item()
    assert found == pytest.approx(3 * 2 / (1 + 3 * 2), abs=1e-3)


def test_the_control_of_scaffold_is_the_mean_of_all_clients_also_when_some_come_later() -> None:
    strategy, state = Scaffold(2), dict[str, Any]()
    strategy.task_correction(state, 1)
    for population, corrections in ((2, (1.0, 3.0)), (4, (5.0, 7.0))):
        updates = [
            Update(round=1, change=torch.zeros(1), samples=10, correction=torch.tensor([value]))
            for value in corrections
        ]
        strategy.apply(torch.zeros(1), updates, state, parameters=1, population=population)
    assert strategy.task_correction(state, 1).tolist() == [4]
    for option in ({"noise": "gaussian"}, {"aggregation": "median"}):
        with pytest.raises(UsageError, match="do not cover"):
            Scaffold(3, **option)


@pytest.mark.parametrize("codec", ["identity", "feedback(int8)"])
def test_a_client_whose_loss_diverges_is_left_out(codec: str) -> None:
    def train(client: Client, number: int, bad: int = 1) -> None:
        net = nn.Linear(1, 1, bias=False)
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        client.prepare(net, optimizer)
        for _ in client.local(torch.zeros(1)):
            (net.weight.sum() * (math.nan if number < bad else 1)).backward()
            optimizer.step()

    history = simulate(train, 3, f"fedavg(3, codec={codec})", rounds=2, processes=1).history
    assert [(r.clients, r.refused) for r in history] == [(2, 1), (2, 1)]
    with pytest.raises(Diverged, match="NaN or infinity"):
        simulate(partial(train, bad=3), 3, "fedavg(3)", rounds=2, processes=1)


def test_a_picture_shows_each_result_over_the_rounds(tmp_path: Path) -> None:
    history = [Round(number=i, test={"accuracy": i / 4}, metrics={"loss": Spread(1 / i, 2 / i, 0)}) for i in (1, 2, 3)]
    Simulation(history, {}).save_picture(tmp_path / "rounds.svg")
    drawn = ElementTree.parse(tmp_path / "rounds.svg")
    texts = {element.text for element in drawn.iterfind(".//{*}text")}
    assert {"accuracy", "loss of the clients", "0.3", "0.7", "2"} <= texts
    assert len(list(drawn.iterfind(".//{*}polyline"))) == 3
    with pytest.raises(UsageError, match="no results to draw"):
        Simulation([Round(number=1)], {}).save_picture(tmp_path / "empty.svg")


def test_a_simulated_secure_sum_is_the_mean() -> None:
    parts = splits.by_quantity(100, 4)
    weights = [
        simulate(script(parts), 4, f"fedavg(4{x})", rounds=1, processes=1).weights for x in ("", ", secure=true")
    ]
    assert torch.equal(weights[0]["3.bias"], weights[1]["3.bias"])


@pytest.mark.proof
@pytest.mark.slow
def test_lying_clients_spoil_the_mean_but_not_the_median() -> None:
    """A fifth of the clients trains on wrong labels, and with a higher rate."""
    parts = splits.dirichlet(digits.load().train[1], 10, 100.0)

    def accuracy(aggregation: str) -> float:
        honest, lying = script(parts, 0.2, 32), script(parts, 3.0, 32, lambda number, y: (y + 1) % 10)

        def train(client: Client, number: int) -> None:
            (lying if number < 2 else honest)(client, number)

        strategy = f"fedavg(10, aggregation={aggregation})"
        return simulate(train, 10, strategy, rounds=10, processes=1, test=test_accuracy).history[-1].test["accuracy"]

    assert accuracy("mean") < 0.5
    assert min(accuracy(name) for name in ("median", "krum(2, keep=4)")) > 0.7


@pytest.mark.slow
def test_own_layers_stay_with_their_clients() -> None:
    """Each client has its own permutation of labels, which only its own last layer can learn."""
    y = digits.load().train[1]
    parts = splits.dirichlet(y, 4, 100.0)
    seen: dict[int, float] = {}

    def train(client: Client, number: int) -> None:
        net = model()
        optimizer = torch.optim.SGD(net.parameters(), 0.1)
        client.prepare(net, optimizer)
        inputs, labels = digits.load().train[0][parts[number]], (y[parts[number]] + number) % 10

        def evaluate() -> dict[str, float]:
            seen[number] = (net(inputs).argmax(1) == labels).float().mean().item()
            return {"accuracy": seen[number]}

        for batch, target in client.local((inputs, labels), 16, evaluate=evaluate):
            F.cross_entropy(net(batch), target).backward()
            optimizer.step()
            optimizer.zero_grad()

    result = simulate(train, 4, "fedavg(4, epochs=2, local='3.*')", rounds=10, processes=1)
    assert min(seen.values()) > 0.8 and set(result.weights) == {"1.weight", "1.bias"}
    assert result.history[-1].metrics["accuracy"].worst_tenth == pytest.approx(min(seen.values()))


def test_an_error_in_a_client_names_it() -> None:
    parts = splits.by_quantity(100, 4)
    with pytest.raises(UsageError, match="there are 4"):
        simulate(script(parts), 4, "fedavg(5)")
    parts[2] = parts[2][:0]
    with pytest.raises(UsageError, match="no samples: its dataset is empty"):
        simulate(script(parts), 4, "fedavg(4)", processes=1)


@pytest.mark.parametrize(
    "parts",
    [
        splits.dirichlet([i % 7 for i in range(500)], 20, 0.1, min_samples=3),
        splits.by_class([i % 7 for i in range(500)], 20, 2),
        splits.by_quantity(500, 20, 0.2),
        splits.by_owner([f"owner {i % 20}" for i in range(500)]),
    ],
)
def test_each_sample_has_one_owner(parts: list[Tensor]) -> None:
    assert len(parts) == 20 and min(map(len, parts)) >= 1
    assert torch.cat(parts).sort().values.tolist() == list(range(500))
