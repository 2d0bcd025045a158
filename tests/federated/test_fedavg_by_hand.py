"""Ordinary training scripts give the same weights as FedAvg written out by hand, or the user hears why not."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.federated import Client
from stretto.federated.client_processes import TurnChannel
from stretto.federated.hints import warn_once
from stretto.federated.rounds import Federation
from stretto.federated.updates import Task, Update

ROUNDS, SAMPLES, BATCH = 3, 12, 2
X = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(1))
Y = X.sum(1, keepdim=True).sin()


class Alone(TurnChannel):
    """A federation of one client: its update is the mean."""

    def __init__(self, strategy: str = "fedavg(1)", rounds: int = ROUNDS) -> None:
        super().__init__(parse(strategy, "federated"))
        self.rounds, self.weights = rounds, torch.empty(0)

    def register(self, layout: Any, read_weights: Callable[[], Tensor], state: Any) -> Any:
        self.layout, self.weights = layout, read_weights()
        return None

    def next_task(self) -> Task | None:
        self.rounds -= 1
        return Task(round=1, weights=self.weights) if self.rounds >= 0 else None

    def submit(self, update: Update, state: Any) -> str:
        self.weights = self.weights + update.change
        return ""


class Standardized(nn.Module):
    """Assigns its buffer anew in each step, as many modules do."""

    mean: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(4))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean = 0.9 * self.mean + 0.1 * x.mean(0)
        return x - self.mean


class Answering(nn.Module):
    """Takes a dict and returns a loss, as models of Hugging Face do."""

    def __init__(self) -> None:
        super().__init__()
        self.backbone = nn.Sequential(Standardized(), nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Tanh())
        self.head = nn.Linear(4, 1)
        self.backbone[1].requires_grad_(False)

    def forward(self, inputs: Tensor, labels: Tensor) -> SimpleNamespace:
        return SimpleNamespace(loss=F.mse_loss(self.head(self.backbone(inputs)), labels))


Step = Callable[[Answering, torch.optim.Optimizer, dict[str, Tensor], Any], None]


def plain(model: Answering, optimizer: torch.optim.Optimizer, batch: dict[str, Tensor], client: Any) -> None:
    model(**batch).loss.backward()
    optimizer.step()
    optimizer.zero_grad()


def accumulating(model: Answering, optimizer: torch.optim.Optimizer, batch: dict[str, Tensor], client: Any) -> None:
    (model(**batch).loss / 4).backward()
    if client.batch % 4 == 0 or client.batch == client.num_batches:
        optimizer.step()
        optimizer.zero_grad()


def with_closure(model: Answering, optimizer: torch.optim.Optimizer, batch: dict[str, Tensor], client: Any) -> None:
    def closure() -> Tensor:
        optimizer.zero_grad()
        loss: Tensor = model(**batch).loss
        loss.backward()
        return loss

    optimizer.step(closure)  # type: ignore[arg-type]


def scaling() -> Step:
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)  # (the first steps overflow, and are skipped)

    def step(model: Answering, optimizer: torch.optim.Optimizer, batch: dict[str, Tensor], client: Any) -> None:
        scaler.scale(model(**batch).loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    return step


def adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam([p for p in model.parameters() if p.requires_grad], 0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_step", "make_optimizer"),
    [
        (lambda: plain, adam),
        (lambda: plain, lambda model: torch.optim.Adagrad(model.parameters(), 0.1, initial_accumulator_value=0.1)),
        (lambda: accumulating, adam),
        (lambda: with_closure, lambda model: torch.optim.LBFGS(model.head.parameters(), max_iter=3)),
        (scaling, lambda model: torch.optim.Adam(model.parameters(), 0.02, fused=True)),
    ],
    ids=["adam", "adagrad", "accumulation", "lbfgs", "scaler"],
)
def test_a_script_trains_as_in_a_loop_over_rounds(
    make_step: Callable[[], Step], make_optimizer: Callable[[nn.Module], torch.optim.Optimizer]
) -> None:
    torch.manual_seed(0)
    expected, step = Answering(), make_step()
    batches = [{"inputs": x, "labels": y} for x, y in zip(X.split(BATCH), Y.split(BATCH), strict=True)]
    for _ in range(ROUNDS):
        optimizer = make_optimizer(expected)
        for i, batch in enumerate(batches, 1):
            step(expected, optimizer, batch, SimpleNamespace(batch=i, num_batches=len(batches)))

    torch.manual_seed(0)
    model, step, channel = Answering(), make_step(), Alone()
    client, optimizer = Client("0", channel), make_optimizer(model)
    client.prepare(model, optimizer)
    loader = DataLoader([{"inputs": x, "labels": y} for x, y in zip(X, Y, strict=True)], BATCH)  # type: ignore[arg-type]
    for batch in client.local(loader):
        step(model, optimizer, batch, client)
    assert channel.layout is not None
    found = channel.layout.to_state_dict(channel.weights)
    assert set(found) == {name for name, x in expected.state_dict().items() if x.ndim and "backbone.1" not in name}
    assert all(torch.allclose(x, expected.state_dict()[name], atol=1e-5) for name, x in found.items())


@pytest.mark.parametrize("make_step", [lambda: plain, lambda: with_closure])
def test_fedprox_pulls_back_also_if_the_optimizer_computes_the_gradients(make_step: Callable[[], Step]) -> None:
    moved = []
    for strategy in ("fedavg(1)", "fedprox(1, mu=5)"):
        torch.manual_seed(0)
        model, channel = Answering(), Alone(strategy, rounds=1)
        client, optimizer = Client("0", channel), torch.optim.SGD(model.parameters(), 0.1)
        client.prepare(model, optimizer)
        before = model.head.weight.detach().clone()
        for x, y in client.local((X, Y), BATCH, shuffle=False):
            make_step()(model, optimizer, {"inputs": x, "labels": y}, client)
        moved.append((model.head.weight - before).norm().item())
    assert moved[1] < 0.7 * moved[0]


def test_scaffold_also_corrects_layers_that_a_client_does_not_use() -> None:
    """Client i uses only layer i, and nobody the last one. The paper's algorithm takes a gradient of 0."""
    lr, steps, strategy = 0.1, 3, parse("scaffold(2)", "federated")
    server, states = Federation(strategy, ROUNDS, min_available=2), {"0": None, "1": None}

    def train(name: str, task: Task | None) -> TurnChannel:
        channel = TurnChannel(strategy, task, states[name])
        client, model = Client(name, channel), nn.ParameterList([torch.zeros(1), torch.zeros(1), torch.ones(1)])
        groups = [{"params": [*model][:2]}, {"params": [model[2]], "weight_decay": 1.0}]
        _, optimizer = client.prepare(model, torch.optim.SGD(groups, lr))
        for x in client.local(torch.ones(steps, 1), 1) if task is not None else ():
            optimizer.zero_grad()
            (model[int(name)] * x - 1).square().sum().backward()
            optimizer.step()
        states[name] = channel.state
        return channel

    for name in states:
        found = train(name, None)
        assert found.layout is not None
        server.add(name, found.layout, 0.0, found.weights)
    weights, controls = torch.zeros(2), torch.zeros(2, 2)
    for _ in range(ROUNDS):
        for name, task in server.take_tasks():
            update = train(name, task).update
            assert update is not None
            server.receive(name, update, 1.0)
        control, own = controls.mean(0), weights.expand(2, 2)
        for _ in range(steps):
            own = own - lr * (2 * torch.eye(2) * (own - 1) + control - controls)
        controls = controls - control + (weights - own) / (steps * lr)
        weights = own.mean(0)
    assert server.weights.tolist() == pytest.approx([*weights.tolist(), 1.0], abs=1e-5)


def loop(model: nn.Module, prepared: list[Any], step: Callable[[Tensor, Tensor], None]) -> None:
    client = Client("0", Alone(rounds=1))
    client.prepare(model, *prepared)
    for x, y in client.local((X, Y), BATCH):
        step(x, y)


def test_scripts_that_lose_a_part_of_their_training_are_told(capsys: pytest.CaptureFixture[str]) -> None:
    warn_once.cache_clear()
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizers = [torch.optim.SGD(layer.parameters(), 0.1) for layer in model]

    def step(x: Tensor, y: Tensor, *, makes_steps: bool = True) -> None:
        F.mse_loss(model(x), y).backward()
        for optimizer in optimizers if makes_steps else ():
            optimizer.step()
            optimizer.zero_grad()

    loop(model, optimizers, step)
    assert not capsys.readouterr().err
    loop(model, optimizers[:1], step)
    assert "pass all optimizers to client.prepare()" in capsys.readouterr().err
    loop(model, optimizers, lambda x, y: step(x, y, makes_steps=False))
    assert "gradients of the last batches of a round are dropped" in capsys.readouterr().err


def test_layers_that_are_unfrozen_later_are_refused_since_nobody_else_gets_them() -> None:
    model = Answering()
    with pytest.raises(UsageError, match=r"backbone\.1\.weight.*freeze it after client\.prepare"):
        loop(model, [torch.optim.SGD(model.parameters(), 0.1)], lambda x, y: model.requires_grad_(True) and None)


@pytest.mark.parametrize("persistent", [True, False])
def test_clients_with_other_random_permutations_are_told(persistent: bool, capsys: pytest.CaptureFixture[str]) -> None:
    warn_once.cache_clear()
    layouts = []
    for seed in (0, 0, 1):
        model, channel = nn.Linear(4, 1), Alone()
        order = torch.randperm(9, generator=torch.Generator().manual_seed(seed))
        model.register_buffer("order", order, persistent=persistent)
        Client("0", channel).prepare(model, torch.optim.SGD(model.parameters(), 0.1))
        assert channel.layout is not None
        layouts.append(channel.layout)
    layouts[0].check_equal(layouts[1])
    assert not capsys.readouterr().err
    layouts[0].check_equal(layouts[2])
    assert "create them from the same seed" in capsys.readouterr().err


def test_a_dataset_without_a_length_needs_a_weight() -> None:
    class Stream(IterableDataset[Tensor]):
        def __iter__(self) -> Iterator[Tensor]:
            return iter(X)

    client, model = Client("0", Alone(rounds=1)), nn.Linear(4, 1)
    client.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    with pytest.raises(UsageError, match="pass weight="):
        client.local(Stream())
    assert [len(x) for x in client.local(Stream(), 8, weight=12)] == [8, 4] and client.num_batches is None
    with pytest.raises(UsageError, match="no samples"):
        client.local(DataLoader(TensorDataset(X[:0])))
