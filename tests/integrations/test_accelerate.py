"""Accelerate over Stretto trains as one process does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from stretto.agent.agent import Agent
from stretto.errors import UsageError
from stretto.integrations.checks import prepare

accelerate = pytest.importorskip("accelerate")
AcceleratorState = accelerate.state.AcceleratorState
pytestmark = [pytest.mark.network, pytest.mark.slow, pytest.mark.xdist_group("frameworks")]

SAMPLES, BATCH, EPOCHS = 96, 16, 3
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(SAMPLES, 8, generator=GENERATOR)
Y = X @ torch.arange(8.0)[:, None] / 8


def evaluate(accelerator: Any, net: nn.Module, loader: Any) -> float:
    """Return the mean squared error over all samples."""
    net.eval()
    found, numbers = [], []
    for x, y, number in loader:
        with torch.no_grad():
            errors = (net(x) - y).square()
        both = accelerator.gather_for_metrics((errors, number))
        found.append(both[0])
        numbers += both[1].tolist()
    assert numbers == list(range(37))
    return float(torch.cat(found).mean())


def train(
    accelerator: Any, agents: int, folder: Path, begin: int = 0, stop: int = 0, batch: int = BATCH, seed: int = 0
) -> list[Any]:
    """Train as in Accelerate's examples. With ``stop`` the state is saved after ``stop`` batches of the first epoch."""
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.02)
    train_loader = DataLoader(TensorDataset(X, Y), batch // agents)
    test_loader = DataLoader(TensorDataset(X[:37], Y[:37], torch.arange(37)), 8)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, EPOCHS * len(train_loader))
    net, optimizer, train_loader, test_loader, schedule = accelerator.prepare(
        net, optimizer, train_loader, test_loader, schedule
    )
    results = [evaluate(accelerator, net, test_loader)]
    if begin:
        accelerator.load_state(str(folder))
    for epoch in range(EPOCHS):
        net.train()
        batches = accelerator.skip_first_batches(train_loader, begin) if begin and not epoch else train_loader
        for number, (x, y) in enumerate(batches, 1):
            with accelerator.accumulate(net):
                accelerator.backward(functional.mse_loss(net(x), y))
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(net.parameters(), 0.5)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
            if number == stop:
                accelerator.save_state(str(folder))
                return []
        results.append(evaluate(accelerator, net, test_loader))
    weights = [float(p.detach().double().square().sum()) for p in net.parameters()]
    return [weights, results, schedule.get_last_lr()]


def train_with_agent(agent: Agent, folder: str, begin: int = 0, stop: int = 0, accumulate: int = 1) -> list[Any]:
    from stretto.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, agent=agent, gradient_accumulation_steps=accumulate)
    values = accelerator.gather(torch.tensor([agent.rank])), accelerator.reduce(torch.tensor([agent.rank + 1.0]))
    padded = accelerator.pad_across_processes(torch.ones(1 + agent.rank))
    texts = accelerator.gather_for_metrics([f"text {agent.rank}"])
    images = accelerator.pad_across_processes([{"boxes": torch.ones(1 + agent.rank, 4)}], dim=1)
    boxes = [len(image["boxes"]) for image in accelerator.gather_for_metrics(images)]
    exchanged = [*(value.tolist() for value in values), padded.tolist(), texts, boxes, accelerator.is_main_process]
    return [train(accelerator, agent.launched_size, Path(folder), begin, stop, seed=agent.rank), exchanged]


def train_twice(agent: Agent, folder: str, accumulate: int, options: dict[str, Any]) -> list[Any]:
    """Train two models one after another. The second time the agents share the batches of one process."""
    from stretto.integrations.accelerate import Accelerator

    first = train_with_agent(agent, folder, accumulate=accumulate)
    shared = accelerate.DataLoaderConfiguration(split_batches=True)
    AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = Accelerator(
        cpu=True, agent=agent, gradient_accumulation_steps=accumulate, dataloader_config=shared, **options
    )
    return [*first, train(accelerator, 1, Path(folder), seed=agent.rank)]


@pytest.mark.parametrize(
    ("accumulate", "options", "tolerance"),
    [
        (2, {"mixed_precision": "bf16"}, 1e-2),
        pytest.param(1, {"dynamo_backend": "eager"}, 1e-4, marks=pytest.mark.proof),
    ],
)
def test_two_agents_train_what_one_process_trains(
    accumulate: int, options: dict[str, Any], tolerance: float, tmp_path: Path
) -> None:
    """Weights, metrics and learning rates: with accumulation, clipping and a schedule, and models that differ first.

    The second time also with mixed precision, or with a model that PyTorch compiles.
    """
    wanted = []
    for settings in {}, options:  # (before the agents start, so that they need not import more)
        alone = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=accumulate, **settings)
        wanted.append(train(alone, 1, tmp_path))
        AcceleratorState._reset_state(reset_partial_state=True)
    first, second = agents(2, train_twice, str(tmp_path), accumulate, options)
    for i, within in (0, 1e-4), (1, tolerance):
        for found, expected in zip(first[2 * i], wanted[i], strict=True):
            assert found == pytest.approx(expected, rel=within)
    assert first[0] == second[0] and first[2] == second[2]
    assert first[1] == [[0, 1], [3], [1, 0], ["text 0", "text 1"], [1, 2], True]
    assert second[1] == [[0, 1], [3], [1, 1], ["text 0", "text 1"], [1, 2], False]


def test_a_run_continues_from_a_saved_state(tmp_path: Path) -> None:
    agents(2, train_with_agent, str(tmp_path), 0, 4)
    continued, _ = agents(2, train_with_agent, str(tmp_path), 4)
    whole, _ = agents(2, train_with_agent, str(tmp_path))
    assert continued[0] == whole[0]


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return zip(X[:88], Y[:88], range(88), strict=True)


def train_data_of_any_kind(accelerator: Any, agents: int) -> list[Any]:
    """Return the weights, and the numbers of the samples that the agents have gathered while they trained."""
    torch.manual_seed(0)
    net = nn.Linear(8, 1)
    data = TensorDataset(X, Y, torch.arange(SAMPLES))
    net, optimizer, stream, batches = accelerator.prepare(
        net,
        torch.optim.SGD(net.parameters(), lr=0.1),
        DataLoader(Stream(), 8 // agents),
        DataLoader(data, 16, sampler=range(80), drop_last=True),
    )
    numbers: list[int] = []
    weights = []
    for loader in stream, batches:
        for x, y, number in loader:
            with accelerator.accumulate(net):
                accelerator.backward(functional.mse_loss(net(x), y))
                optimizer.step()
                optimizer.zero_grad()
            numbers += accelerator.gather_for_metrics(number).tolist()
        weights.append(net.weight.flatten().tolist())
    return [weights[0], numbers]


def test_streams_and_whole_batches_are_trained_and_gathered_once() -> None:
    """The last step of a stream is made although fewer batches are accumulated."""

    def train_on(agent: Agent) -> list[Any]:
        from stretto.integrations.accelerate import Accelerator

        return train_data_of_any_kind(Accelerator(cpu=True, agent=agent, gradient_accumulation_steps=4), 2)

    found, other = agents(2, train_on)
    accelerate.Accelerator(cpu=True).free_memory()
    alone = train_data_of_any_kind(accelerate.Accelerator(cpu=True, gradient_accumulation_steps=4), 1)
    assert found == other and found[0] == pytest.approx(alone[0], rel=1e-4)
    assert sorted(found[1]) == sorted(alone[1])


def test_training_in_a_loop_over_evaluation_data_is_an_error(tmp_path: Path) -> None:
    from stretto.integrations.accelerate import Accelerator

    with Agent() as agent, pytest.raises(UsageError, match=r"call model.train\(\) before the loop"):
        accelerator = Accelerator(cpu=True, agent=agent)
        net, loader = accelerator.prepare(nn.Linear(8, 1).eval(), DataLoader(TensorDataset(X, Y), 8))
        for x, _ in loader:
            accelerator.backward(net(x).sum())


def test_a_model_is_trained_twice_with_a_strategy_that_the_agents_choose() -> None:
    with Agent() as agent:
        net = nn.Linear(8, 1)
        for _ in range(2):
            prepare(agent, [net, torch.optim.SGD(net.parameters(), lr=0.1)], "auto")
        assert str(agent.strategy) == "allreduce"


def track(agent: Agent) -> list[Any]:
    from accelerate.tracking import GeneralTracker, on_main_process

    from stretto.integrations.accelerate import Accelerator

    calls: list[Any] = []

    class Tracker(GeneralTracker):
        name, requires_logging_directory, tracker = "list", False, None
        start = on_main_process(lambda self: calls.append("start"))
        store_init_configuration = on_main_process(lambda self, values: calls.append(values))
        log = on_main_process(lambda self, values, step=None: calls.append(step))

    accelerator = Accelerator(cpu=True, agent=agent, log_with=Tracker())
    accelerator.init_trackers("run", {"lr": 1})
    accelerator.log({"loss": 1.0}, step=1)
    accelerator.on_last_process(lambda: calls.append("last"))()
    net, loader = accelerator.prepare(nn.Linear(8, 1), DataLoader(X[:8], 1))
    for x in loader:
        accelerator.backward(net(x).sum())
        if agent.label == 0:
            agent.leave()
            return calls
    accelerator.log({"loss": 1.0}, step=2)
    return calls


def test_only_the_first_agent_tracks_and_another_takes_its_place() -> None:
    assert agents(2, track) == [["start", {"lr": 1}, 1], ["last", "start", {"lr": 1}, 2]]
