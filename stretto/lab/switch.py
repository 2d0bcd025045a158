"""Starts and controls the network emulator ``switch.c``, which is compiled at its first use."""

from __future__ import annotations

import hashlib
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from stretto.core.linux import wait_for_exit
from stretto.core.quantities import LinkQuality
from stretto.errors import UsageError

_SOURCE: Final = Path(__file__).with_name("switch.c")
_ALLOWED: Final = Path("/proc/sys/net/ipv4/tcp_allowed_congestion_control")
_MAX_ANSWER: Final = 1 << 16
_TIMEOUT: Final = 5.0
ALL_HOSTS: Final = -1
"""Stands for all hosts where the number of a host is expected."""


@dataclass(frozen=True, slots=True)
class LinkCounters:
    """The traffic of a host's link.

    Attributes:
        sent, received: bytes with IP headers.
        dropped: packets that a full queue dropped.
        lost: packets that were lost, or dropped because a host was disconnected.
    """

    sent: int
    received: int
    dropped: int
    lost: int


class NetworkEmulator:
    """Controls a running emulator by its name, from any process of the same user.

    Raises:
        UsageError: no emulator of that name is running.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        pid, hosts, self.subnet = self._request("about").split()
        self.pid, self.hosts = int(pid), int(hosts)

    def set(self, host: int, quality: LinkQuality) -> None:
        """Changes the link of a host, or of :data:`ALL_HOSTS`, while programs run."""
        self._check(host)
        values = (quality.rate, quality.delay, quality.loss, quality.queue)
        self._request(f"set {host} " + " ".join("-1" if v is None else f"{v:.12g}" for v in values))

    def cut(self, host: int, other: int = ALL_HOSTS, *, yes: bool = True) -> None:
        """Disconnects a host from all others, or only from ``other``; ``yes=False`` reconnects it."""
        self._check(host)
        self._check(other)
        self._request(f"cut {host} {other} {int(yes)}")

    def stats(self) -> list[LinkCounters]:
        return [LinkCounters(*map(int, row.split())) for row in self._request("stats").splitlines()]

    def address(self, host: int) -> str:
        self._check(host)
        return f"{self.subnet}.{host + 1}"

    def command_on(self, host: int, command: Sequence[str]) -> list[str]:
        """Returns the command that runs ``command`` on a host."""
        self._check(host)
        return [str(compiled_program()), "enter", str(self.pid), str(host), *command]

    def stop(self) -> None:
        """Ends the emulator and all processes on its hosts."""
        self._request("stop")
        wait_for_exit(self.pid, _TIMEOUT)

    def _check(self, host: int) -> None:
        if not ALL_HOSTS <= host < self.hosts:
            raise UsageError(f"there is no host {host} in the network {self.name}; it has 0 to {self.hosts - 1}")

    def _request(self, text: str) -> str:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as mine:
            mine.bind("")  # Linux assigns an abstract address, to which the answer is sent
            mine.settimeout(_TIMEOUT)
            try:
                mine.connect(f"\0stretto-lab-{self.name}")
                mine.send(text.encode())
                return mine.recv(_MAX_ANSWER).decode()
            except ConnectionRefusedError:
                raise UsageError(f"no network named {self.name!r} is running; start one with: stretto lab up") from None
            except TimeoutError:
                raise UsageError(
                    f"the network {self.name!r} does not answer; it belongs to another user, or its process is stopped"
                ) from None


def start_emulator(
    name: str, hosts: int, subnet: str, *, owned: bool, congestion: str | None
) -> subprocess.Popen[bytes]:
    """Starts an emulator and waits until its hosts are ready.

    Args:
        owned: whether the emulator ends with this process, even if this process is killed.

    Raises:
        UsageError: the machine does not support it, or the name is in use.
    """
    if os.geteuid() != 0:
        raise UsageError("an emulated network needs root, to create network namespaces; run it with sudo")
    owner = str(os.getpid() if owned else 0)
    process = subprocess.Popen(
        [compiled_program(), "serve", name, str(hosts), subnet, owner, congestion or ""],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )
    assert process.stdout is not None and process.stderr is not None
    with process.stdout, process.stderr:
        if process.stdout.readline() == b"ready\n":
            return process
        output = process.stderr.read().decode().strip()
    process.wait()
    raise UsageError(_error_message(name, output, congestion))


def _error_message(name: str, output: str, congestion: str | None) -> str:
    if output.startswith("name:"):
        return f"a network named {name!r} is already running; stop it with: stretto lab down --name {name}"
    if output.startswith("/dev/net/tun"):
        return f"{output}; load the kernel's tun module (modprobe tun), or give the container access to this device"
    if output.startswith("unshare"):
        return (
            f"cannot create a network namespace ({output}); run it with CAP_SYS_ADMIN, outside a restricted container"
        )
    if congestion and output.startswith(f"{congestion}:"):
        allowed = _ALLOWED.read_text(encoding="ascii").strip()
        return f"the congestion control {congestion} is not allowed; use one of: {allowed}, or allow it in {_ALLOWED}"
    return f"the network emulator ended: {output}"


def compiled_program(cache: Path | None = None) -> Path:
    """Returns the path of the compiled emulator in the cache (``~/.cache/stretto``); compiles it if it is missing.

    Raises:
        UsageError: there is no C compiler, or the source does not compile.
    """
    source = _SOURCE.read_bytes()
    folder = (cache or Path.home() / ".cache" / "stretto") / "lab"
    path = folder / f"switch-{hashlib.sha256(source).hexdigest()[:16]}"
    if not path.exists():
        _compile(folder, path)
    return path


def _compile(folder: Path, path: Path) -> None:
    compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
    if compiler is None:
        raise UsageError(
            "the network emulator must be compiled, and there is no C compiler; install one: apt install gcc"
        )
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder) as draft:
        out = Path(draft, "switch")
        done = subprocess.run(
            [compiler, "-O2", "-o", out, _SOURCE], capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL
        )
        if done.returncode:
            raise UsageError(f"{compiler} cannot compile {_SOURCE}: {done.stderr.strip()[:2000]}")
        out.replace(path)
