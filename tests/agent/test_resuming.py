"""Resuming from a checkpoint either works completely and prints a message, or fails with the cause."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from support.processes import agents
from torch import nn

import stretto
from stretto.agent.agent import Agent
from stretto.errors import DataError, Disagreement
from stretto.training.state import TrainingState

SAMPLES = 24


def script(place: Path, /, steps: int | None = 2, **options: Any) -> list[float]:
    """Train some steps alone, as a user's script does, and return the weights."""
    with stretto.join(environ={}) as agent:
        return train(agent, str(place), steps, **options)


def sgd(model: nn.Module, lr: float = 0.1) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr, momentum=0.9)


def train(
    agent: Agent,
    place: str,
    steps: int | None = 2,
    model: Callable[[], nn.Module] = lambda: nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1)),
    optimizer: Callable[[nn.Module], torch.optim.Optimizer] = sgd,
    schedule: Callable[[Any], Any] | None = None,
    samples: int = SAMPLES,
    batch: int = 4,
    epochs: int = 2,
    checkpoint_first: bool = False,
    data: Any = None,
) -> list[float]:
    torch.manual_seed(0)
    net = model()
    parts: list[Any] = [optimizer(net)]
    parts += [schedule(parts[0])] if schedule is not None else []
    agent.prepare(net, *parts)
    data = torch.arange(samples * 3.0).view(samples, 3) / samples if data is None else data
    if checkpoint_first:
        agent.checkpoint(place, every=1000)
    shard = agent.shard(data, batch, epochs=epochs)
    if not checkpoint_first:
        agent.checkpoint(place, every=1000)
    dtype = next(net.parameters()).dtype
    for x in itertools.islice(shard, steps):
        net(x.to(dtype)).square().mean().backward()
        for part in parts:
            part.step()
        parts[0].zero_grad()
    return torch.cat([p.detach().flatten().double() for p in net.parameters()]).tolist()


def files(place: Path) -> dict[str, bytes]:
    return {str(p.relative_to(place)): p.read_bytes() for p in sorted(place.rglob("*")) if p.is_file()}


def two_groups(net: nn.Module, order: int = 1) -> torch.optim.Optimizer:
    first, second = [list(part.parameters()) for part in net][::order]  # type: ignore[attr-defined]
    return torch.optim.SGD([{"params": first}, {"params": second, "lr": 0.01}], 0.1, momentum=0.9)


def square() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))


class Renamed(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.body, self.head = nn.Linear(3, 4), nn.Linear(4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.body(x))  # type: ignore[no-any-return]


def step_lr(optimizer: Any) -> Any:
    return torch.optim.lr_scheduler.StepLR(optimizer, 5)


DIFFERENCES: dict[str, tuple[dict[str, Any], dict[str, Any], str]] = {
    "optimizer": ({}, {"optimizer": lambda net: torch.optim.Adam(net.parameters())}, "of SGD, and .* prepares Adam"),
    "flavour": (
        {"optimizer": lambda net: torch.optim.Adam(net.parameters())},
        {"optimizer": lambda net: torch.optim.AdamW(net.parameters())},
        "of Adam, and .* prepares AdamW",
    ),
    "shape": ({}, {"model": lambda: nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1))}, r"\[4, 3\].* \[5, 3\]"),
    "names": ({}, {"model": Renamed}, r"has models\[0\]\.0\.weight .* has models\[0\]\.body\.weight"),
    "dtype": ({}, {"model": lambda: nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 1)).double()}, "float32.*float64"),
    "groups": ({}, {"optimizer": two_groups}, "one group of 4 parameters, and this script's has 2 groups of 2, 2"),
    "order": (
        {"model": square, "optimizer": two_groups},
        {"model": square, "optimizer": lambda net: two_groups(net, -1)},
        r"has 0\.weight where this script's has 1\.weight",
    ),
    "a new scheduler": ({}, {"schedule": step_lr}, "of SGD, and this script prepares SGD, StepLR"),
    "no scheduler": ({"schedule": step_lr}, {}, "of SGD, StepLR, and this script prepares SGD:"),
    "samples": ({}, {"samples": 30}, "samples was 24, and is 30"),
}


@pytest.mark.slow
@pytest.mark.parametrize("what", DIFFERENCES)
def test_a_checkpoint_that_does_not_fit_the_script_is_an_error_of_one_line(what: str, tmp_path: Path) -> None:
    before, after, cause = DIFFERENCES[what]
    script(tmp_path, **before)
    saved = files(tmp_path)
    with pytest.raises(DataError, match=cause) as told:
        script(tmp_path, **after)
    assert "\n" not in str(told.value)
    assert saved.items() <= files(tmp_path).items()


def test_a_script_may_name_the_place_of_its_checkpoints_before_its_data(tmp_path: Path) -> None:
    whole = script(tmp_path / "whole", None)
    script(tmp_path / "parts", 8, checkpoint_first=True)
    with pytest.raises(Disagreement, match="same dataset"):
        script(tmp_path / "parts", None, checkpoint_first=True, samples=30)
    assert script(tmp_path / "parts", None, checkpoint_first=True) == whole


def without_what_older_versions_did_not_save(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stretto.agent.saving.checkpointing.describe_stateful", lambda models, stateful: None)
    script(place)
    for file in ("run.json", "whole"):
        next(place.glob(f"*/{file}")).unlink()
    monkeypatch.undo()


@pytest.mark.parametrize(
    ("after", "cause"),
    [
        (DIFFERENCES["optimizer"][1], "is not Adam, .* has no amsgrad, betas, eps"),
        (DIFFERENCES["groups"][1], "one group of 4 parameters"),
        (DIFFERENCES["a new scheduler"][1], r"the state of 1 .*, and this script prepares 2 \(SGD, StepLR\)"),
    ],
)
def test_checkpoints_of_older_versions_are_compared_too(
    after: dict[str, Any], cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    without_what_older_versions_did_not_save(tmp_path, monkeypatch)
    with pytest.raises(DataError, match=cause):
        script(tmp_path, **after)


def test_resuming_with_another_batch_size_trains_the_remaining_samples(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    script(tmp_path, 3)
    capfd.readouterr()
    with stretto.join(environ={}) as agent:
        train(agent, str(tmp_path), None, batch=6)
        assert agent._position.data.shards[0].proof().startswith("24 samples, each exactly once in each of 2 epochs")
    assert "resumes at step 3, in epoch 1 of 2 (checkpoint of " in capfd.readouterr().err


def test_resuming_prints_the_step_and_the_ignored_settings(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    script(tmp_path, 8)
    capfd.readouterr()
    script(tmp_path, None, optimizer=lambda net: sgd(net, 0.5))
    said = capfd.readouterr().err
    assert "resumes at step 8, in epoch 2 of 2" in said and "SGD(lr=0.5), which was 0.1" in said
    script(tmp_path, None)
    assert "this run is finished: 2 epochs are trained, in 12 steps" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("steps", "place"), [(4, "after its first epoch; without more epochs, this run is finished"), (5, "in epoch 2 (")]
)
def test_a_run_within_its_second_epoch_is_not_called_finished(steps, place, tmp_path, capfd):
    for last in steps, 12:
        with stretto.join(environ={}) as agent:
            net = torch.nn.Linear(1, 1)
            net, optimizer = agent.prepare(net, sgd(net))
            loader = agent.shard(torch.ones(4, 1), 1)
            agent.checkpoint(str(tmp_path))
            for x in itertools.islice((x for _ in range(3) for x in loader), last):
                net(x).sum().backward()
                optimizer.step()
    assert f"resumes at step {steps}, {place}" in capfd.readouterr().err


class Rows(torch.utils.data.Dataset[Any]):
    def __init__(self, factor: float = 1.0, noise: float = 0.0) -> None:
        self.factor, self.noise = factor, noise

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, i: int) -> torch.Tensor:
        return self.factor * torch.arange(3.0) + i + self.noise * torch.rand(3)


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (Rows(), Rows(2.0), True),
        (Rows(), Rows(), False),
        (Rows(noise=1.0), Rows(noise=1.0), False),
        (torch.ones(SAMPLES, 3), torch.zeros(SAMPLES, 3), True),
    ],
)
def test_resuming_with_another_dataset_of_the_same_length_prints_a_message(
    before: Any, after: Any, told: bool, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    script(tmp_path, data=before)
    script(tmp_path, data=after)
    assert ("the first sample of the dataset differs" in capfd.readouterr().err) == told


def truncate_file(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-5])


def flip_bit(path: Path) -> None:
    raw = bytearray(path.read_bytes())
    raw[len(raw) // 2] ^= 1
    path.write_bytes(raw)


@pytest.mark.slow
@pytest.mark.parametrize("damage", [truncate_file, flip_bit, Path.unlink])
@pytest.mark.parametrize("kind", ["json", "safetensors"])
def test_if_every_checkpoint_is_damaged_the_run_stops_and_deletes_nothing(
    damage: Callable[[Path], None], kind: str, tmp_path: Path
) -> None:
    for _ in range(2):
        script(tmp_path)
    for path in tmp_path.glob(f"*/*/part-0.{kind}"):
        damage(path)
    left = files(tmp_path)
    with pytest.raises(DataError, match=r"no checkpoint at .* can be read") as told:
        script(tmp_path)
    assert "step-000000000004-of-1" in str(told.value) and "choose another location to start from the beginning" in str(
        told.value
    )
    assert files(tmp_path) == left


def test_damaged_checkpoints_are_skipped_with_a_message(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    for _ in range(3):
        script(tmp_path)
    flip_bit(next(tmp_path.glob("*/step-000000000006-of-1/part-0.safetensors")))
    capfd.readouterr()
    script(tmp_path)
    said = capfd.readouterr().err
    assert "the checkpoint of step 6" in said and "is skipped" in said and "resumes at step 4," in said
    script(tmp_path)  # (what was passed over belongs to this training, too)
    assert "resumes at step 6," in capfd.readouterr().err


def test_a_run_that_died_during_its_first_checkpoint_starts_again(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    script(tmp_path)
    next(tmp_path.glob("*/whole")).unlink()
    next(tmp_path.glob("*/*/part-0.json")).unlink()
    script(tmp_path)
    assert "was ever complete: training starts at step 0" in capfd.readouterr().err


def test_a_folder_with_checkpoints_of_two_runs_is_an_error(tmp_path: Path) -> None:
    place, apart = tmp_path / "shared", tmp_path / "apart"
    script(place)
    script(apart)
    shutil.copytree(apart, place, dirs_exist_ok=True)  # as if both had begun before either had saved
    left = files(place)
    with pytest.raises(DataError, match="checkpoints of several trainings"):
        script(place)
    assert files(place) == left
    shutil.rmtree(place / os.listdir(apart)[0])
    script(place)


def train_with_agents(agent: Agent, place: str) -> list[float]:
    return train(agent, place)


@pytest.mark.network
def test_all_agents_get_the_error_if_resuming_fails(tmp_path: Path) -> None:
    agents(2, train_with_agents, str(tmp_path), link="shm")
    for path in tmp_path.glob("*/*/part-1.safetensors"):
        truncate_file(path)
    ends = agents(2, train_with_agents, str(tmp_path), link="shm", keep_errors=True)
    assert all(isinstance(end, DataError) and "part-1.safetensors has" in str(end) for end in ends), ends


def test_if_the_last_step_cannot_be_saved_the_last_good_checkpoint_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script(tmp_path)
    put = stretto.checkpoint.filesystem.LocalFolder.write

    def full(self: Any, path: str, chunks: Any) -> int:
        if path.endswith(".safetensors"):
            raise DataError("no space left on device")
        return put(self, path, chunks)

    monkeypatch.setattr("stretto.checkpoint.filesystem.LocalFolder.write", full)
    with pytest.raises(DataError, match=r"step 4, is not saved: no space .* the last good checkpoint is of step 2"):
        script(tmp_path)


def train_with_strategy(agent: Agent, place: str, strategy: str) -> str:
    """Train with this strategy, save, and return the strategy in use at the end."""
    net = nn.Linear(3, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.01), strategy=strategy)
    shard = agent.shard(torch.ones(SAMPLES, 3), 2, epochs=2)
    agent.checkpoint(place, every=1000)
    for x in itertools.islice(shard, 4):
        net(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return str(agent.strategy)


@pytest.mark.slow
def test_a_run_of_an_older_version_keeps_its_default_arguments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def older(holds: TrainingState, *names: Any, **options: Any) -> dict[str, Any]:
        """Write the strategy as a version did whose default was 0.7, and which left out default values."""
        found = tree(holds, *names, **options)
        strategies = [text.replace(", outer_lr=0.7", "") for text in found["strategies"]]
        return {key: x for key, x in found.items() if key != "means"} | {"strategies": strategies}

    tree = TrainingState.shared_state
    with monkeypatch.context() as patch:
        patch.setattr(TrainingState, "shared_state", older)
        agents(2, train_with_strategy, str(tmp_path), "eager_diloco(4, outer_lr=0.7)")
    assert agents(2, train_with_strategy, str(tmp_path), "eager_diloco(4)") == ["eager_diloco(4, outer_lr=0.7)"] * 2
    assert agents(2, train_with_strategy, str(tmp_path / "new"), "eager_diloco(4)") == ["eager_diloco(4)"] * 2


def average_epochs(place: Path, epochs: int, stop: int = 0, first: int = 0) -> list[float]:
    """Step a scheduler and update an average after each epoch. Leave the script in the step ``stop``."""
    with stretto.join(environ={}) as agent:
        net = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.zeros_(net.weight)
        average = torch.optim.swa_utils.AveragedModel(net).requires_grad_(False)
        optimizer = torch.optim.SGD(net.parameters(), 1.0)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        agent.prepare(net, average, optimizer, scheduler)
        loader = agent.shard(torch.ones(4, 1), 2)
        agent.checkpoint(str(place))
        for epoch in range(first, epochs):
            loader.set_epoch(epoch)
            for x in loader:
                optimizer.zero_grad()
                net(x).mean().backward()
                optimizer.step()
                if agent.steps == stop:
                    return []
            scheduler.step()
            average.update_parameters(net)
    return [net.weight.item(), scheduler.last_epoch, average.n_averaged.item(), average.module.weight.item()]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("earlier", [[(4, 5)], [(4, 4)], [(4, 0)], [(2, 0), (2, 0), (3, 0)]])
def test_what_follows_an_epoch_happens_once_after_a_stop_and_if_a_finished_run_gets_more_epochs(
    earlier: list[tuple[int, int]], tmp_path: Path
) -> None:
    for epochs, stop in earlier:
        average_epochs(tmp_path / "resumed", epochs, stop)
    assert average_epochs(tmp_path / "resumed", 4) == average_epochs(tmp_path / "whole", 4)


def set_rate_before_each_epoch(place: Path, epochs: int) -> float:
    with stretto.join(environ={}) as agent:
        net = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(net.weight)
        net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 1.0))
        loader = agent.shard(torch.ones(2, 1), 2)
        agent.checkpoint(str(place))
        for epoch in range(epochs):
            optimizer.param_groups[0]["lr"] = 0.5**epoch
            for x in loader:
                optimizer.zero_grad()
                net(x).mean().backward()
                optimizer.step()
    return net.weight.item()


def test_what_precedes_the_first_new_epoch_of_a_finished_run_takes_effect(tmp_path: Path) -> None:
    assert [set_rate_before_each_epoch(tmp_path, epochs) for epochs in (1, 3)] == [-1.0, -1.75]


def count_steps(place: Path, steps: int, *, resumes_first: bool) -> list[int]:
    with stretto.join(environ={"STRETTO_CHECKPOINT": str(place)}) as agent:
        net = nn.Linear(1, 1)
        net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
        batches, seen = iter(agent.shard(torch.ones(8, 1), 2, epochs=9)), []
        if resumes_first:
            agent.resume()
        while agent.steps < steps:
            seen.append(agent.steps)
            net(next(batches)).mean().backward()
            optimizer.step()
        return seen


def test_steps_that_are_read_before_the_first_batch_are_right_or_get_a_warning(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert count_steps(tmp_path, 3, resumes_first=False) == [0, 1, 2]
    assert [count_steps(tmp_path, steps, resumes_first=True) for steps in (3, 5)] == [[], [3, 4]]
    assert "has read agent.steps" not in capfd.readouterr().err
    assert count_steps(tmp_path, 7, resumes_first=False) == [0, 6]
    assert capfd.readouterr().err.count("call agent.resume() on all agents") == 1


def test_a_script_can_read_its_steps_between_two_calls_of_prepare(tmp_path: Path) -> None:
    for steps in 2, 3:
        with stretto.join(environ={"STRETTO_CHECKPOINT": str(tmp_path)}) as agent:
            nets = nn.Linear(1, 1), nn.Linear(1, 1)
            optimizers = [torch.optim.SGD(net.parameters(), 0.1) for net in nets]
            for net, optimizer in zip(nets, optimizers, strict=True):
                agent.prepare(net, optimizer)
                first = agent.steps
            while agent.steps < steps:
                for net, optimizer in zip(nets, optimizers, strict=True):
                    net(torch.ones(1)).backward()
                    optimizer.step()
    assert first == 2


def test_a_finished_run_continues_exactly_in_a_loop_that_begins_with_the_next_epoch(tmp_path: Path) -> None:
    assert average_epochs(tmp_path / "resumed", 2) == [-3.0, 2, 2, -2.5]
    assert average_epochs(tmp_path / "resumed", 4, first=2) == average_epochs(tmp_path / "whole", 4)
