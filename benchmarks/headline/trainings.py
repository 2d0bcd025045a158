"""Runs ``train.py`` with one system on emulated hosts, and judges the training by the files that it leaves."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec
import torch
from msgspec import Struct

from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline.settings import DDP, JOINED, LINKS, SUMMED, Setting
from benchmarks.rounds import hosts
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section
from stretto.lab import Laboratory

_ROOT: Final = Path(__file__).parents[2]
_PATIENCE_SECONDS: Final = 1800
_HEADERS: Final = (
    "weights",
    "further work",
    "a batch, s",
    "hosts",
    "system",
    "seconds",
    "speedup",
    "printed",
    "forecast",
    "held-out loss",
    "exchange",
    "sent, MB",
    "whole command, s",
)


class Result(Struct, frozen=True):
    """A training that has ended with a model.

    Attributes:
        seconds: from the moment when all hosts train until the last one has saved the model.
        command_seconds: with the start and the end of all processes.
        exchange: what ``stretto join`` has chosen.
        megabytes: that all hosts have sent.
        estimate: the speedup that ``stretto join`` has printed.
        forecast, planned_bits: the speedup and the bits that ``stretto plan`` has named before.
    """

    seconds: float
    command_seconds: float
    loss: float
    exchange: str
    megabytes: float
    estimate: float | None
    forecast: float | None = None
    planned_bits: int | None = None


class Training(Struct, frozen=True):
    """``result`` is None if DDP has failed after the loss of a host."""

    setting: Setting
    result: Result | None


def measure_all(settings: Sequence[Setting], data: Path, file: Path) -> Section:
    """Make the trainings that the file lacks, and return the table of all."""
    finished = FinishedRuns(file, Training)
    for setting in (setting for setting in settings if all(one.setting != setting for one in finished.all)):
        link = LINKS[setting.link]
        with TemporaryDirectory() as folder, Laboratory(max(2, setting.machines), **link) as lab:
            finished.add(Training(setting, _Hosts(data, setting, lab, Path(folder)).train()))
    results = {one.setting: one.result for one in finished.all}
    rows = (_describe(setting, results[setting], results.get(Setting(setting.task))) for setting in settings)
    return Section(title="", headers=_HEADERS, cells=tuple(rows))


def _describe(setting: Setting, result: Result | None, alone: Result | None) -> tuple[str, ...]:
    task = setting.task
    name = (
        f"{task.millions} M" if task.millions else "LoRA",
        task.work,
        f"{task.batch_seconds or ''}",
        setting.title,
        f"{setting.system} {setting.outer or ''}".strip(),
    )
    if result is None:
        return *name, "fails", *[""] * (len(_HEADERS) - len(name) - 1)
    return (
        *name,
        f"{result.seconds:.1f}",
        f"{alone.seconds / result.seconds:.2f}" if alone else "",
        f"{result.estimate or ''}",
        _describe_forecast(result),
        f"{result.loss:.4f}" + (f" ({result.loss / alone.loss - 1:+.1%})" if alone and alone.loss else ""),
        result.exchange,
        f"{result.megabytes:,.0f}",
        f"{result.command_seconds:.0f}",
    )


def _describe_forecast(result: Result) -> str:
    exchange = f"{result.planned_bits} bits" if result.planned_bits else "local steps"
    return f"{result.forecast:.2f}, {exchange}" if result.forecast else ""


def find_exchange(output: str) -> str:
    reduced = r"(?<=all-reduced their )exact|\d bits in \d+"
    local = r"(?<=made )local steps(?: after step \d+)?|\d+ of the steps were local"
    return ", ".join(dict.fromkeys(re.findall(f"{reduced}|{local}", output)))


class _Hosts:
    """Each host writes to the folder with its number."""

    def __init__(self, data: Path, setting: Setting, lab: Laboratory, folder: Path) -> None:
        self._data, self._setting, self._lab, self._folder = data, setting, lab, folder
        self._all = range(setting.machines)
        self._survivors = range(setting.machines - setting.loses_one)
        self._begun, self._sent = time.monotonic(), 0
        self._has_lost_one = self._has_failed = False

    def train(self) -> Result | None:
        planned = self._plan() if self._setting.system == JOINED and self._setting.task.millions else {}
        self._begun = time.monotonic()
        output = self._run_joined() if self._setting.system in (JOINED, SUMMED) else self._run_ranks()
        command_seconds = time.monotonic() - self._begun
        print(output, flush=True)
        if self._has_failed:
            if self._setting.system == DDP and self._has_lost_one:
                return None
            raise ScriptFailed(f"{self._setting} has failed; its output is above")
        models = [self._folder / str(host) / "model.pt" for host in self._survivors]
        self._compare(models)
        times = [self._step_times(host) for host in self._all]
        estimate = re.search(r"about (\S+) times as fast", output)
        return Result(
            seconds=round(max(model.stat().st_mtime for model in models) - max(own[0] for own in times), 1),
            command_seconds=round(command_seconds, 1),
            loss=round(float((self._folder / "0/loss").read_text()), 5),
            exchange=find_exchange(output),
            megabytes=round(self._sent / 1e6, 1),
            estimate=float(estimate[1]) if estimate else None,
            forecast=planned.get("speedup"),
            planned_bits=planned.get("bits"),
        )

    def _plan(self) -> dict[str, Any]:
        """The dry run has the folder of a further host."""
        network = "{rate},{delay}".format_map(LINKS[self._setting.link])
        words = [sys.executable, "-m", "stretto", "plan", "--network", network, "--json", "-", "--"]
        environ = os.environ | {"OMP_NUM_THREADS": "1"}
        process = self._lab.start(0, words + self._command(len(self._all)), env=environ, stdout=subprocess.PIPE)
        rows = msgspec.json.decode(process.communicate()[0])["forecasts"]
        return next(row for row in rows if row["machines"] == self._setting.machines)

    @property
    def _steps_until_loss(self) -> int:
        """The loss falls between two exchanges of torchft. During an exchange, it would cost torchft a timeout."""
        return self._setting.task.steps // 2 - 8

    def _command(self, host: int) -> list[str]:
        arguments = msgspec.json.encode(self._setting).decode(), str(self._data), str(self._folder / str(host))
        return [
            "env",
            f"PYTHONPATH={_ROOT}:{os.environ.get('PYTHONPATH', _ROOT)}",
            "HF_HUB_OFFLINE=1",
            sys.executable,
            "-m",
            f"{__package__}.train",
            *arguments,
        ]

    def _run_joined(self) -> str:
        if self._setting.has_nat:
            for pair in combinations(self._all[1:], 2):
                self._lab.cut(*pair)
        commands = [["--", *self._command(host)] for host in self._all]
        commands[0][:0] = self._setting.system.split()[2:]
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
            "MASTER_ADDR": self._lab.address(0),
            "MASTER_PORT": "29500",
            "HOST_ADDR": self._lab.address(host),
            "GLOO_SOCKET_IFNAME": "tun0",
            "RUST_LOG": "error",
        }
        if self._setting.system == DDP:
            environ |= {"RANK": str(host), "WORLD_SIZE": str(self._setting.machines), "LOCAL_RANK": "0"}
        with (self._folder / f"{host}.log").open("w") as log:
            return self._lab.start(host, self._command(host), cwd=_ROOT, env=environ, stdout=log, stderr=log)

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

    def _compare(self, models: list[Path]) -> None:
        first, *others = map(torch.load, models)
        if not all(all(map(torch.equal, first, other)) for other in others):
            raise ScriptFailed(f"{self._setting} has left different models on its hosts")
