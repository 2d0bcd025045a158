"""Emulated hosts with one core each, whose links the kernel can limit at next to no cost in CPU time."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from typing import Any, Final

import psutil

from stretto.errors import UsageError
from stretto.lab import Laboratory

_BURST_BYTES: Final = 256 << 10


class PinnedHosts(Laboratory):
    """A laboratory that pins each host to one core. If there are more hosts than cores, they share them.

    Attributes:
        interface: the name of each host's network interface.
        emulator_seconds: the CPU time that the emulator has taken, once it is closed.
    """

    interface = "tun0"
    emulator_seconds = 0.0

    def start(self, host: int, command: Sequence[str], **popen: Any) -> subprocess.Popen[Any]:
        cores = sorted(os.sched_getaffinity(0))
        return super().start(host, ["taskset", "--cpu-list", str(cores[host % len(cores)]), *command], **popen)

    def close(self) -> None:
        if self._process.poll() is None:
            times = psutil.Process(self._process.pid).cpu_times()
            self.emulator_seconds = times.user + times.system
        super().close()


class TokenBucketHosts(PinnedHosts):
    """Pinned hosts on virtual Ethernet cables, which the kernel's token bucket filter limits in both directions.

    No packet passes the emulator. It only owns the namespaces, so they and their processes end as in any laboratory.
    Two hosts have one cable. More are connected to a bridge in a further namespace.

    Args:
        rate: in bits per second.
        queue_seconds: how long a packet may wait for the link.
    """

    interface = "eth0"

    def __init__(self, count: int, rate: float, queue_seconds: float) -> None:
        super().__init__(count if count == 2 else count + 1)
        self._filter = f"tbf rate {rate:.0f}bit burst {_BURST_BYTES} latency {queue_seconds}s"
        try:
            self._lay_cables(count)
            for host in range(count):
                self._move_address(host)
        except BaseException:
            self.close()
            raise

    def _lay_cables(self, count: int) -> None:
        if count == 2:
            self._lay_cable(0, 1, self.interface)
            return
        self._run(count, "ip link add name switch up type bridge")
        for host in range(count):
            self._lay_cable(host, count, f"port{host}")
            self._run(count, f"ip link set port{host} master switch")

    def _lay_cable(self, host: int, other: int, port: str) -> None:
        self._run(host, f"ip link add name {self.interface} type veth peer name {port} netns {self._namespace(other)}")
        for owner, device in (host, self.interface), (other, port):
            self._run(owner, f"tc qdisc add dev {device} root {self._filter}")
            self._run(owner, f"ip link set {device} up")

    def _move_address(self, host: int) -> None:
        self._run(host, f"ip address flush dev {PinnedHosts.interface}")
        self._run(host, f"ip link set {PinnedHosts.interface} down")
        self._run(host, f"ip address add {self.address(host)}/24 dev {self.interface}")

    def _run(self, host: int, line: str) -> None:
        process = self.start(host, line.split(), stderr=subprocess.PIPE, text=True)
        _, error = process.communicate()
        if process.returncode:
            raise UsageError(f"`{line}` has failed: {error.strip()}; it needs iproute2, and veth, bridge and tbf")
