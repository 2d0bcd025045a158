"""The way from a training process to its communicator, and the process at the other end."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
from pathlib import Path
from typing import Any, Protocol

from stretto.communicator.fork import fork
from stretto.communicator.messages import (
    MAX_MESSAGE,
    Leave,
    MapMemory,
    OpenPort,
    Request,
    Response,
    decode_answer,
    encode,
)
from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.process import run_communicator
from stretto.communicator.shared_memory_path import RoundStatus
from stretto.core.allocator import keep_freed_memory
from stretto.core.linux import wait_for_exit
from stretto.core.signals import leave_signals_to_the_script
from stretto.core.words import own_words
from stretto.errors import NetworkError, StrettoError
from stretto.membership.messages import Participant, View
from stretto.transport.shared_memory import SharedMemory


class Channel(Protocol):
    """Carries requests to the communicator, and responses back. The simulator has a channel in virtual time.

    Attributes:
        participant, view, link, event_log: as in :class:`CommunicatorOptions`.
        pid: the process id of the communicator.
        round_status: what both sides know of the current round.
    """

    participant: Participant
    view: View
    link: str
    event_log: Path | None
    pid: int
    round_status: RoundStatus

    def send(self, request: Request) -> bool:
        """Send a request. Returns False if the communicator has ended."""
        ...

    def receive(self) -> Response | None:
        """Wait for the next response. Returns None if the communicator has ended."""
        ...

    def create_memory(self, nbytes: int, number: int) -> SharedMemory:
        """Return zeroed memory that the communicator knows by this number. It may replace an earlier one."""
        ...

    def share_memory(self, memory: SharedMemory, number: int) -> SharedMemory:
        """Do the same with memory that exists."""
        ...

    def open_memory(self, fd: int, nbytes: int) -> SharedMemory:
        """Return the memory of the communicator that a response has named."""
        ...

    def open_port(self, request: OpenPort) -> Any:
        """Return the end for the rank: a socket, except in a simulation."""
        ...

    def is_alive(self) -> bool:
        """Whether the communicator is running."""
        ...

    def explain_end(self) -> StrettoError:
        """Return the error for a communicator that has ended without giving a reason."""
        ...

    def hang_up(self) -> None:
        """End the communicator at once. The other agents treat this one as lost."""
        ...

    def close(self, leave: Leave | None) -> None:
        """End the communicator, and wait for that. With ``leave`` it first tells the other agents."""
        ...


class ProcessChannel:
    """Forks the communicator process, and talks to it over a pair of sockets."""

    def __init__(self, options: CommunicatorOptions) -> None:
        keep_freed_memory()
        self.participant, self.view = options.participant, options.view
        self.link, self.event_log = options.link, options.event_log
        self.round_status = round_status = RoundStatus()
        own_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        for end in (own_socket, child_socket):
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_MESSAGE)
        training_pid = os.getpid()
        self.pid = fork(
            lambda: run_communicator(options, child_socket, training_pid, round_status),
            leave_signals_to_the_script,
        )
        child_socket.close()
        options.close()
        self._socket = own_socket
        self._hangup = select.poll()
        self._hangup.register(own_socket, 0)

    def send(self, request: Request) -> bool:
        try:
            self._socket.send(encode(request))
        except ConnectionError:
            return False
        return True

    def receive(self) -> Response | None:
        try:
            raw = self._socket.recv(MAX_MESSAGE)
        except ConnectionResetError:  # it ended before it read all requests; its last responses can still be read
            raw = self._socket.recv(MAX_MESSAGE)
        response: Response | None = decode_answer(raw) if raw else None
        return response

    def create_memory(self, nbytes: int, number: int) -> SharedMemory:
        return self.share_memory(SharedMemory.create(nbytes), number)

    def share_memory(self, memory: SharedMemory, number: int) -> SharedMemory:
        self.send(MapMemory(memory.fd, memory.nbytes, number))  # (if that fails, so does the next request)
        return memory

    def open_memory(self, fd: int, nbytes: int) -> SharedMemory:
        return SharedMemory.open(self.pid, fd, nbytes)

    def open_port(self, request: OpenPort) -> socket.socket:
        of_rank, of_communicator = socket.socketpair()
        with of_communicator, contextlib.suppress(ConnectionError):  # (then the next request fails too)
            socket.send_fds(self._socket, [encode(request)], [of_communicator.fileno()])
        return of_rank

    def is_alive(self) -> bool:
        return not self._hangup.poll(0)

    def explain_end(self) -> StrettoError:
        name = f"the communicator process of {own_words().agent} {self.participant.label}"
        wait_for_exit(self.pid, 1.0)  # (its socket is closed a moment before the process has ended)
        status = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if status is None or status.si_code not in (os.CLD_KILLED, os.CLD_DUMPED):
            return StrettoError(f"{name} has ended: its traceback is above")
        memory = ": was the machine out of memory?" if status.si_status == signal.SIGKILL else ""
        return NetworkError(f"{name} was killed by {signal.Signals(status.si_status).name}{memory}")

    def hang_up(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # a data loader's worker may hold a copy of the socket

    def close(self, leave: Leave | None) -> None:
        with contextlib.suppress(OSError):
            if leave is not None and self.send(leave):
                while self._socket.recv(MAX_MESSAGE):
                    continue
        self.hang_up()
        self._socket.close()
        os.waitpid(self.pid, 0)
