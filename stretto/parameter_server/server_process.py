"""The process of a parameter server: a communicator without a training process."""

from __future__ import annotations

import gc
import os
import select
import signal
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

import stretto.strategies  # noqa: F401  registers the names by which agents tell servers their strategy
from stretto.agent.connect import connect
from stretto.communicator.node import Node
from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.shared_memory_path import RoundStatus, SharedMemoryService
from stretto.core.signals import FOR_SCRIPTS, do_nothing
from stretto.errors import NetworkError, StrettoError
from stretto.launch.environment import read_server_identity
from stretto.parameter_server.session.server_session import ServerSession

PATIENCE: Final = 300.0
"""Seconds without a world after which a server assumes that no agent will come back."""
_CHECK_INTERVAL: Final = 0.5


def run_launched_server(*, environ: Mapping[str, str] | None = None) -> None:
    """Run the server that the launcher has described, until all agents have left, or until SIGTERM.

    Args:
        environ: environment variables to use instead of those of this process.

    Raises:
        UsageError: the environment variables contradict each other, or the port is in use.
        NetworkError: the coordinator cannot be reached, or there was no agent for a long time.
    """
    identity = read_server_identity(os.environ if environ is None else environ)
    assert identity.coordinator is not None and identity.secret is not None
    run_server(connect(identity, "tcp", identity.coordinator, identity.secret))


def run_server(options: CommunicatorOptions) -> None:
    """Run a parameter server in this process until all agents have left, or until SIGTERM or SIGINT.

    Raises:
        Refused: the run does not admit this server.
        NetworkError: no agent was there for a long time.
    """
    gc.freeze()  # (so that the collection at each change of members is quick)
    server = _Server(options)
    with _signals_as_file(signal.SIGTERM, signal.SIGINT) as fd:
        server.run(fd)


class _Server:
    """A server; ``run(fd)`` ends it when the file descriptor ``fd`` becomes readable."""

    def __init__(self, options: CommunicatorOptions) -> None:
        uid, shared_memory = options.participant.uid, SharedMemoryService(RoundStatus())
        self._is_member = options.in_view
        self._error: StrettoError | None = None
        self._was_signalled = False
        self._leaving = False
        self._node = Node(
            options, shared_memory, lambda context: ServerSession(uid, context, self._fail), on_dismissed=self._leave
        )

    def run(self, fd: int) -> None:
        loop, session = self._node.loop, self._node.session
        loop.watch(fd, select.EPOLLIN, lambda _: self._on_signal(fd))
        loop.spawn(self._watch_agents())
        if not self._is_member:
            loop.call_soon(session.request_to_join)
        self._node.run()
        if self._error is not None:
            raise self._error

    def _on_signal(self, fd: int) -> None:
        """Leave when others have what this server holds; at the second signal, leave at once."""
        os.eventfd_read(fd)
        if self._was_signalled:
            self._leave()
        else:
            self._was_signalled = True
            self._node.session.leave(self._leave)

    def _leave(self) -> None:
        """Leave now."""
        if not self._leaving:
            self._leaving = True
            self._node.loop.spawn(self._node.leave())

    def _fail(self, error: StrettoError) -> None:
        self._error = self._error or error
        self._node.finished = True

    async def _watch_agents(self) -> None:
        """Leave when all agents have said goodbye, and fail when none was there for a long time.

        Agents say goodbye to servers too, not only to the leader, since the leader may leave as well.
        """
        node, last_active = self._node, time.monotonic()
        while not node.finished:
            await node.loop.sleep(_CHECK_INTERVAL)
            mesh, now = node.context.mesh, time.monotonic()
            agents = set(mesh.world.agents.uids)
            if agents and agents <= node.context.departed:
                self._leave()
            elif node.session.is_active:
                last_active = now
                for uid in agents - node.context.departed:
                    mesh.connection_to(uid)
            elif now - last_active > PATIENCE and not self._leaving:
                message = (
                    f"{node.name} has had no contact with agents for {PATIENCE / 60:g} minutes; start the run again"
                )
                self._fail(NetworkError(message))


@contextmanager
def _signals_as_file(*signals: signal.Signals) -> Iterator[int]:
    """Yield a file descriptor that becomes readable when one of these signals arrives. They do nothing else."""
    fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
    previous = {number: signal.signal(number, lambda *_: os.eventfd_write(fd, 1)) for number in signals}
    previous |= {number: signal.signal(number, do_nothing) for number in FOR_SCRIPTS}
    try:
        yield fd
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
        os.close(fd)
