"""Runs with a store: they continue without a majority, and joining agents find the remaining ones."""

from __future__ import annotations

import contextlib
import os
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import pytest
from support import stores as servers
from test_stores import SECRET, Run, run, server, until

from stretto.membership.client import MembershipClient
from stretto.membership.coordinator import Coordinator
from stretto.membership.join import join_run
from stretto.membership.messages import STORE_UID, Report, View
from stretto.membership.stores import open_store
from stretto.transport import addresses as places

pytestmark = pytest.mark.network
__all__ = ["run", "server", "servers"]


def run_coordinator(address: str, size: int) -> None:
    Coordinator(size, SECRET, "127.0.0.1", store=open_store(address, SECRET)).start()


def run_agent(address: str, label: int, size: int, on_view: Callable[[View], object]) -> None:
    """Runs an agent that is always in the middle of a full synchronization, and joins again if it is removed."""
    listener = socket.create_server(("127.0.0.1", 0))
    control = (places.join(*listener.getsockname()),)
    found = join_run(
        address, SECRET, label, size, addresses=(), control_addresses=control, host="here", pid=os.getpid()
    )
    todo: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()

    def report() -> Report:
        return Report(found.participant.uid, 4, True, b"\0", True, True, "a model")

    client = MembershipClient(
        found.participant,
        SECRET,
        view=found.view,
        leader_socket=found.sock,
        leader=found.leader,
        listener=listener,
        on_freeze=lambda number: todo.put(lambda: client.report_frozen(number, report())),
        on_hold_barrier=lambda: todo.put(lambda: client.waiting_at_barrier(4)),
        on_view=on_view,
        on_removed=lambda why: todo.put(lambda: client.request_to_join("a model")),
        on_rejected=print,
        log=print,
        log_event=lambda *what, **fields: None,
        store=open_store(address, SECRET),
    )
    client.start()
    on_view(found.view)
    if all(member.uid != found.participant.uid for member in found.view.members):
        client.request_to_join("a model")
    while True:
        todo.get()()


class Process:
    """A forked process, and the latest view that it has reported."""

    def __init__(self, function: Callable[..., None], *args: Any, reports_views: bool = True) -> None:
        reading, writing = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)  # (keeps views apart)
        self.view: View | None = None
        self.pid = os.fork()
        if self.pid == 0:
            try:
                function(*args, *([lambda view: writing.send(msgspec.msgpack.encode(view))] if reports_views else []))
                time.sleep(1000)
            except BaseException:
                import traceback

                traceback.print_exc()
            finally:
                os._exit(1)
        writing.close()
        threading.Thread(target=self._read, args=(reading,), daemon=True).start()

    def _read(self, reading: socket.socket) -> None:
        with reading:
            while data := reading.recv(1 << 16):
                self.view = msgspec.msgpack.decode(data, type=View)

    def labels(self) -> list[int]:
        return [] if self.view is None else sorted(member.label for member in self.view.members)

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)


@pytest.fixture
def start() -> Iterator[Callable[..., Process]]:
    made: list[Process] = []

    def begin(*what: Any, **how: Any) -> Process:
        made.append(Process(*what, **how))
        return made[-1]

    yield begin
    for process in made:
        process.kill()


@pytest.mark.sampled(1, among="etcd")
def test_one_of_three_agents_continues_without_a_majority_and_another_one_joins(
    run: Run, start: Callable[..., Process]
) -> None:
    coordinator = start(run_coordinator, run.address, 3, reports_views=False)
    agents = [start(run_agent, run.address, label, 3) for label in range(3)]
    until(lambda: all(agent.labels() == [0, 1, 2] for agent in agents))
    assert agents[0].view is not None and agents[0].view.voters == (STORE_UID,)
    for victim in (coordinator, agents[0], agents[2]):
        victim.kill()
    until(lambda: agents[1].labels() == [1])
    again = start(run_agent, run.address, 0, 3)
    until(lambda: agents[1].labels() == again.labels() == [0, 1])
    assert agents[1].view == again.view == run.open().current_view()
