"""The connections of a machine process to the ranks of its script."""

from __future__ import annotations

import os
import secrets
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection, wait
from typing import Final

from stretto.errors import UsageError
from stretto.hooks.encoding import decode, encode
from stretto.hooks.messages.gradients import Gradients, Proceed, Reply
from stretto.hooks.messages.leader import Answer, Interrupt, Question
from stretto.hooks.messages.rounds import Arrival, Order, Proposal, Refuse, Resume

type Release = Resume | Reply | Interrupt
_PATIENCE: Final = 600.0
"""Seconds that the first rank at a sync point waits for the last one. They have just averaged their gradients."""
_PROPOSAL_SECONDS: Final = 10.0
"""After this time, the other ranks are taken to have gone on."""
_QUESTION_SECONDS: Final = 30.0
"""The same for a question. The ranks that have asked then follow their own wishes."""
_CREDENTIALS: Final = struct.Struct("3i")
_SECOND_TRAINING: Final = (
    "a second training has begun in this command. Only a run of one machine can have several, each in a Python process "
    "that starts when the one before has ended; start each training with its own stretto join"
)


class Ranks:
    """Listens for the ranks of one start of the command.

    Args:
        memory_file: the descriptor of the shared memory, which each rank is given.
        has_finished: tells whether the process that has trained has ended without an error.

    Attributes:
        address: of the Unix socket, in the abstract namespace.
        have_ended: whether a rank has ended after a sync point. The other ranks then train on by themselves.
        answers: each rank's answer to its latest order.
    """

    def __init__(self, memory_file: int, has_finished: Callable[[], bool] = bool) -> None:
        self._has_finished = has_finished
        self.address = f"stretto-join-{secrets.token_hex(16)}"
        self.have_ended = False
        self._process = ""
        self._memory_file = memory_file
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{self.address}")
        self._listener.listen()
        self._connections: dict[Connection, int | None] = {}
        """Each with its rank, once it has arrived."""
        self._former: set[Connection] = set()
        """The connections of a world that has lost a rank."""
        self._lifelines: list[int] = []
        """A pipe to each rank. The kernel kills the rank when its pipe is closed."""
        self._arrivals: dict[int, Arrival | Gradients] = {}
        self.answers: dict[int, bytes] = {}
        self._first_arrived_at = 0.0
        self._proposals: dict[Connection, Proposal] = {}
        self._proposed_at = 0.0
        self._questions: dict[Connection, Question] = {}
        self._asked_at = 0.0
        self._accepted = deque[Connection]()
        self._acceptor = threading.Thread(target=self._accept_all, name="stretto ranks", daemon=True)
        self._acceptor.start()

    @property
    def arrivals(self) -> list[Arrival] | None:
        """What each rank has sent, if all ranks wait for a round."""
        return self._find_all(Arrival)

    @property
    def gradients(self) -> list[Gradients] | None:
        """What each rank has sent, if all ranks wait for an all-reduce."""
        return self._find_all(Gradients)

    @property
    def question(self) -> Question | None:
        """That of the first rank, if all ranks that it concerns wait for the answer."""
        first = min(self._questions.values(), key=lambda question: question.rank, default=None)
        if first is None or len(askers := self._find_askers(first)) < first.ranks:
            return None
        by_rank = sorted((self._questions[asker] for asker in askers), key=lambda question: question.rank)
        return replace(first, parts=tuple(part for question in by_rank for part in question.parts))

    def _find_askers(self, question: Question) -> list[Connection]:
        return [connection for connection, asked in self._questions.items() if asked.topic == question.topic]

    def answer(self, answer: Answer) -> None:
        for connection in self._find_askers(self.question) if self.question else ():
            del self._questions[connection]
            _send(connection, answer)

    def _find_all[T: (Arrival, Gradients)](self, kind: type[T]) -> list[T] | None:
        found = [x for rank in sorted(self._arrivals) if isinstance(x := self._arrivals[rank], kind)]
        return found if found and len(found) == found[0].ranks else None

    def poll(self, seconds: float) -> None:
        """Wait for messages, and handle them.

        Raises:
            UsageError: only some ranks have arrived for a long time, or a second training has begun.
        """
        while self._accepted:
            self._connections[self._accepted.popleft()] = None
        for ready in wait([*self._connections, *self._former], seconds):
            assert isinstance(ready, Connection)
            self._receive(ready)
        self._answer_proposals()
        while self._questions and self.question is None and time.monotonic() - self._asked_at > _QUESTION_SECONDS:
            _send(self._questions.popitem()[0], Refuse("other ranks have not asked"))
        is_complete = self.arrivals or self.gradients
        is_summing = any(isinstance(x, Gradients) and x.held for x in self._arrivals.values())  # (for any time)
        if self._arrivals and not (is_complete or is_summing) and time.monotonic() - self._first_arrived_at > _PATIENCE:
            first = next(iter(self._arrivals.values()))
            missing = min(rank for rank in range(first.ranks) if type(self._arrivals.get(rank)) is not type(first))
            raise UsageError(
                f"rank {first.rank} has waited for {_PATIENCE:g} s in optimizer step {first.global_step:,}, which rank "
                f"{missing} has not reached; stretto join needs all ranks to call backward() and "
                "optimizer.step() equally often"
            )

    def _answer_proposals(self) -> None:
        found = list(self._proposals.values())
        is_agreed = bool(found) and found.count(found[0]) == found[0].ranks
        if is_agreed or time.monotonic() - self._proposed_at > _PROPOSAL_SECONDS:
            while self._proposals:
                connection, proposal = self._proposals.popitem()
                _send(connection, proposal if is_agreed else Refuse("other ranks have skipped other steps"))

    def _accept_all(self) -> None:
        """Runs in a thread. A rank that connects during an exchange would keep the other ranks in a collective."""
        with suppress(OSError):  # (the listener was shut down)
            while True:
                self._accept(self._listener.accept()[0])

    def _accept(self, sock: socket.socket) -> None:
        with sock, suppress(OSError):
            _, user, _ = _CREDENTIALS.unpack(sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
            if user == os.geteuid():  # (any user can connect to an abstract socket)
                watched, kept = os.pipe()
                self._lifelines.append(kept)
                with open(watched, "rb"):
                    socket.send_fds(sock, [b"m"], [self._memory_file, watched])
                self._accepted.append(Connection(sock.detach()))

    def _receive(self, connection: Connection) -> None:
        if connection.closed:
            return
        try:
            arrival: Arrival | Gradients | Proposal | Question = decode(connection.recv_bytes())
        except OSError, EOFError:
            self._drop(connection)
            return
        if connection in self._former:
            _send(connection, Resume(None))
        elif isinstance(arrival, Question):
            self._questions[connection] = arrival
            self._asked_at = time.monotonic()
        elif isinstance(arrival, Proposal):
            self._proposals[connection] = arrival
            self._proposed_at = time.monotonic()
        elif isinstance(arrival, Gradients) and self._connections[connection] is None and self._has_trained(arrival):
            _send(connection, Proceed(is_reduced=False))
        elif isinstance(arrival, Arrival) and self._connections[connection] is None and not self._admits(arrival):
            if self._has_finished():  # Otherwise the command may retry a crash, and Stretto restarts it instead.
                raise UsageError(_SECOND_TRAINING)
            _send(connection, Refuse(_SECOND_TRAINING))
        else:
            self._first_arrived_at = self._first_arrived_at if self._arrivals else time.monotonic()
            self._connections[connection] = arrival.rank
            self._arrivals[arrival.rank] = arrival
            self.have_ended = False
            self._process = arrival.process if isinstance(arrival, Arrival) else self._process

    def _has_trained(self, gradients: Gradients) -> bool:
        """Whether another process has been this rank."""
        return self.have_ended or gradients.rank in self._connections.values()

    def _admits(self, arrival: Arrival) -> bool:
        is_taken = arrival.rank in self._connections.values()
        is_next = arrival.process not in ("", self._process)
        return not is_taken and (not self.have_ended or arrival.is_elastic_restart or is_next)

    def _drop(self, connection: Connection) -> None:
        connection.close()
        self._former.discard(connection)
        self._questions.pop(connection, None)
        if self._connections.pop(connection, None) is None:
            return
        self.have_ended = True
        for other, rank in list(self._connections.items()):
            if rank is not None:
                self._former.add(other)
                del self._connections[other]
            if rank in self._arrivals:
                _send(other, Resume(None))
        self._arrivals.clear()

    def order(self, orders: Mapping[int, Order], seconds: float) -> bool:
        """Let the waiting ranks carry out these orders side by side. Return False if one has not answered in time."""
        by_rank = {rank: connection for connection, rank in self._connections.items()}
        asked = {by_rank[rank]: rank for rank in orders if rank in by_rank}
        for connection, rank in asked.items():
            _send(connection, orders[rank])
        ended = []
        for connection, rank in asked.items():
            try:
                if not connection.poll(seconds):
                    return False
                self.answers[rank] = connection.recv_bytes()
            except OSError, EOFError:
                ended.append(connection)
        for connection in ended:
            self._drop(connection)
        return True

    def release(self, order: Release, ports: Sequence[socket.socket] = ()) -> None:
        """End the sync point. Each of the first ranks also gets one of the ``ports``."""
        for connection, rank in self._connections.items():
            if rank in self._arrivals:
                _send(connection, order, ports[rank : rank + 1])
        self._arrivals.clear()

    def close(self) -> None:
        with suppress(OSError):  # (it is closed already)
            self._listener.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        for connection in (*self._accepted, *self._connections, *self._former):
            connection.close()
        self._listener.close()
        self._connections.clear()
        self._questions.clear()
        self._arrivals.clear()
        while self._lifelines:
            os.close(self._lifelines.pop())


def _send(connection: Connection, order: Order | Proposal | Answer, ports: Sequence[socket.socket] = ()) -> None:
    with suppress(OSError):  # (the rank has ended, which the next read shows)
        connection.send_bytes(encode(order))
        for port in ports:
            with socket.socket(fileno=os.dup(connection.fileno())) as sock:
                socket.send_fds(sock, [b"m"], [port.fileno()])
