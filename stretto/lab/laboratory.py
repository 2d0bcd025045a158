"""An emulated network of hosts on one machine, with a chosen rate, delay and packet loss::

    with Laboratory(hosts=4, rate="100mbit", delay="5ms") as lab:
        server = lab.start(0, ["python", "serve.py", lab.address(0)])
        lab.cut(0)

When the context ends, or when the process that created it is killed, all processes on the hosts are killed and the
network is removed.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

from stretto.core.linux import libc
from stretto.core.quantities import parse_link
from stretto.errors import UsageError
from stretto.lab import switch
from stretto.lab.switch import ALL_HOSTS, LinkCounters, NetworkEmulator

_NAMESPACES: Final = 200
"""File descriptor of the network namespace of host 0 in the emulator's process; those of the other hosts follow."""
_CLONE_NEWNET: Final = 0x40000000


class Laboratory:
    """An emulated network. Needs root.

    Args:
        hosts: number of hosts, from 2 to 64.
        rate, delay, loss, queue: values of every host's link, as text (``100mbit``, ``5ms``, ``0.5%``, ``1MiB``). The
            delay is one way between two hosts. The loss applies to each of the two links that a packet takes.
        congestion: TCP congestion control of the hosts; by default that of this machine.

    Raises:
        UsageError: a text is invalid, this process is not root, or the machine does not support network namespaces.
    """

    def __init__(
        self,
        hosts: int = 4,
        *,
        rate: str = "1gbit",
        delay: str = "100us",
        loss: str = "0",
        queue: str = "1MiB",
        congestion: str | None = None,
    ) -> None:
        quality = parse_link(rate=rate, delay=delay, loss=loss, queue=queue)
        name = f"{os.getpid()}-{os.urandom(4).hex()}"
        self._programs: list[subprocess.Popen[Any]] = []
        self._process = switch.start_emulator(name, hosts, subnet_of(os.getpid()), owned=True, congestion=congestion)
        try:
            self._emulator = NetworkEmulator(name)
            self._emulator.set(ALL_HOSTS, quality)
        except BaseException:
            self.close()
            raise

    @property
    def hosts(self) -> int:
        return self._emulator.hosts

    def set(self, host: int = ALL_HOSTS, **changes: str) -> None:
        """Changes the link of a host, or of all hosts: any of ``rate``, ``delay``, ``loss`` and ``queue``."""
        self._emulator.set(host, parse_link(**changes))

    def cut(self, host: int, other: int = ALL_HOSTS) -> None:
        """Disconnects a host from all others, or only from ``other``. Packets are dropped without any error."""
        self._emulator.cut(host, other)

    def heal(self, host: int, other: int = ALL_HOSTS) -> None:
        """Reconnects a host after :meth:`cut`."""
        self._emulator.cut(host, other, yes=False)

    def stats(self) -> list[LinkCounters]:
        return self._emulator.stats()

    def address(self, host: int) -> str:
        return self._emulator.address(host)

    def start(self, host: int, command: Sequence[str], **popen: Any) -> subprocess.Popen[Any]:
        """Runs a program on a host; ``popen`` are arguments of :class:`subprocess.Popen`."""
        program = subprocess.Popen(self._emulator.command_on(host, command), **popen)
        self._programs.append(program)
        return program

    def enter(self, host: int) -> None:
        """Moves this process, which should have only one thread, to a host, as :meth:`start` does with a new one.

        Raises:
            UsageError: the emulated network has ended.
        """
        try:
            with open(self._namespace(host), "rb") as namespace:
                if libc().setns(namespace.fileno(), _CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        except OSError as e:
            raise UsageError(f"cannot enter host {host} of the emulated network: {e.strerror}; has it ended?") from e

    def processes(self, host: int) -> list[int]:
        """Returns the process ids of all processes on a host."""
        network = os.stat(self._namespace(host))
        return [pid for pid in _pids() if _is_in_network(pid, network)]

    def _namespace(self, host: int) -> str:
        return f"/proc/{self._emulator.pid}/fd/{_NAMESPACES + host}"

    def close(self) -> None:
        """Kills all processes on the hosts and removes the network. Can be called several times."""
        self._process.send_signal(signal.SIGTERM)
        self._process.wait()
        for program in self._programs:  # the emulator has killed them, unless it was killed itself
            program.kill()
            program.wait()
        self._programs.clear()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def subnet_of(pid: int) -> str:
    """Returns a subnet for the networks of a process, so that they can be told apart in logs.

    >>> subnet_of(4660)
    '10.82.52'
    """
    return f"10.{64 + (pid >> 8) % 128}.{pid % 256}"


def _pids() -> list[int]:
    return [int(entry) for entry in os.listdir("/proc") if entry.isdigit()]


def _is_in_network(pid: int, network: os.stat_result) -> bool:
    with contextlib.suppress(OSError):
        found = os.stat(Path("/proc", str(pid), "ns/net"))
        return (found.st_dev, found.st_ino) == (network.st_dev, network.st_ino)
    return False
