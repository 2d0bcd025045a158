"""Trains on three hosts with a random fault every minute, and checks the model and the memory.

    python -m benchmarks.launch.soak --minutes 60

The hosts are network namespaces with their own sshd (:mod:`benchmarks.launch.ssh_hosts`), so this needs root. They
share no folder. The faults are a killed agent, a power cut, a pulled cable, and a launcher that is killed and attaches
again after the next fault. The first host only loses its cable, so that its processes show whether memory grows.
The exit code is 1 unless the run ends by itself, with each sample once an epoch in the weights of all agents.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import shutil
import signal
import sys
import time
from pathlib import Path
from tempfile import mkdtemp
from typing import Final

import click
import psutil

from benchmarks.launch import tally
from benchmarks.launch.ssh_hosts import SshHosts, why_unavailable

HOSTS: Final = ("a", "b", "c")
FAULTS: Final = ("kill", "power", "cable", "launcher")
_FAULT_SECONDS: Final = 15.0
_END_SECONDS: Final = 900.0


class Soak:
    """A run, and the faults that it suffers."""

    def __init__(self, hosts: SshHosts, minutes: float, seed: int) -> None:
        self._hosts, self._dice = hosts, random.Random(seed)
        self._output = hosts.folder / "launcher.log"
        epoch_seconds = tally.SAMPLES / tally.BATCH_SIZE / len(HOSTS) * tally.STEP_SECONDS
        epochs = round(0.85 * 60 * minutes / epoch_seconds) + 2  # faults take the rest of the time
        shutil.copy(tally.__file__, hosts.work("laptop"))
        options = ("--hosts", ",".join(HOSTS), "--folder", "~/work", "--copy", "--checkpoint", "checkpoints")
        self._launcher = hosts.stretto("laptop", "run", *options, "tally.py", str(epochs), output=self._output)

    def suffer(self) -> str:
        """Causes one fault, and returns what it was."""
        hosts, was_detached = self._hosts, self._launcher.poll() is not None
        fault = self._dice.choice(FAULTS[:-1] if was_detached else FAULTS)
        name = self._dice.choice(HOSTS if fault == "cable" else HOSTS[1:])
        if fault == "kill":
            for process in _agents(hosts, name):
                os.kill(process.pid, signal.SIGKILL)
        elif fault == "power":
            hosts.power_off(name)
            time.sleep(_FAULT_SECONDS)
            hosts.boot(name)
        elif fault == "cable":
            hosts.set_cable(name, is_plugged=False)
            time.sleep(_FAULT_SECONDS)
            hosts.set_cable(name, is_plugged=True)
        else:
            self._launcher.kill()
            self._launcher.wait()
            return fault
        if was_detached:
            time.sleep(_FAULT_SECONDS)
            self._attach()
        return f"{fault} {name}"

    def finish(self) -> int:
        """Lets the remaining epochs run without pauses, and returns the exit code of the run."""
        for name in HOSTS:
            (self._hosts.work(name) / "hurry").touch()
        if self._launcher.poll() is not None:
            self._attach()
        return self._launcher.wait(_END_SECONDS)

    def _attach(self) -> None:
        self._launcher = self._hosts.stretto("laptop", "attach", output=self._output)


def _agents(hosts: SshHosts, name: str) -> list[psutil.Process]:
    """Returns the training processes of a host."""
    found = []
    for pid, command in hosts.processes(name).items():
        with contextlib.suppress(OSError, psutil.Error):
            if "tally.py" in command and os.getpgid(pid) == pid:
                found.append(psutil.Process(pid))
    return found


def _memory(hosts: SshHosts) -> str:
    """Returns the resident memory and the open files of the first host's processes."""
    processes = {
        kind: psutil.Process(pid)
        for pid, command in hosts.processes(HOSTS[0]).items()
        for kind in ("supervisor", "coordinator")
        if kind in command
    }
    for agent in _agents(hosts, HOSTS[0]):
        processes |= zip(("agent", "communicator"), (agent, *agent.children()), strict=False)
    return ", ".join(
        f"{kind} {one.memory_info().rss / 1e6:.1f} MB {one.num_fds()} files" for kind, one in sorted(processes.items())
    )


def _wait_for_all_agents(hosts: SshHosts) -> None:
    """Returns when every host has made a step together with the others, or has finished."""
    for name in HOSTS:
        step, deadline = hosts.work(name) / "step", time.monotonic() + _END_SECONDS
        step.unlink(missing_ok=True)
        while not (step.exists() and step.read_text().endswith(f" {len(HOSTS)}")):
            if any((hosts.work(other) / "result.json").exists() for other in HOSTS):
                return
            if time.monotonic() > deadline:
                raise click.ClickException(f"{name} does not train with the others; see {hosts.folder}")
            time.sleep(0.5)


@click.command(help=__doc__)
@click.option("--minutes", default=60, show_default=True, help="Duration; it is also the number of faults.")
@click.option("--seed", default=0, show_default=True)
def main(minutes: int, seed: int) -> None:
    if (reason := why_unavailable()) is not None:
        raise click.ClickException(reason)
    folder = Path(mkdtemp(prefix="stretto-soak-"))
    with SshHosts(folder, (*HOSTS, "laptop")) as hosts:
        soak = Soak(hosts, minutes, seed)
        _wait_for_all_agents(hosts)
        began = time.monotonic()
        for minute in range(minutes):
            if any(folder.glob("*/work/result.json")):
                break
            memory, step = _memory(hosts), (hosts.work(HOSTS[0]) / "step").read_text().split()[0]
            click.echo(f"{(time.monotonic() - began) / 60:5.1f} min  step {step:>6}  {memory}; then {soak.suffer()}")
            time.sleep(max(0.0, began + 60 * (minute + 1) - time.monotonic()))
        _wait_for_all_agents(hosts)
        code = soak.finish()
        results = [json.loads(path.read_text()) for path in folder.glob("*/work/result.json")]
        time.sleep(2)
        left = [command for name in HOSTS for command in hosts.processes(name).values()]
    click.echo(f"{(time.monotonic() - began) / 60:5.1f} min  exit code {code}, results {results}, left running: {left}")
    if code or left or len(results) != len(HOSTS) or any(one != results[0] or one["wrong"] for one in results):
        sys.exit(f"wrong; the files are in {folder}")
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
