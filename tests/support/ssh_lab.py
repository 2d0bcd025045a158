"""Trains a script that counts its samples on hosts with real sshd. The hosts are network namespaces."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from stretto.launch.hosts import remote
from support import tally
from support.launched_scripts import wait_until
from support.ssh_hosts import SshHosts, why_unavailable

PATIENCE = 240
EPOCHS = "20"


class Lab:
    """Hosts, and a laptop with the script."""

    def __init__(self, hosts: SshHosts) -> None:
        self.hosts = hosts
        self._output = hosts.folder / "output"
        self._output.touch()
        shutil.copy(tally.__file__, hosts.work("laptop"))

    @property
    def output(self) -> str:
        """What all commands have printed."""
        return self._output.read_text()

    def start(self, *arguments: str, on: str = "laptop") -> subprocess.Popen[bytes]:
        return self.hosts.stretto(on, *arguments, output=self._output)

    def run(self, names: str, *options: str, script: Sequence[str] = (EPOCHS,)) -> subprocess.Popen[bytes]:
        return self.start("run", "--hosts", names, "--folder", "~/work", "--copy", *options, "tally.py", *script)

    def ask(self, *arguments: str, on: str = "laptop") -> str:
        """Return what a command prints. It must succeed."""
        before = len(self.output)
        assert self.start(*arguments, on=on).wait(PATIENCE) == 0, self.output
        return self.output[before:]

    def wait_for_steps(self, names: str, size: int | None = None) -> int:
        """Wait until these hosts make a step in a training of ``size`` agents, by default theirs. Return the step."""
        for name in names:
            path = self.hosts.work(name) / "step"
            path.unlink(missing_ok=True)
            wait_until(lambda: path.exists() and path.read_text().endswith(f" {size or len(names)}"), PATIENCE)  # noqa: B023
        return int(path.read_text().split()[0])

    def finish(self, launcher: subprocess.Popen[bytes], names: str) -> None:
        """Let the training end, and check the weights of these hosts."""
        for name in names:
            (self.hosts.work(name) / "hurry").touch()
        assert launcher.wait(PATIENCE) == 0, self.output
        results = [json.loads((self.hosts.work(name) / "result.json").read_text()) for name in names]
        assert all(result == {"wrong": 0, "digest": results[0]["digest"]} for result in results)
        self.check_nothing_runs(names)

    def check_nothing_runs(self, names: str) -> None:
        """A session whose connection was cut gets no end of file, so it may stay until its idle time is over."""

        def commands() -> list[str]:
            return [command for name in names for command in self.hosts.processes(name).values()]

        try:
            wait_until(lambda: all(self.hosts.was_cut and remote.__name__ in command for command in commands()))
            wait_until(lambda: not commands(), remote._IDLE_SECONDS + 30)
        except AssertionError:
            pytest.fail(f"still running: {commands()}")


@contextmanager
def open_lab(
    folder: Path, names: Sequence[str], containers: Mapping[str, Mapping[int, int]] | None = None
) -> Iterator[Lab]:
    """Yield these hosts and a laptop; skip the test if they cannot be made here."""
    if (reason := why_unavailable()) is not None:
        pytest.skip(reason)
    with SshHosts(folder, (*names, "laptop"), containers) as hosts:
        lab = Lab(hosts)
        try:
            yield lab
        finally:
            print(lab.output)
