"""Agents decide together when to save, leave together, and fail if the end of the run is not saved."""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
from support.processes import running
from support.saved_trainings import train

from stretto import Agent
from stretto.checkpoint import CheckpointStorage
from stretto.checkpoint.filesystem import LocalFolder
from stretto.errors import DataError

pytestmark = pytest.mark.network


def before_tensors_are_written(action: Any) -> None:
    """Change the store of this process, which is an agent's."""
    write = LocalFolder.write

    def write_later(self: LocalFolder, path: str, chunks: Iterable[bytes]) -> int:
        if path.endswith(".safetensors"):
            action()
        return write(self, path, chunks)

    LocalFolder.write = write_later  # type: ignore[method-assign,assignment]


def train_with_one_slow_upload(agent: Agent, starts: int, place: str, strategy: str) -> None:
    upload_ends = threading.Event()
    if agent.label == 1:
        before_tensors_are_written(upload_ends.wait)
    train(agent, place, strategy, 1e-9, after_step=lambda step: upload_ends.set() if step == 20 else time.sleep(0.01))


@pytest.mark.parametrize("strategy", ["allreduce", "local_sgd(2)"])
def test_no_agent_begins_a_checkpoint_while_another_still_uploads(tmp_path: Path, strategy: str) -> None:
    with running(2, train_with_one_slow_upload, str(tmp_path / "saved"), strategy, folder=tmp_path) as run:
        assert run.results() == [None, None]
    first, second = ([event["step"] for event in process.events("checkpoint")] for process in run.processes)
    assert first == second and len([step for step in first if step < 20]) == 1
    assert CheckpointStorage(tmp_path / "saved").search()[1] == {}, "no checkpoint is incomplete"


def train_and_fail_to_save(agent: Agent, starts: int, folder: Path) -> None:
    def fail() -> None:
        while agent.label == 0 and not (folder / "the other has ended").exists():
            time.sleep(0.01)
        raise DataError("the store is down")

    before_tensors_are_written(fail)
    train(agent, str(folder / "saved"))


def test_agents_leave_together_however_long_they_try_to_save_the_end(tmp_path: Path) -> None:
    with running(2, train_and_fail_to_save, tmp_path, folder=tmp_path) as run:
        for process in run.processes:
            process.wait("leave")
        (tmp_path / "the other has ended").touch()
        errors = run.results()
    assert all(isinstance(e, DataError) and "step 24, is not saved: the store is down" in str(e) for e in errors)
    assert "continued to train" not in (tmp_path / "coordinator.txt").read_text()


SCRIPT = """
import atexit, errno, sys, torch, stretto
from stretto.checkpoint import safetensors_file

def full(*arguments):
    yield b""
    raise OSError(errno.ENOSPC, "No space left on device")

safetensors_file.encode_file = full
log = open(sys.argv[1] + "/log", "w")
atexit.register(log.write, "the script's own work at exit")
agent = stretto.join()
agent.prepare(torch.nn.Linear(1, 1))
agent.checkpoint(sys.argv[1])
"""


@pytest.mark.proof
@pytest.mark.slow
def test_a_script_whose_end_is_not_saved_exits_with_an_error_and_loses_nothing_else(tmp_path: Path) -> None:
    ended = subprocess.run([sys.executable, "-c", SCRIPT, tmp_path], capture_output=True, text=True, check=False)
    assert ended.returncode == DataError.exit_code and "Traceback" not in ended.stderr
    assert "the end of this run, step 0, is not saved" in ended.stderr
    assert (tmp_path / "log").read_text() == "the script's own work at exit"
