"""Without a shared folder each host keeps complete checkpoints. Here each agent's label names its "disk"."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from support.processes import Died, agents, running
from support.saved_trainings import train
from test_stopping import saved_steps, train_until_signal

from stretto import Agent
from stretto.agent.saving.host_copies import HostCopies
from stretto.checkpoint import CheckpointStorage
from stretto.checkpoint.retries import StoreFailure
from stretto.errors import DataError
from stretto.launch.local import run_agents

pytestmark = pytest.mark.network
PROOF = pytest.mark.proof


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("stretto.agent.saving.stopping._SPREAD", 0.0)
    monkeypatch.setattr("stretto.agent.saving.checkpointing._INTERVAL_PER_COST", 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("strategy", "lost"),
    [
        ("allreduce", 0),
        ("diloco(4, codec=int4)", 2),
        *(pytest.param(name, 1, marks=PROOF) for name in ("delayed", "demo", "bsp", "streaming_diloco(4)")),
    ],
)
def test_a_run_resumes_bit_for_bit_after_any_disk_is_gone(tmp_path: Path, strategy: str, lost: int) -> None:
    place = f"{tmp_path}/{{label}}"
    assert agents(3, train_until_signal, place, strategy, [0, 1, 2]) == [143] * 3
    (stopped,) = saved_steps(tmp_path / str(lost))
    shutil.rmtree(tmp_path / str(lost))
    resumed, whole = (agents(3, train, where, strategy) for where in (place, f"{tmp_path}/shared"))
    step = resumed[0]["first_step"]
    assert step == stopped > 0 and resumed == [result | {"first_step": step} for result in whole]
    assert [saved_steps(tmp_path / str(label)) for label in range(3)] == [[16, stopped]] * 3


def train_and_wait_for_checkpoints(agent: Agent, place: str, epochs: int) -> Any:
    """No checkpoint is left out because the last one is still being written, however slow the disk is."""

    def wait(step: int) -> None:
        while agent._components.checkpointer._saver.is_writing:
            time.sleep(0.001)

    return train(agent, place, "allreduce", 1e-9, epochs, wait)


@pytest.mark.proof
def test_one_host_has_all_that_is_needed_and_old_copies_are_pruned(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("stretto.agent.saving.host_copies.MAX_BYTES", 1000)  # (files are sent in pieces)
    place = f"{tmp_path}/{{label}}"
    agents(3, train, place, "allreduce", 1e-9)
    assert capfd.readouterr().err.count("in common, so each of their 3 directories gets complete checkpoints") == 1
    for epochs, size in ((2, 2), (3, 3)):  # (the third host misses a whole run)
        results = agents(size, train_and_wait_for_checkpoints, place, epochs)
    assert results[2]["first_step"] == 16 + 24 and "each exactly once in each of 3 epochs" in results[2]["proof"]
    for label in range(3):
        assert len(saved_steps(tmp_path / str(label))) == 3 and len(os.listdir(tmp_path / str(label))) == 1
    assert agents(1, train, f"{tmp_path}/2", "allreduce", 1e9, 3)[0]["digest"] == results[0]["digest"]


def train_and_exit(agent: Agent, place: str) -> Any:
    """Agent 2 calls sys.exit() in its loop, as a handler of SIGTERM does."""
    try:
        return train(agent, place, after_step=lambda step: agent.label == 2 and step == 5 and sys.exit())
    except SystemExit:
        agent._departure.at_exit()


def test_the_others_train_on_if_one_agent_exits_in_its_loop(tmp_path: Path) -> None:
    first, second, _ = agents(3, train_and_exit, f"{tmp_path}/{{label}}")
    assert first == second and saved_steps(tmp_path / "0") == [first["steps"]]


WITHOUT_SHARD = """
import sys, torch, stretto
agent = stretto.join()
model = agent.prepare(torch.nn.Linear(1, 1))
agent.checkpoint(f"{sys.argv[1]}/{agent.label}")
for _ in range(3):
    model(torch.ones(1)).backward()
"""


@pytest.mark.proof
@pytest.mark.slow
def test_a_script_without_a_shard_saves_its_end_on_each_host(tmp_path: Path) -> None:
    """Reinforcement learning has no shard either."""
    assert run_agents([sys.executable, "-c", WITHOUT_SHARD, str(tmp_path)], 2, on_line=print) == 0
    assert saved_steps(tmp_path / "0") == saved_steps(tmp_path / "1") == [3]


def train_with_unreadable_folder(agent: Agent, place: str) -> Any:
    def fail(*_: Any, **__: Any) -> None:
        raise StoreFailure("cannot read it: Input/output error")

    if agent.label == 1:
        CheckpointStorage.search = fail  # type: ignore[method-assign,assignment]
    return train(agent, place)


@pytest.mark.proof
def test_a_folder_that_cannot_be_read_stops_the_run_and_a_damaged_copy_is_named(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    place = f"{tmp_path}/{{label}}"
    agents(2, train, place)
    for error in agents(2, train_with_unreadable_folder, place, keep_errors=True):
        assert isinstance(error, DataError) and "agent 1: cannot read it" in str(error)
    next(tmp_path.glob("1/*/*/part-0.safetensors")).write_bytes(b"")
    assert agents(2, train, place)[1]["first_step"] == 24
    assert "agent 1: no checkpoint at" in capfd.readouterr().err


def train_on_two_hosts(agent: Agent, folder: Path) -> Any:
    return train(agent, str(folder / "ab"[agent.label // 2]))


@pytest.mark.proof
def test_agents_of_one_host_write_one_copy(tmp_path: Path) -> None:
    agents(3, train_on_two_hosts, tmp_path)
    for host in "ab":
        newest = CheckpointStorage(tmp_path / host).latest()
        assert newest is not None and (newest.step, newest.name.parts) == (16, 3)


def train_and_leave(agent: Agent, place: str) -> Any:
    result = train(agent, place)
    agent.leave()
    return result


def test_agents_that_leave_by_themselves_say_that_their_end_is_not_saved(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    agents(2, train_and_leave, f"{tmp_path}/{{label}}")
    assert capfd.readouterr().err.count("leaves without a last checkpoint") == 2


def test_hosts_with_checkpoints_of_different_trainings_are_refused(tmp_path: Path) -> None:
    for label in range(2):
        agents(1, train, str(tmp_path / str(label)))
    for error in agents(2, train, f"{tmp_path}/{{label}}", keep_errors=True):
        assert isinstance(error, DataError) and "checkpoints of different runs" in str(error)


def test_a_host_that_was_started_later_does_not_replace_the_checkpoints_of_one_that_is_ahead(tmp_path: Path) -> None:
    def train_until(agent: Agent, label: str, epochs: int) -> Any:
        return train(agent, f"{tmp_path}/{label}", "allreduce", 1e9, epochs)

    agents(1, train_until, "0", 1)
    shutil.copytree(tmp_path / "0", tmp_path / "1")
    agents(1, train_until, "0", 3)
    (ahead,) = tmp_path.glob("0/*-*-*")
    (tmp_path / "1" / ahead.name / "step-1-of-1").mkdir(parents=True)  # (so that the next run's name sorts later)
    agents(1, train_until, "1", 2)
    for error in agents(2, train_until, "{label}", 4, keep_errors=True):
        assert isinstance(error, DataError) and "the hosts have trained apart" in str(error)
    assert saved_steps(tmp_path / "0") == [3 * 48, 48]


def test_a_run_does_not_begin_anew_if_the_only_copy_is_damaged(tmp_path: Path) -> None:
    agents(1, train, str(tmp_path / "1"))
    next(tmp_path.glob("1/*/*/part-0.safetensors")).write_bytes(b"")
    for error in agents(2, train, f"{tmp_path}/{{label}}", keep_errors=True):
        assert isinstance(error, DataError) and "agent 1: no checkpoint at" in str(error)


def train_and_die_in(agent: Agent, method: str, place: str, every: float, epochs: int) -> Any:
    if agent.label == 2:
        setattr(HostCopies, method, lambda *_, **__: os.kill(os.getpid(), signal.SIGKILL))
    return train(agent, place, "allreduce", every, epochs)


@PROOF
@pytest.mark.parametrize(("method", "every"), [("_send", 1e9), ("exchange", 1e-9), ("exchange", 1e9)])
def test_the_others_go_on_if_an_agent_dies_while_checkpoints_are_copied(
    tmp_path: Path, method: str, every: float
) -> None:
    """It dies at the start, at a regular checkpoint, or at the last one."""
    agents(1, train, str(tmp_path / "1"))
    first, second, died = agents(3, train_and_die_in, method, f"{tmp_path}/{{label}}", every, 2, keep_errors=True)
    assert died == Died(signal.SIGKILL) and first == second and first["first_step"] == 48
    assert [saved_steps(tmp_path / label)[0] for label in "01"] == [first["steps"]] * 2


def train_on_stream(agent: Agent, folder: Path, stops: bool) -> Any:
    model = torch.nn.Linear(1, 1)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), strategy="local_sgd(100)")
    idle_timeout = None if stops else 0.5
    stream = agent.stream(
        folder / "lines", 2, parse=lambda line: torch.tensor([float(line)]), idle_timeout=idle_timeout
    )
    agent.checkpoint(str(folder / str(agent.label)), every=1e9)
    with suppress(SystemExit):
        for step, x in enumerate(stream, 1):
            model(x).sum().backward()
            optimizer.step()
            if stops and step == 3:  # (no message follows)
                signal.raise_signal(signal.SIGTERM)
    return stream.ledger.trained


@PROOF
def test_agents_that_wait_for_messages_save_when_they_are_stopped(tmp_path: Path) -> None:
    (tmp_path / "lines").write_text("1\n" * 12)
    assert agents(2, train_on_stream, tmp_path, True) == [12, 12] and saved_steps(tmp_path / "1") == [3]
    (tmp_path / "lines").write_text("1\n" * 20)
    assert agents(2, train_on_stream, tmp_path, False) == [20, 20] and saved_steps(tmp_path / "1") == [5, 3]


def train_and_move(agent: Agent, starts: int, folder: Path, place: str, strategy: str) -> Any:
    """Agent 2 dies, and returns on a host with an empty disk. The others train slowly until it has joined."""

    def after_step(step: int) -> None:
        if agent.label == 2 and not starts and step == 5:
            os.kill(os.getpid(), signal.SIGKILL)
        if starts and not agent.is_waiting:
            (folder / "joined").touch()
        time.sleep(0.0 if step < 5 or (folder / "joined").exists() else 0.2)

    return train(agent, f"{folder}/{'new' if starts else place}", strategy, 1e-9, 6, after_step)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("place", "strategy"),
    [
        ("shared", "allreduce"),
        *(pytest.param("{label}", name, marks=PROOF) for name in ("allreduce", "delayed", "diloco(4)", "async_gossip")),
    ],
)
def test_a_host_that_joins_without_the_folder_gets_copies(
    tmp_path: Path, place: str, strategy: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with running(3, train_and_move, tmp_path, place, strategy, folder=tmp_path) as run:
        run.processes[0].wait("view", after=1)
        run.start(2)
        first, _, died, joined = run.results()
    assert died == Died(signal.SIGKILL) and joined["digest"] == first["digest"]
    assert "agent 2 does not see the checkpoints of the other agents" in capfd.readouterr().err
    for name in (place.format(label=0), "new"):
        newest = CheckpointStorage(tmp_path / name).latest()
        assert newest is not None and (newest.step, newest.name.parts) == (first["steps"], 3)
