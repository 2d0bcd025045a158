"""Runs ``train.py`` with one system on emulated hosts, and judges the training by the files that it leaves."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import torch
from msgspec import Struct

from benchmarks.headline import train
from benchmarks.rounds import hosts
from stretto.errors import ScriptFailed
from stretto.lab import Laboratory

ALONE, JOINED, DDP, TORCHFT = "the script alone", "stretto join", "DDP", "torchft"
RATE, DELAY = "100mbit", "20ms"
_MODULES: Final = {ALONE: "train", DDP: "train_ddp", TORCHFT: "train_torchft"}
_ROOT: Final = Path(__file__).parents[2]
_PATIENCE_SECONDS: Final = 1800


class Setting(Struct, frozen=True):
    """``loses_one``: whether the last host loses its power for good, shortly before half of its steps."""

    system: str
    machines: int
    loses_one: bool = False
    epochs: int = 1

    @property
    def title(self) -> str:
        return f"{self.machines}{', one lost' * self.loses_one}{f', {self.epochs} epochs' * (self.epochs > 1)}"


class Result(Struct, frozen=True):
    """A training that has ended with a model.

    Attributes:
        seconds: from the moment when all hosts train until the last one has saved the model.
        command_seconds: with the start and the end of all processes.
        steps: of all hosts together.
        megabytes: that all hosts have sent.
        estimate: the speedup that ``stretto join`` has printed.
    """

    seconds: float
    command_seconds: float
    loss: float
    steps: int
    megabytes: float
    estimate: float | None


class Training(Struct, frozen=True):
    """``result`` is None if DDP has failed after the loss of a host."""

    setting: Setting
    result: Result | None


@dataclass(frozen=True)
class Task:
    text: Path
    steps: int
    step_seconds: float


def measure(task: Task, setting: Setting) -> Training:
    with TemporaryDirectory() as folder, Laboratory(max(2, setting.machines), rate=RATE, delay=DELAY) as lab:
        return Training(setting, _Hosts(task, setting, lab, Path(folder)).train())


class _Hosts:
    """Each host writes to the folder with its number."""

    def __init__(self, task: Task, setting: Setting, lab: Laboratory, folder: Path) -> None:
        self._task, self._setting, self._lab, self._folder = task, setting, lab, folder
        self._all = range(setting.machines)
        self._survivors = range(setting.machines - setting.loses_one)
        self._begun, self._sent = time.monotonic(), 0
        self._has_lost_one = self._has_failed = False

    def train(self) -> Result | None:
        output = self._run_joined() if self._setting.system == JOINED else self._run_ranks()
        command_seconds = time.monotonic() - self._begun
        print(output, flush=True)
        if self._has_failed:
            if self._setting.system == DDP and self._has_lost_one:
                return None
            raise ScriptFailed(f"{self._setting} has failed; its output is above")
        models = [self._folder / str(host) / "model.pt" for host in self._survivors]
        times = [self._step_times(host) for host in self._all]
        estimate = re.search(r"about (\S+) times as fast", output)
        return Result(
            seconds=round(max(model.stat().st_mtime for model in models) - max(own[0] for own in times), 1),
            command_seconds=round(command_seconds, 1),
            loss=round(self._held_out_loss(models), 4),
            steps=sum(map(len, times)),
            megabytes=round(self._sent / 1e6, 1),
            estimate=float(estimate[1]) if estimate else None,
        )

    @property
    def _steps_until_loss(self) -> int:
        """The loss falls between two exchanges of torchft. During an exchange, it would cost torchft a timeout."""
        return self._task.steps // self._setting.machines // 2 - 8

    def _arguments(self, host: int) -> list[str]:
        task, output = self._task, self._folder / str(host)
        return [*map(str, (task.text, output, self._setting.epochs, task.steps, task.step_seconds))]

    def _run_joined(self) -> str:
        for pair in combinations(self._all[1:], 2):  # only the first host can be reached
            self._lab.cut(*pair)
        commands = [["--", sys.executable, train.__file__, *self._arguments(host)] for host in self._all]
        return hosts.join(self._lab, commands, self._watch, pause=0.2)

    def _run_ranks(self) -> str:
        processes = [self._start_rank(host) for host in self._all]
        while any(process.poll() is None for process in processes):
            time.sleep(0.2)
            self._watch()
        self._has_failed = any(processes[host].returncode for host in self._survivors)
        return "".join((self._folder / f"{host}.log").read_text() for host in self._all)

    def _start_rank(self, host: int) -> subprocess.Popen[bytes]:
        environ = os.environ | {
            "OMP_NUM_THREADS": "1",
            "RANK": str(host),
            "WORLD_SIZE": str(self._setting.machines),
            "MASTER_ADDR": self._lab.address(0),
            "MASTER_PORT": "29500",
            "HOST_ADDR": self._lab.address(host),
            "GLOO_SOCKET_IFNAME": "tun0",
            "RUST_LOG": "error",
        }
        command = [sys.executable, "-m", f"{__package__}.{_MODULES[self._setting.system]}", *self._arguments(host)]
        with (self._folder / f"{host}.log").open("w") as log:
            return self._lab.start(host, command, cwd=_ROOT, env=environ, stdout=log, stderr=log)

    def _watch(self) -> None:
        if time.monotonic() - self._begun > _PATIENCE_SECONDS:
            raise ScriptFailed(f"{self._setting} has not ended in {_PATIENCE_SECONDS} s")
        self._sent = sum(link.sent for link in self._lab.stats())
        if self._setting.loses_one and len(self._step_times(last := self._all[-1])) >= self._steps_until_loss:
            self._has_lost_one = True
            self._lab.cut(last)  # (first, so that the others get no word)
            for pid in self._lab.processes(last):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _step_times(self, host: int) -> list[float]:
        file = self._folder / str(host) / "steps"
        return [*map(float, file.read_text().split())] if file.exists() else []

    @torch.no_grad()
    def _held_out_loss(self, models: list[Path]) -> float:
        first, *others = map(torch.load, models)
        if not all(torch.equal(first[name], other[name]) for other in others for name in first):
            raise ScriptFailed(f"{self._setting} has left different models on its hosts")
        model, (_, windows) = train.Gpt(), train.read_windows(self._task.text)
        model.load_state_dict(first)
        return sum(float(model(batch)) * len(batch) for batch in windows.split(128)) / len(windows)
