"""A pod of Kubernetes that restarts after the others have finished ends with 0, and no other agent does."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.ports import free_port

from stretto.agent.saving import finished_job
from stretto.agent.saving.finished_job import JobRecord

SECRET = "0123456789abcdef0123456789abcdef"


@pytest.fixture(autouse=True)
def _without_a_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finished_job, "_WITHDRAWAL_SECONDS", 0)
    monkeypatch.setattr(finished_job, "atexit", SimpleNamespace(register=lambda _: None))
    monkeypatch.setattr(sys, "last_value", None, raising=False)
    monkeypatch.setattr(sys, "exit", sys.exit)


def finish(folder: Path, label: int) -> None:
    record = JobRecord(str(folder), SECRET, 3, label)
    record.on_finished(label == 0)
    record.at_exit()


def joins(folder: Path, label: int, secret: str = SECRET) -> bool:
    try:
        JobRecord(str(folder), secret, 3, label).begin()
    except SystemExit as end:
        assert end.code == 0
        return False
    return True


def test_a_latecomer_ends_only_when_rank_0_of_its_own_job_has_finished(tmp_path: Path) -> None:
    finish(tmp_path, 1)
    assert joins(tmp_path, 2)
    finish(tmp_path, 0)
    assert joins(tmp_path, 2, SECRET[::-1])
    assert not joins(tmp_path, 2)
    assert joins(tmp_path, 2), "it was started again on purpose"


def test_a_job_that_is_started_again_takes_the_agent_that_it_had_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    finish(tmp_path, 0)
    monkeypatch.setattr(finished_job, "time", SimpleNamespace(sleep=lambda _: joins(tmp_path, 0)))
    assert joins(tmp_path, 2)


def test_a_script_that_fails_after_its_training_has_not_finished(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "last_value", OSError("the disk is full"))
    finish(tmp_path, 0)
    assert joins(tmp_path, 2)


@pytest.mark.parametrize("code", [None, 0, 1, "the loss is too high"])
def test_a_script_that_exits_with_an_error_has_not_finished(tmp_path: Path, code: int | str | None) -> None:
    record = JobRecord(str(tmp_path), SECRET, 3, 0)
    record.begin()
    record.on_finished(True)
    with pytest.raises(SystemExit):
        sys.exit(code)
    record.at_exit()
    assert joins(tmp_path, 2) == bool(code)


def test_a_script_that_is_stopped_in_its_second_training_has_not_finished(tmp_path: Path) -> None:
    first = JobRecord(str(tmp_path), SECRET, 3, 0)
    first.on_finished(True)
    JobRecord(str(tmp_path), SECRET, 3, 0).at_exit()
    first.at_exit()
    assert joins(tmp_path, 2)


SCRIPT = """
import os, sys, torch, stretto
epochs, victim, signal = map(int, sys.argv[1:])
agent = stretto.join()
model = torch.nn.Linear(4, 1)
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
for x in agent.shard(torch.ones(240, 4), batch_size=4, epochs=epochs):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if agent.label == victim and agent.steps == 10:
        os.kill(os.getpid(), signal)
open(f"trained {epochs} {agent.label}", "w").close()
"""


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize(("victim", "signal"), [(1, 9), (0, 15)])
def test_a_job_completes_with_a_pod_that_returns_late_and_can_then_train_further(
    tmp_path: Path, victim: int, signal: int
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    environ = os.environ | {
        "WORLD_SIZE": "2",
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port() - 1),
        "STRETTO_SECRET": SECRET,
        "STRETTO_CHECKPOINT": str(tmp_path / "run"),
    }

    def succeeding(ranks: list[int], epochs: int) -> list[int]:
        command = [sys.executable, "train.py", str(epochs), str(victim), str(signal)]
        pods = {rank: subprocess.Popen(command, cwd=tmp_path, env=environ | {"RANK": str(rank)}) for rank in ranks}
        try:
            return [rank for rank, pod in pods.items() if pod.wait(120) == 0]
        finally:
            for pod in pods.values():
                pod.kill()

    assert succeeding([0, 1], epochs=1) == [1 - victim]
    assert succeeding([victim], epochs=1) == [victim]
    assert succeeding([0, 1], epochs=2) == [0, 1]
    assert len(list(tmp_path.glob("trained 2 *"))) == 2
