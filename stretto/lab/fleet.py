"""Runs agents on the hosts of an emulated network, with one launcher on each host, and finds their processes.

An agent's process is found from outside: by the network of its host, by its process group, which the launcher creates,
and by the label in its environment. The coordinator is found by the port on which it listens.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import subprocess
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from stretto.errors import ScriptFailed
from stretto.lab import host as hosts
from stretto.lab.laboratory import Laboratory

PORT: Final = 29400
_LISTENS: Final = "0A"
"""TCP_LISTEN in ``/proc/net/tcp``."""
_TICKS: Final = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True, slots=True)
class AgentProcess:
    """The training process of an agent, and its start time (monotonic seconds)."""

    label: int
    pid: int
    began: float


class EmulatedCluster:
    """Runs ``command`` in ``per_host`` agents on every host.

    Args:
        folder: receives the cluster file, its secret, and the output of launchers and agents (``host-N.log``).
        environ: environment variables in addition to those of this process.
    """

    def __init__(
        self,
        lab: Laboratory,
        command: Sequence[str],
        folder: Path,
        *,
        per_host: int = 1,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        self.lab, self.folder = lab, folder
        self.labels = [tuple(range(h * per_host, (h + 1) * per_host)) for h in range(lab.hosts)]
        cluster = _write_cluster_file(lab, folder, per_host)
        env = dict(os.environ) | dict(environ or {})
        self.launchers = [self._launch(h, hosts.command(cluster, f"host{h}", command), env) for h in range(lab.hosts)]

    @property
    def agents(self) -> int:
        return sum(len(labels) for labels in self.labels)

    def host_of(self, label: int) -> int:
        return next(h for h, labels in enumerate(self.labels) if label in labels)

    def agent_processes(self, labels: Iterable[int] | None = None) -> list[AgentProcess]:
        """Returns the running processes of these agents, or of all agents."""
        wanted = set(range(self.agents) if labels is None else labels)
        found = (
            _agent_process(pid)
            for host in {self.host_of(label) for label in wanted}
            for pid in self.lab.processes(host)
        )
        return [life for life in found if life is not None and life.label in wanted]

    def coordinator_pids(self) -> list[int]:
        """Returns the process that listens on the coordinator's port; nothing if it is an agent or a launcher."""
        others = {life.pid for life in self.agent_processes()} | {launcher.pid for launcher in self.launchers}
        for pid in self.lab.processes(0):
            with contextlib.suppress(OSError):
                if os.getpgid(pid) not in others and _listens_at(pid, PORT):
                    return [pid]
        return []

    def running(self) -> bool:
        """Returns whether a launcher still runs.

        Raises:
            ScriptFailed: a launcher has failed.
        """
        codes = [launcher.poll() for launcher in self.launchers]
        for host, code in enumerate(codes):
            if code:
                raise ScriptFailed(f"the training failed on host {host} (exit code {code}); {self.last_lines()}")
        return None in codes

    def output(self, host: int) -> str:
        """Returns the output of a host's launcher and agents."""
        return (self.folder / f"host-{host}.log").read_text(encoding="utf-8", errors="replace")

    def last_lines(self) -> str:
        """Returns the last line of each host's output, for error messages."""
        lines = (self.output(host).strip().splitlines() or ["nothing"] for host in range(self.lab.hosts))
        return "; ".join(f"last output of host {host}: {output[-1][:300]}" for host, output in enumerate(lines))

    def close(self) -> None:
        """Ends the launchers that still run, which end their agents."""
        for launcher in self.launchers:
            launcher.terminate()
        for launcher in self.launchers:
            launcher.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def _launch(self, host: int, command: list[str], env: Mapping[str, str]) -> subprocess.Popen[bytes]:
        with open(self.folder / f"host-{host}.log", "wb") as log:
            return self.lab.start(
                host, command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, process_group=0
            )


def _write_cluster_file(lab: Laboratory, folder: Path, per_host: int) -> Path:
    """Writes the cluster file and its secret; returns the path of the cluster file."""
    secret = folder / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex(16), encoding="ascii")
    lines = ['secret_file = "secret"', f"port = {PORT}"]
    for h in range(lab.hosts):
        lines += ["[[host]]", f'name = "host{h}"', f'address = "{lab.address(h)}"', f"agents = {per_host}"]
    path = folder / "cluster.toml"
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")
    return path


def _agent_process(pid: int) -> AgentProcess | None:
    """Returns the agent of a process, or None. An agent leads a process group and has a label in its environment."""
    with contextlib.suppress(OSError, StopIteration):
        if os.getpgid(pid) != pid:
            return None
        environ = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        label = next(entry for entry in environ if entry.startswith(b"STRETTO_RANK="))
        state, *fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
        if state != "Z":
            return AgentProcess(int(label.partition(b"=")[2]), pid, int(fields[18]) / _TICKS)
    return None


def _listens_at(pid: int, port: int) -> bool:
    rows = [line.split() for name in ("tcp", "tcp6") for line in _lines(f"/proc/{pid}/net/{name}")]
    at = {f"socket:[{row[9]}]" for row in rows if row[3] == _LISTENS and int(row[1].rpartition(":")[2], 16) == port}
    return any(os.readlink(f"/proc/{pid}/fd/{fd}") in at for fd in os.listdir(f"/proc/{pid}/fd"))


def _lines(path: str) -> list[str]:
    """Returns the lines of a file after its header; none if the file is missing, as without IPv6."""
    try:
        return Path(path).read_text(encoding="ascii").splitlines()[1:]
    except FileNotFoundError:
        return []
