"""The coordinator process: it listens when the start returns, survives its parent, and ends when it is not needed."""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from types import SimpleNamespace

import psutil
import pytest
from support.ports import free_port

from stretto.errors import StrettoError, UsageError
from stretto.membership import coordinator_main
from stretto.membership.coordinator_main import wait_until_unneeded
from stretto.membership.coordinator_process import (
    BEGIN_WITHOUT,
    RUN_FINISHED,
    CoordinatorHandle,
    CoordinatorOptions,
    start_coordinator,
)
from stretto.transport import addresses

SECRET = "a secret of the tests"
MARK = f"test {os.getpid()}"


@dataclass
class FakeCoordinator:
    """Returns the number of connected agents from a list, one entry per call."""

    present: Iterator[int]
    missing: tuple[int, ...] = ()
    returned: list[int] = field(default_factory=list)
    absent: list[int] = field(default_factory=list)

    def begin_without(self, label: int) -> None:
        self.absent.append(label)

    def num_present(self) -> int:
        self.returned.append(next(self.present, 0))
        return self.returned[-1]

    def missing_labels(self) -> tuple[int, ...]:
        return self.missing


def coordinators() -> list[psutil.Process]:
    """Returns the coordinator processes that these tests have started."""
    found = []
    for process in psutil.process_iter(["cmdline", "environ"]):
        info = process.info
        if (
            "stretto.membership.coordinator_main" in (info["cmdline"] or [])
            and (info["environ"] or {}).get("MARK") == MARK
        ):
            found.append(process)
    return [p for p in found if p.status() != psutil.STATUS_ZOMBIE]


@pytest.fixture(autouse=True)
def _no_process_is_left(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("MARK", MARK)
    yield
    wait_until(lambda: not coordinators())


def wait_until(true: Callable[[], bool], seconds: float = 20.0) -> None:
    ends = time.monotonic() + seconds
    while not true():
        assert time.monotonic() < ends, "timeout"
        time.sleep(0.02)


def listens(address: str) -> bool:
    try:
        socket.create_connection(addresses.split(address)).close()
    except ConnectionRefusedError:
        return False
    return True


def closed_by_parent(last_message: bytes) -> socket.socket:
    """Returns a connection to a parent that has sent ``last_message`` and closed it."""
    parent, child = socket.socketpair()
    parent.sendall(last_message)
    parent.close()
    return child


def test_the_coordinator_listens_when_the_start_returns_and_ends_when_it_is_released() -> None:
    with start_coordinator(2, SECRET, "127.0.0.1") as handle:
        assert listens(handle.address)
        (process,) = coordinators()
        assert SECRET not in " ".join(process.cmdline()) and SECRET not in str(process.environ())
    wait_until(lambda: not coordinators())
    assert not listens(handle.address)


def test_a_port_that_is_in_use_raises_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(UsageError, match=f"port {port} is in use"):
            start_coordinator(2, SECRET, "127.0.0.1", port, port_timeout=0.0)
    with pytest.raises(UsageError, match="not an address of this machine"):
        start_coordinator(2, SECRET, "203.0.113.1")


def test_the_coordinator_waits_for_a_port_that_an_earlier_one_still_uses() -> None:
    port = free_port()
    taken = socket.create_server(("127.0.0.1", port))
    handle = CoordinatorHandle()
    process = subprocess.Popen(handle.command(), pass_fds=(handle.child_descriptor,))
    time.sleep(0.2)
    taken.close()
    call = CoordinatorOptions(num_agents=2, secret=SECRET, host="127.0.0.1", port=port, port_timeout=20.0)
    with handle:
        assert handle.configure(call) == f"127.0.0.1:{port}"
    assert process.wait() == 0


def test_the_coordinator_does_not_import_torch() -> None:
    look = "import sys, stretto.membership.coordinator_main; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", look], check=False).returncode == 0


def test_a_process_that_ends_before_it_listens_raises_an_error() -> None:
    handle = CoordinatorHandle()
    with pytest.raises(StrettoError, match="ended before it could listen"):
        handle.configure(CoordinatorOptions(num_agents=2, secret=SECRET, host="", port=0))
    handle.close()


def test_the_coordinator_survives_a_parent_that_is_killed() -> None:
    start = (
        "from stretto.membership.coordinator_process import start_coordinator\nimport os, time\n"
        f"handle = start_coordinator(2, {SECRET!r}, '127.0.0.1')\n"
        "print(handle.address, flush=True)\ntime.sleep(600)\n"
    )
    with subprocess.Popen([sys.executable, "-c", start], stdout=subprocess.PIPE, process_group=0) as parent:
        assert parent.stdout is not None
        address = parent.stdout.readline().decode().strip()
        (process,) = coordinators()
        assert process.ppid() != parent.pid
        os.killpg(parent.pid, signal.SIGKILL)
    assert re.fullmatch(r"127\.0\.0\.1:\d+", address) and listens(address)
    process.kill()  # it would end by itself, a moment later


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets time pass only while the coordinator sleeps."""
    now = [0.0]

    def sleep(seconds: float) -> None:
        now[0] += seconds

    monkeypatch.setattr(coordinator_main, "time", SimpleNamespace(monotonic=lambda: now[0], sleep=sleep))


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("last_message", [RUN_FINISHED, b""], ids=["released", "parent was killed"])
def test_the_coordinator_stays_until_all_agents_have_left(last_message: bytes) -> None:
    with closed_by_parent(last_message) as handle:
        coordinator = FakeCoordinator(iter([2, 1, 1, 0]))
        wait_until_unneeded(coordinator, handle, abandoned_timeout=0.0)
        assert coordinator.returned == [2, 1, 1, 0]


def test_the_parent_names_agents_that_will_not_come() -> None:
    parent, handle = socket.socketpair()
    coordinator = FakeCoordinator(iter([0]))
    with parent, handle, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(wait_until_unneeded, coordinator, handle)
        parent.sendall(BEGIN_WITHOUT + b"1\n")
        parent.sendall(BEGIN_WITHOUT + b"3\n" + RUN_FINISHED)
        waiting.result(20)
    assert coordinator.absent == [1, 3] and coordinator.returned == [0]


@pytest.mark.usefixtures("clock")
def test_if_the_parent_was_killed_the_coordinator_waits_a_moment_for_agents_to_reconnect() -> None:
    with closed_by_parent(b"") as handle:
        coordinator = FakeCoordinator(iter([1, 0, 1, 0]))
        wait_until_unneeded(coordinator, handle, abandoned_timeout=0.3)
        assert coordinator.returned[:4] == [1, 0, 1, 0] and len(coordinator.returned) > 5


@pytest.mark.usefixtures("clock")
def test_if_the_parent_was_killed_before_the_first_view_the_coordinator_ends() -> None:
    with closed_by_parent(b"") as handle:
        coordinator = FakeCoordinator(iter([1] * 1000), missing=(0,))
        wait_until_unneeded(coordinator, handle, abandoned_timeout=0.2)
        assert len(coordinator.returned) < 100
