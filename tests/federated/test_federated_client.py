"""What a client does with the model, the optimizer and the data of an ordinary training loop."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import BatchSampler, DataLoader, SubsetRandomSampler, TensorDataset

from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.federated import Client, Scaffold
from stretto.federated.client_processes import TurnChannel
from stretto.federated.local_training import LocalTraining
from stretto.federated.updates import Task

X = torch.ones(8, 2)


class Channel(TurnChannel):
    """Gives a client tasks with the weights 0, and uses its updates or not."""

    def __init__(self, strategy: str = "fedavg", tasks: int = 1, refusal: str = "") -> None:
        super().__init__(parse(strategy, "federated"))
        self.tasks, self.refusal, self.has_left = tasks, refusal, False

    def next_task(self) -> Task | None:
        self.tasks -= 1
        correction = torch.zeros(2) if "scaffold" in str(self.strategy) else None
        return Task(round=1, weights=torch.zeros(2), correction=correction) if self.tasks >= 0 else None

    def submit(self, update: Any, state: Any) -> str:
        super().submit(update, state)
        return self.refusal

    def leave(self) -> None:
        self.has_left = True


def prepare(channel: Channel, lr: float = 0.1) -> tuple[Client, nn.Module, torch.optim.Optimizer]:
    client, model = Client("0", channel), nn.Linear(2, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    client.prepare(model, optimizer)
    return client, model, optimizer


def step(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor) -> None:
    optimizer.zero_grad()
    (model(x) - 1).square().mean().backward()
    optimizer.step()


def test_a_client_weighs_as_much_as_the_samples_that_its_loader_chooses() -> None:
    channel = Channel()
    client, model, optimizer = prepare(channel)
    for (x,) in client.local(DataLoader(TensorDataset(X), 2, sampler=SubsetRandomSampler([1, 4, 6]))):
        step(model, optimizer, x)
    assert channel.update is not None and channel.update.samples == 3
    with pytest.raises(UsageError, match="drop_last leaves no batch of this client's 8 samples"):
        client.local(DataLoader(TensorDataset(X), 9, drop_last=True))
    with pytest.raises(UsageError, match="weight=0"):
        client.local(X, weight=0)


class Pairs:
    def __iter__(self) -> Iterator[list[int]]:
        return iter([[0, 1], [2, 3]])


@pytest.mark.parametrize(
    ("options", "samples"),
    [
        ({"batch_sampler": Pairs()}, 4),
        ({"batch_sampler": [[0, 1], [2]]}, 3),
        ({"batch_size": None, "sampler": BatchSampler(range(7), 3, drop_last=False)}, 7),
        ({"batch_size": None}, 8),
    ],
)
def test_a_client_weighs_as_much_as_the_samples_in_its_batches(options: dict[str, Any], samples: int) -> None:
    channel = Channel()
    client, *_ = prepare(channel)
    assert sum(x.numel() // 2 for (x,) in client.local(DataLoader(TensorDataset(X), **options))) == samples
    assert channel.update is not None and channel.update.samples == samples


def test_a_sampler_that_counting_would_use_up_needs_a_weight() -> None:
    client, *_ = prepare(Channel())
    loader = DataLoader(TensorDataset(X), batch_sampler=iter(Pairs()))
    with pytest.raises(UsageError, match="pass weight="):
        client.local(loader)
    assert len(list(client.local(loader, weight=4))) == 2


@pytest.mark.slow
@pytest.mark.xdist_group("privacy")  # (for its import of opacus)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_model_optimizer_and_loader_of_opacus_train_under_the_plain_names() -> None:
    opacus = pytest.importorskip("opacus", reason="pip install opacus")
    channel, plain = Channel("fedprox", tasks=2), nn.Linear(2, 1, bias=False)
    model, optimizer, loader = opacus.PrivacyEngine().make_private(
        module=plain,
        optimizer=torch.optim.SGD(plain.parameters(), 0.1),
        data_loader=DataLoader(TensorDataset(X), 4),
        noise_multiplier=1.0,
        max_grad_norm=1.0,
    )
    client = Client("0", channel)
    client.prepare(model, optimizer)
    for (x,) in client.local(loader):
        model(x).sum().backward()
        optimizer.step()  # (the last step of a round is not followed by zero_grad(), which Opacus insists on)
        if client.batch < client.num_batches:
            optimizer.zero_grad()
    assert list(channel.layout.places()) == ["weight"]
    assert (channel.update.samples, channel.update.steps) == (8, 2) and channel.update.change.all()


def test_gradients_of_the_last_round_do_not_act_in_the_next() -> None:
    """A script that makes a step for every third batch has a gradient left after the four of a round."""
    client, model, optimizer = prepare(Channel(tasks=2))
    fresh = []
    for i, x in enumerate(client.local(X, 2)):
        fresh += [model.weight.grad is None] if i in (0, 4) else []
        (model(x) - 1).square().mean().backward()
        if i % 4 == 2:
            optimizer.step()
            optimizer.zero_grad()
    assert fresh == [True, True]


def test_an_update_that_is_not_used_leaves_no_trace_in_the_strategy() -> None:
    for refusal, remembers in (("", True), ("too late", False)):
        channel = Channel("scaffold", refusal=refusal)
        client, model, optimizer = prepare(channel)
        for x in client.local(X):
            step(model, optimizer, x)
        assert bool(channel.state["strategy"]) == remembers


def test_what_a_strategy_remembers_ends_with_the_run_of_the_server() -> None:
    model = nn.Linear(2, 1, bias=False)
    training = LocalTraining(model, [torch.optim.SGD(model.parameters(), 0.1)], Scaffold())
    training.load_state({"own": {}, "strategy": {"control": torch.ones(2)}, "training": "first"})
    for run, remembers in (("first", True), ("second", False)):
        training.begin(Task(round=1, weights=torch.zeros(2), correction=torch.zeros(2), training=run))
        assert bool(training.state()["strategy"]) == remembers


def test_an_evaluation_leaves_frozen_layers_in_their_mode() -> None:
    model = nn.Sequential(nn.Linear(2, 1, bias=False), nn.Dropout())
    client = Client("0", Channel())
    client.prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    model[1].eval()
    modes = [(model[0].training, model[1].training) for _ in client.local(X, evaluate=lambda: {"n": len(model.eval())})]
    assert modes == [(True, False)]


def test_after_the_training_the_optimizer_is_as_usual() -> None:
    client, model, optimizer = prepare(Channel("fedprox(mu=100)"))
    for x in client.local(X):
        step(model, optimizer, x)
    before = model.weight.detach().clone()
    step(model, optimizer, X)
    assert torch.equal(model.weight, before - 0.1 * model.weight.grad)
    assert model.weight.grad.abs().max() < 10


def test_a_client_that_breaks_out_of_its_loop_leaves() -> None:
    channel = Channel()
    client, *_ = prepare(channel)
    for _ in client.local(X):
        break
    assert channel.has_left and channel.update is None
