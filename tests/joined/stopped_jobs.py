"""Jobs of one machine that are stopped, and repeated with the same command. All processes are forks of the test."""

import csv
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from dataclasses import dataclass, replace
from textwrap import dedent
from types import SimpleNamespace

import pytest
import stopped_scripts
import torch
from support import forked, processes
from support.power_cuts import cut_power

from stretto.joined.machine import command
from stretto.launch.hosts import run_folder

_WITHOUT_VALUES = ("training_args.bin", "rng_state.pth", "hparams.yaml")
_UNFORKED = 'TALLY=8 MOMENTS=9 exec "$@" 8>>"$TALLY_FILE" 9>>"$MOMENTS_FILE"'
"""The hooks must not see that the files of the test are opened."""
_PROLOGUE = """
import os, random, signal, sys, time
from pathlib import Path
import numpy as np
import torch
from stopped_scripts import begin, count, install_hooks, pass_moment
from torch import nn

begin()
install_hooks()
os.makedirs("out", exist_ok=True)


def make_steps(model, steps=60, data=lambda: torch.randn(8, 4)):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for step in range(1, steps + 1):
        optimizer.zero_grad()
        (loss := model(data()).square().mean()).backward()
        optimizer.step()
        count(b"<%d>" % step)
        yield step, loss
        pass_moment()
    torch.save(model.state_dict(), "out/model.pt")
"""
_SHELL = """
import os, sys
from stopped_scripts import begin, run_children

begin()
del sys.argv[0]


def train(*words):
    if code := run_children([(words, {})]):
        sys.exit(code)
"""
"""Begins a program that has no hooks, as a shell script has none."""


@dataclass(frozen=True)
class Stop:
    """``at``: the part of the script's moments after which it comes. ``by``: SIGTERM, a power cut, or a crash."""

    at: float
    by: str = "SIGTERM"
    takes_disk: bool = False


class Jobs:
    """One training, alone and under ``stretto join``. It is a generated one, unless the test has a ``source``."""

    def __init__(self, top, seed=0, *options, has_output=True, source="", shell="", files=(), bucket="", **changes):
        self.training = replace(stopped_scripts.draw(seed), **changes)
        self.top = top
        self.disk = top / "disk"
        self.project = self.disk / "project"
        self.script = [sys.executable, stopped_scripts.__file__, str(seed), *(f"{k}={x!r}" for k, x in changes.items())]
        if self.training.has_fork_server:  # (its workers need the hooks of a Python that is no fork)
            self.script = ["sh", "-c", _UNFORKED, "sh", *self.script]
        if source:
            (top / "train.py").write_text(_PROLOGUE + dedent(source))
            self.script = [sys.executable, str(top / "train.py")]
        if shell:
            (top / "shell.py").write_text(_SHELL + dedent(shell))
            self.script = [sys.executable, str(top / "shell.py"), str(top / "train.py")]
        self.options = [f"--backup={bucket or f'file://{top}/bucket'}", *["--output=out"] * has_output, *options]
        self.said = ""
        self.work = []
        print(self.training)
        import_packages(self.training)
        for folder in (top / "alone", self.project):
            folder.mkdir(parents=True)
            for name, text in dict(files).items():
                (folder / name).parent.mkdir(exist_ok=True)
                (folder / name).write_text(text)
        assert self.start(self.script, top / "alone", Stop(0)).wait() == 0, (top / "said").read_text()
        self.moments = (top / "moments").stat().st_size
        self.work_alone = Counter((top / "tally").read_text())

    def start(self, words, folder, stop, pause=0.0):
        shutil.rmtree(self.top / "marks", ignore_errors=True)
        (self.top / "marks").mkdir()
        for name in ("tally", "moments"):
            (self.top / name).write_text("")
        environ = {
            "XDG_STATE_HOME": str(self.disk / "state"),
            "MARKS": str(self.top / "marks"),
            "TALLY_FILE": str(self.top / "tally"),
            "MOMENTS_FILE": str(self.top / "moments"),
            "STOP_AT": str(stop.at and max(1, round(stop.at * self.moments))),
            "STOP_BY": stop.by,
            "PAUSE": str(pause),
        }
        with (self.top / "said").open("w") as log, pytest.MonkeyPatch.context() as patch:
            patch.chdir(folder)
            return forked.ForkedPopen(words, env=os.environ | environ, stdout=log, stderr=log)

    def run(self, stop=None, interrupt=None):
        """Return the exit code of a job. ``interrupt`` gets the job, and stops it in a way of its own."""
        self.project.mkdir(parents=True, exist_ok=True)
        words = [sys.executable, "-m", "stretto.cli", "join", *self.options, "--", *self.script]
        job = self.start(words, self.project, stop or Stop(0), pause=0.004 if stop else 0)
        try:
            if interrupt is not None:
                interrupt(job)
            while job.poll() is None and not (stop and stop.by != "crash" and (self.top / "marks/stop").exists()):
                time.sleep(0.005)
            if stop and stop.by == "SIGTERM":
                job.terminate()
                job.wait()
        finally:
            cut_power(job)
            print(said := (self.top / "said").read_text())
        self.said += said
        self.work.append(Counter((self.top / "tally").read_text()))
        if stop and stop.takes_disk and job.returncode:
            shutil.rmtree(self.disk)
        return job.returncode

    @property
    def step(self):
        """The last one that the latest job has ended."""
        return max(map(int, re.findall(r"<(\d+)>", (self.top / "tally").read_text())), default=0)

    def finish(self, *stops):
        """Repeat the command until it has finished."""
        assert any(self.run(stop) == 0 for stop in (*stops, None))

    def list_differences(self):
        found = list_differences(read_folder(self.top / "alone"), read_folder(self.project))
        print(*found, sep="\n")
        return found

    @property
    def claims_match(self):
        return "It matches" in self.said.rpartition("has finished after")[2]


def import_packages(training):
    """The forks then have them."""
    names = {"trainer": "transformers.trainer", "lightning": "lightning"}
    pytest.importorskip(names.get(training.loop, "torch"))
    if "events" in training.habits:
        pytest.importorskip("torch.utils.tensorboard")


def read_folder(folder):
    """Return the contents of its files, without the dates in their names and in their lines."""
    found = {}
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        name = re.sub(r"\d{19}|(?<=tfevents).*", "DATE", str(path.relative_to(folder)))
        found[name if name not in found else f"{name} again"] = read_file(path)
    return found


def read_file(path):
    if path.name in _WITHOUT_VALUES:
        return ""
    if "tfevents" in path.name:
        from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

        return [
            (event.step, x.simple_value)
            for event in LegacyEventFileLoader(str(path)).Load()
            for x in event.summary.value
        ]
    if path.suffix in (".pt", ".ckpt"):
        content = torch.load(path, weights_only=False)
        return {key: content[key] for key in ("state_dict", "optimizer_states")} if path.suffix == ".ckpt" else content
    if path.name == "trainer_state.json":
        state = json.loads(path.read_text())
        logs = [[entry.get(key) for key in ("step", "loss", "eval_loss")] for entry in state["log_history"]]
        return [*logs, state["total_flos"]]
    if path.name == "metrics.csv":
        return list(csv.DictReader(path.read_text().splitlines()))
    return re.sub(rb"(?m)^[\d.]+ \| ", b"", path.read_bytes()).splitlines()


def list_differences(alone, joined, place=""):
    """Return the first difference in each entry of two folders, or of two values."""
    if isinstance(alone, (list, tuple)) and isinstance(joined, (list, tuple)):
        alone, joined = dict(enumerate(alone)), dict(enumerate(joined))
    if isinstance(alone, dict) and isinstance(joined, dict):
        keys = [key for key in alone | joined if key != "param_groups"]  # (Stretto adds its step to those)
        found = [list_differences(alone.get(key), joined.get(key), f"{place}/{key}") for key in keys]
        return [one for differences in found for one in differences[:1]]
    if torch.is_tensor(alone) and torch.is_tensor(joined):
        return [] if torch.equal(alone, joined) else [f"{place}: other values"]
    return [] if type(alone) is type(joined) and alone == joined else [f"{place}: {alone!r:.200} != {joined!r:.200}"]


@pytest.fixture
def real_pace_jobs(monkeypatch, tmp_path):
    """Saves and backups come as they do for users."""

    def start(cleanup, words, *args, **options):
        return forked.start(cleanup, [word for word in words if word != "-P"], *args, **options)

    def start_supervisor(words, **options):
        return forked.ForkedPopen([word for word in words if word != "-P"], **options)

    processes.warm_up()
    for module in ("stretto.cli.join", "stretto.launch.hosts.host_supervisor", "stretto.joined.machine.driver"):
        __import__(module)
    monkeypatch.setattr("stretto.launch.process_groups.CleanupProcess.start", start)
    monkeypatch.setattr(command, "subprocess", SimpleNamespace(Popen=forked.ForkedPopen))
    monkeypatch.setattr(run_folder, "subprocess", SimpleNamespace(Popen=start_supervisor, DEVNULL=subprocess.DEVNULL))
    monkeypatch.setattr("stretto.joined.backup.presence.SILENT_SECONDS", 0)  # (the test knows that a job is dead)
    monkeypatch.setenv("FORKED", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    return lambda *args, **changes: Jobs(tmp_path, *args, **changes)


@pytest.fixture
def jobs(monkeypatch, real_pace_jobs):
    """Saves and backups come every few steps of a toy, as they come every few minutes in a real training."""
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._MAX_STEPS_ALONE", 7)
    monkeypatch.setattr("stretto.joined.protocol.sync.all_reduce._DELAYS_ALONE", 0)
    monkeypatch.setattr("stretto.joined.machine.saving.pause_after_save", lambda *_: 0.0)
    for name in ("machine.saving._POLL_SECONDS", "machine.backup._POLL_SECONDS", "backup.pacing._MIN_SECONDS"):
        monkeypatch.setattr(f"stretto.joined.{name}", 0.03)
    return real_pace_jobs
