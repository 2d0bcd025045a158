"""SIGTERM and SIGINT end an agent after a checkpoint."""

from __future__ import annotations

import os
import signal
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from support.processes import Died, agents
from support.saved_trainings import NEVER, train

import stretto
from stretto import Agent
from stretto.agent.saving import stopping
from stretto.checkpoint import CheckpointStorage
from stretto.checkpoint.saver import Saver


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopping, "_SPREAD", 0.0)


def train_until_signal(agent: Agent, place: str, strategy: str, labels: list[int], number: int = signal.SIGTERM) -> Any:
    def after_step(step: int) -> None:
        if step == 5 and agent.label in labels:
            signal.raise_signal(number)
            signal.raise_signal(number)  # (SLURM and the launcher)

    try:
        return train(agent, place, strategy, after_step=after_step)
    except SystemExit as e:
        return e.code


def saved_steps(place: Path) -> list[int]:
    storage = CheckpointStorage(place)
    return [storage.open(name).step for name in storage.names()]


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "step"),
    [("allreduce", 6), ("diloco(4)", 8), pytest.param("delayed", 7, marks=pytest.mark.proof)],
)
def test_agents_save_at_the_next_exchange_and_resume_as_if_they_had_not_stopped(
    tmp_path: Path, strategy: str, step: int, capfd: pytest.CaptureFixture[str]
) -> None:
    assert agents(2, train_until_signal, str(tmp_path / "stopped"), strategy, [0, 1]) == [143, 143]
    assert saved_steps(tmp_path / "stopped") == [step]
    said = capfd.readouterr().err
    assert f"agent 1 has stopped after the checkpoint of step {step}" in said and "agent 1 got SIGTERM" in said
    resumed, whole = (agents(2, train, str(tmp_path / name), strategy)[0] for name in ("stopped", "whole"))
    assert resumed == whole | {"first_step": step}


@pytest.mark.network
def test_all_agents_save_if_one_gets_a_signal_and_the_others_train_on(tmp_path: Path) -> None:
    first, second, stopped = agents(3, train_until_signal, str(tmp_path), "allreduce", [2])
    assert stopped == 143 and first == second and "96 samples, each exactly once" in first["proof"]
    assert saved_steps(tmp_path) == [first["steps"], 6]


def train_with_workers(agent: Agent, place: str) -> Any:
    model = agent.prepare(torch.nn.Linear(1, 1))
    loader = agent.shard([torch.ones(1)] * 100, num_workers=1)
    agent.checkpoint(place)
    try:
        for x in loader:
            model(x).sum().backward()
            if agent.steps == 3:  # (as SLURM does: from outside, to every process)
                workers = [str(child.pid) for child in psutil.Process().children()]
                os.system(f"kill -TERM {' '.join(workers)} {os.getpid()}; sleep 0.3")
    except SystemExit as e:
        return e.code


@pytest.mark.network
def test_workers_of_the_loader_outlive_a_signal_to_all_processes(tmp_path: Path) -> None:
    assert agents(1, train_with_workers, str(tmp_path)) == [143] and saved_steps(tmp_path) == [3]


def test_ctrl_c_is_a_keyboard_interrupt_after_a_checkpoint_and_the_handler_is_given_back(tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt), stretto.join() as agent:
        train(agent, str(tmp_path), after_step=lambda step: step == 5 and signal.raise_signal(signal.SIGINT))
    assert saved_steps(tmp_path) == [5] and signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_a_handler_of_the_script_stays(tmp_path: Path) -> None:
    received = list[int]()
    before = signal.signal(signal.SIGTERM, lambda number, frame: received.append(number))
    try:
        with stretto.join() as agent:
            assert train_until_signal(agent, str(tmp_path), "allreduce", [0])["steps"] == 48
    finally:
        signal.signal(signal.SIGTERM, before)
    assert received == [signal.SIGTERM] * 2


def train_and_get_stuck(agent: Agent, place: str) -> None:
    def get_stuck(step: int) -> None:
        signal.raise_signal(signal.SIGTERM)
        time.sleep(60)

    train(agent, place, after_step=get_stuck)


@pytest.mark.network
def test_a_second_signal_ends_the_agent_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopping, "_SAME_SIGNAL", 0.0)
    assert agents(1, train_until_signal, str(tmp_path), "allreduce", [0], keep_errors=True) == [Died(signal.SIGTERM)]


@pytest.mark.network
def test_a_script_that_trains_no_further_batch_ends_all_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stopping, "_SAME_SIGNAL", 0.0)
    monkeypatch.setattr(stopping, "_PATIENCE", 0.1)
    assert agents(1, train_and_get_stuck, str(tmp_path), keep_errors=True) == [Died(signal.SIGTERM)]


def train_and_save_slowly(agent: Agent, place: str) -> Any:
    save = Saver.save
    Saver.save = lambda *args, **options: time.sleep(1.5) or save(*args, **options)  # type: ignore[method-assign]
    return train_until_signal(agent, place, "allreduce", [0])


@pytest.mark.network
def test_an_agent_that_saves_for_long_is_not_taken_for_stuck(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopping, "_SAME_SIGNAL", 0.7)
    monkeypatch.setattr(stopping, "_PATIENCE", 0.8)
    assert agents(1, train_and_save_slowly, str(tmp_path)) == [143] and saved_steps(tmp_path) == [5]


def accumulate_until_signal(agent: Agent, place: str, strategy: str, stops: bool) -> Any:
    """Each weight counts how often one sample was trained."""
    net = torch.nn.Linear(36, 1, bias=False)
    torch.nn.init.zeros_(net.weight)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), agent.size), strategy=strategy)
    loader = agent.shard(torch.eye(36), 1)
    agent.checkpoint(place, every=NEVER)
    with suppress(SystemExit):
        for i, x in enumerate(loader):
            with nullcontext() if i % 3 == 2 else agent.accumulate():
                net(x).sum().neg().backward()
            if i % 3 == 2:
                optimizer.step()
                optimizer.zero_grad()
            if stops and i == 3 - agent.size // 2:
                signal.raise_signal(signal.SIGTERM)
    return agent.steps, net.weight.flatten().tolist()


@pytest.mark.network
@pytest.mark.parametrize(
    ("size", "strategy"),
    [(2, "local_sgd(4)"), (1, "allreduce"), pytest.param(2, "allreduce", marks=pytest.mark.proof)],
)
def test_a_checkpoint_waits_for_the_end_of_an_accumulation(size: int, strategy: str, tmp_path: Path) -> None:
    assert agents(size, accumulate_until_signal, str(tmp_path), strategy, True)[0][0] == 2
    assert agents(size, accumulate_until_signal, str(tmp_path), strategy, False)[0] == [12 // size, [1.0] * 36]


@pytest.mark.network
def test_another_number_of_agents_counts_on_from_the_accumulated_step_of_the_last_exchange(tmp_path: Path) -> None:
    """The checkpoint has two steps. The second one ended after the exchange, so 30 samples remain for 10 steps."""
    agents(2, accumulate_until_signal, str(tmp_path), "local_sgd(4)", True)
    assert agents(1, accumulate_until_signal, str(tmp_path), "local_sgd(4)", False)[0][0] == 1 + 10


@pytest.mark.parametrize(("batches", "is_marked", "warnings"), [(3, False, 1), (3, True, 0), (1, False, 0)])
def test_an_accumulation_that_checkpoints_cannot_see_gets_a_warning(
    batches: int, is_marked: bool, warnings: int, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with Agent() as agent:
        net = torch.nn.Linear(1, 1)
        net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.1))
        agent.checkpoint(str(tmp_path), every=NEVER)
        for i, x in enumerate(agent.shard(torch.ones(24, 1), 1), 1):
            with agent.accumulate() if is_marked and i % batches else nullcontext():
                net(x).sum().backward()
            if not i % batches:
                optimizer.step()
    assert capfd.readouterr().err.count("one step in 3 batches") == warnings
