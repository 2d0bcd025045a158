"""The server of a federated training: a thread for each client, which waits for its tasks and updates."""

from __future__ import annotations

import queue
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import msgspec
from torch import Tensor

from stretto.core.logging import logger
from stretto.errors import Disagreement, NetworkError, PeerLost, ProtocolError, StrettoError
from stretto.federated.audit import AuditLog
from stretto.federated.authentication import Caller, Revoked
from stretto.federated.client_pool import NameInUse
from stretto.federated.evaluation import Evaluation
from stretto.federated.keys import KeyFolder
from stretto.federated.layout import Layout
from stretto.federated.messages import VERSION, decode_evaluation, decode_update, encode_task, encode_weights
from stretto.federated.rounds import Federation
from stretto.federated.storage import FederationStorage
from stretto.federated.updates import Task, Update
from stretto.federated.wire import SMALL, MessageSocket, accept_connections
from stretto.transport import addresses, tls
from stretto.transport.sockets import listen_tcp

MAX_CLIENTS: Final = 2000
"""How many clients may be connected at the same time; each takes a thread."""
_TICK_SECONDS: Final = 0.5
_REPORT_SECONDS: Final = 10.0
_SUM_SECONDS: Final = 30.0
"""How long clients have for each step of a secure sum."""
_EVALUATION_SECONDS: Final = 600.0
"""How long clients have to evaluate the final weights."""
_MAX_NAME: Final = 256
_SPENT: Final = "its privacy budget is spent"
_GOODBYE_SECONDS: Final = 10.0
"""How long the server waits at its end for clients that still train, or whose connection broke so shortly before."""


@dataclass(frozen=True, slots=True)
class SumRequest:
    """Asks a client for its part in one step of a secure sum.

    Attributes:
        content: the message.
        replies: gets the client's name and its answer, or None if the client has gone or takes no part.
    """

    content: dict[str, Any]
    replies: queue.SimpleQueue[tuple[str, dict[str, Any] | None]]


class FederatedServer:
    """Accepts clients, and runs the rounds with them.

    Args:
        federation: the state of the training. The server passes it ``time.monotonic()``.
        secret: the secret that all clients share, or their keys.
        host: the address to listen at; empty for all.
        port: 0 for any free one.
        storage: saves each round.
        audit: gets who joins, leaves, and is refused.
        final_evaluation: whether to ask the clients to evaluate the final weights.

    Attributes:
        address: where clients connect to.
        evaluations: the clients' evaluations of the final weights, by name.

    Raises:
        UsageError: the port is in use.
    """

    def __init__(
        self,
        federation: Federation,
        secret: str | KeyFolder,
        host: str = "",
        port: int = 0,
        storage: FederationStorage | None = None,
        audit: AuditLog | None = None,
        *,
        final_evaluation: bool = False,
    ) -> None:
        self._federation, self._secret, self._storage = federation, secret, storage
        self._audit, self._wants_evaluation = audit or AuditLog(), final_evaluation
        self.evaluations: dict[str, Evaluation] = {}
        self._listener = listen_tcp(host, port)
        found = addresses.reachable_addresses() if not host else (host,)
        self.address = addresses.join(next(iter(found), "127.0.0.1"), self._listener.getsockname()[1])
        self._certificate = cache(tls.make_certificate)
        self._lock = threading.Lock()
        self._tasks: dict[str, queue.SimpleQueue[Task | SumRequest]] = {}
        self._registered: set[threading.Thread] = set()
        """The threads of clients whose model was accepted."""
        self._receipts: dict[str, dict[str, str]] = {}
        """The answer to the last update of each client."""
        self._broken: dict[str, float] = {}
        """When the connections of clients broke that have not returned."""
        self._stopped = threading.Event()
        self._stopped_at = 0.0
        self._parting: set[threading.Thread] = set()
        """The threads that send the final weights."""
        self._error: Exception | None = None
        self._threads: set[threading.Thread] = set()
        self._encoded: tuple[Tensor | None, list[Tensor]] = (None, [])
        """Weights of a round, and how they are sent."""
        self._saved_rounds = len(federation.history)

    def run(self) -> None:
        """Serve until all rounds are over.

        If an error ends it earlier, clients wait for another server.
        """
        threading.Thread(target=self._accept, name="federation", daemon=True).start()
        waiting_since, reported = time.monotonic(), ""
        try:
            while not self._federation.is_over:
                self._stopped.wait(_TICK_SECONDS)
                with suppress(PeerLost):  # (its cause is raised below)
                    self._update(lambda: self._federation.advance(time.monotonic()))
                    if self._federation.to_sum:
                        self._add_securely(self._federation.to_sum)
                if self._error is not None:
                    raise self._error
                waits_for = self._federation.waits_for()
                if not waits_for:
                    waiting_since, reported = time.monotonic(), ""
                elif waits_for != reported and time.monotonic() - waiting_since > _REPORT_SECONDS:
                    reported = waits_for
                    logger.info("round %d waits for clients: %s", self._federation.round, waits_for)
        finally:
            self._stopped_at = time.monotonic()
            self._stopped.set()
            self._take_leave()
        if self._error is not None:
            raise self._error

    def _take_leave(self) -> None:
        """End all connections. If the training is over, clients whose connection has just broken can return before."""
        deadline = self._stopped_at + _GOODBYE_SECONDS + 2 * _TICK_SECONDS
        may_return = self._federation.is_over
        while may_return and time.monotonic() < deadline:
            self._join_threads(deadline)
            may_return = any(when > self._stopped_at - _GOODBYE_SECONDS for when in list(self._broken.values()))
            time.sleep(_TICK_SECONDS if may_return else 0)
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # (wakes the thread that accepts)
        self._listener.close()
        self._join_threads(deadline)
        for thread in list(self._parting):
            thread.join()  # (the kernel ends the connection if the client does not read)

    def _join_threads(self, deadline: float) -> None:
        for thread in list(self._threads):
            if thread.is_alive():  # (one that is about to start cannot be joined)
                thread.join(max(0.0, deadline - time.monotonic()))

    def _update(self, change: Callable[[], Any]) -> Any:
        """Change the state of the training, hand out the tasks that result, and save the round if one has ended."""
        with self._lock:
            if self._error is not None:  # (the state may be that of half a round)
                raise PeerLost("the server has ended") from self._error
            result = self._attempt(change)
            if len(self._federation.history) > self._saved_rounds:
                self._saved_rounds = len(self._federation.history)
                if self._storage is not None:
                    self._storage.save(self._federation)
            for name, task in self._federation.take_tasks(time.monotonic()):
                if name in self._tasks:  # (else it is about to leave)
                    self._tasks[name].put(task)
            return result

    def _attempt(self, change: Callable[[], Any]) -> Any:
        """Return ``change()``. An error that is not the fault of a client ends the server."""
        try:
            return change()
        except (Disagreement, NetworkError):
            raise
        except Exception as e:
            self._error = e
            self._stopped.set()
            raise PeerLost("the server has ended") from e

    def _record(self, event: str, **fields: object) -> None:
        """Write to the audit log. The server ends if that fails."""
        with self._lock, suppress(PeerLost):
            self._attempt(lambda: self._audit.write(event, **fields))

    # One client

    def _accept(self) -> None:
        for sock, address in accept_connections(self._listener):
            if len(self._threads) >= MAX_CLIENTS:
                self._report_refusal(Caller(sock, address, ""), f"{MAX_CLIENTS} are connected, which is the limit")
                sock.close()
                continue
            thread = threading.Thread(target=self._serve, args=(sock, address), name="client", daemon=True)
            self._threads.add(thread)
            thread.start()

    def _serve(self, sock: socket.socket, address: str) -> None:
        """Talk with one client until it has gone."""
        caller = Caller(sock, address, self._secret)
        try:
            self._talk(caller, caller.authenticate(self._certificate))
        except PeerLost:
            pass  # (clients come and go)
        except (StrettoError, OSError, msgspec.DecodeError) as e:
            self._report_refusal(caller, str(e))
        finally:
            self._registered.discard(threading.current_thread())
            caller.sock.close()
            self._threads.discard(threading.current_thread())

    def _report_refusal(self, caller: Caller, reason: str) -> None:
        who = f"client {caller.name!r}" if caller.name else "a client"
        logger.warning("%s at %s is refused: %s", who, caller.address, reason)
        self._record("refused", client=caller.name, address=caller.address, reason=reason)

    def _talk(self, caller: Caller, connection: MessageSocket) -> None:
        try:
            self._greet(caller, connection)
            introduction = connection.receive()
            layout = self._register(caller.name, introduction, connection)
            receipt = self._receipts.get(caller.name, {}).get(str(introduction.get("unconfirmed")))
            connection.send({"kind": "registered", "receipt": receipt})
            if self._wait_until_ready(caller, connection):
                self._update(lambda: self._enter(caller, layout, bool(introduction.get("lasting"))))
                self._take_part(caller, connection, layout)
        except (StrettoError, msgspec.DecodeError) as e:
            _refuse(connection, e)
            raise

    def _greet(self, caller: Caller, connection: MessageSocket) -> None:
        """Learn the client's name, and tell it the strategy. The name of a client with a key is that of the key."""
        hello = connection.receive()
        name = str(hello.get("name", ""))
        caller.name = caller.name or name[:_MAX_NAME]
        caller.check_key()
        if name != caller.name:
            raise Disagreement(f"its name is not that of its key, or is longer than {_MAX_NAME} characters")
        connection.send({"kind": "welcome", "strategy": str(self._federation.strategy), "version": VERSION})
        if hello.get("version") != VERSION:
            connection.receive()  # (former versions understand a refusal only after they have sent their model)
            raise Disagreement("it has another version of Stretto than the server: install the same")

    def _register(self, name: str, introduction: dict[str, Any], connection: MessageSocket) -> Layout:
        """Check the model of a client, and return what it is."""
        layout = msgspec.json.decode(str(introduction.get("layout")), type=Layout)

        def check(weights: Tensor | None) -> bool:
            is_alone = not self._registered
            if is_accepted := self._federation.check(name, layout, weights, is_alone=is_alone):
                self._registered.add(threading.current_thread())
            return is_accepted

        connection.limit = SMALL + 4 * layout.numel * layout.dtype.itemsize
        if not self._update(lambda: check(None)):
            weights = _ask_for_weights(connection, layout)
            self._update(lambda: check(weights))
        return layout

    def _enter(self, caller: Caller, layout: Layout, has_lasting_name: bool) -> None:
        self._federation.check(caller.name, layout)
        self._audit.write("joined", client=caller.name, address=caller.address)
        self._federation.add(caller.name, layout, time.monotonic(), has_lasting_name=has_lasting_name)
        self._tasks[caller.name] = queue.SimpleQueue()
        self._broken.pop(caller.name, None)

    def _take_part(self, caller: Caller, connection: MessageSocket, layout: Layout) -> None:
        """Let a client train until it leaves, or the server ends."""
        name, reason = caller.name, "it was refused"
        try:
            reason = self._train(caller, connection, layout)
            connection.finish()
        except PeerLost as e:
            reason = "the connection has ended"
            if isinstance(e.__cause__, OSError):  # (else the client has ended the connection itself)
                self._broken[name] = time.monotonic()
            raise
        finally:
            del self._tasks[name]
            self._record("left", client=name, reason=reason)
            self._update(lambda: self._federation.remove(name, time.monotonic(), is_spent=reason == _SPENT))

    def _train(self, caller: Caller, connection: MessageSocket, layout: Layout) -> str:
        """Send tasks and receive updates. Return why that has ended."""
        strategy = self._federation.strategy
        while (task := self._next_task(caller, connection)) is not None:
            caller.check_key()
            if isinstance(task, SumRequest):
                self._pass_on(task, caller.name, connection)
                continue
            weights = self._encode_weights(task, layout)
            connection.send(encode_task(task, weights) | {"seconds_left": self._federation.seconds_left})
            if not self._wait_for_message(caller, connection, lambda: self._leaves_now):
                if self._federation.is_over:  # (what is larger than the buffers of a busy client does not reach it)
                    connection.send({"kind": "over", "weights": None})
                return "the server has ended"
            message = connection.receive()
            caller.check_key()
            if message["kind"] == "spent":
                logger.info("client %r leaves: %s", caller.name, _SPENT)
                return _SPENT
            update = decode_update(message, strategy.codec, layout, hidden=strategy.secure)
            refusal = self._receive(caller.name, update, connection)
            self._receipts[caller.name] = {str(message.get("id")): refusal}
            connection.send({"kind": "receipt", "refusal": refusal})
        if not self._federation.is_over:
            return "the server has ended"
        self._part(caller, connection)
        return "the training is over"

    def _part(self, caller: Caller, connection: MessageSocket) -> None:
        """Send the final weights, and receive the client's evaluation of them."""
        caller.check_key()
        self._parting.add(threading.current_thread())
        connection.send({"kind": "over", "weights": self._federation.weights, "evaluate": self._wants_evaluation})
        deadline = time.monotonic() + _EVALUATION_SECONDS
        if self._wants_evaluation and self._wait_for_message(caller, connection, lambda: time.monotonic() > deadline):
            self.evaluations[caller.name] = decode_evaluation(connection.receive())
            self._record("evaluated", client=caller.name)

    def _wait_until_ready(self, caller: Caller, connection: MessageSocket) -> bool:
        """Wait until a client has begun its loop; until then it gets no tasks. Return False if the server ends."""

        def gives_up() -> bool:
            return self._leaves_now if caller.name in self._broken else self._stopped.is_set()

        if self._wait_for_message(caller, connection, gives_up):
            connection.receive()
            return True
        if self._federation.is_over:
            connection.send({"kind": "over", "weights": None})
        connection.finish()
        return False

    def _wait_for_message(self, caller: Caller, connection: MessageSocket, gives_up: Callable[[], bool]) -> bool:
        """Return whether a client has sent something before the server gives up."""
        while not connection.has_data(_TICK_SECONDS):
            caller.check_key()
            if gives_up():
                return False
        return True

    @property
    def _leaves_now(self) -> bool:
        """Whether the server ends, and has waited long enough for clients to which it owes the final weights."""
        return self._stopped.is_set() and (
            not self._federation.is_over or time.monotonic() > self._stopped_at + _GOODBYE_SECONDS
        )

    def _pass_on(self, request: SumRequest, name: str, connection: MessageSocket) -> None:
        reply = None
        try:
            connection.send(request.content)
            reply = connection.receive()
        finally:
            request.replies.put((name, reply if reply is not None and len(reply) > 1 else None))

    def _ask(self, step: str, requests: Mapping[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Send each client its request for a step of a secure sum; return the answers of those that are still there."""
        replies: queue.SimpleQueue[tuple[str, dict[str, Any] | None]] = queue.SimpleQueue()
        present = {name: self._tasks[name] for name in requests if name in self._tasks}
        for name, tasks in present.items():
            tasks.put(SumRequest({"kind": "sum", "step": step, **requests[name]}, replies))
        found, deadline = {}, time.monotonic() + _SUM_SECONDS
        with suppress(queue.Empty):
            for _ in present:
                name, reply = replies.get(timeout=max(0.0, deadline - time.monotonic()))
                if reply is not None:
                    found[name] = reply
        return found

    def _add_securely(self, names: Sequence[str]) -> None:
        """Add the updates of these clients without seeing them, and end the round."""
        from stretto.federated.secure_sum import add_securely  # noqa: PLC0415  needs an optional package

        total: Tensor | None
        try:
            total, counted = add_securely(names, self._ask, self._federation.min_clients)
            if len(total) != self._federation.model.layout.numel + 1 or total[-1] < len(counted):
                raise ProtocolError("a client has added something that is no update")
        except (ProtocolError, LookupError, ValueError, TypeError, AttributeError) as e:
            number, total, counted = self._federation.round, None, ()
            logger.warning("the secure sum of round %d has failed, and the round begins again: %s", number, e)
            self._record("sum failed", round=number, reason=str(e))
        self._update(lambda: self._federation.finish_sum(counted, total, time.monotonic()))

    def _next_task(self, caller: Caller, connection: MessageSocket) -> Task | SumRequest | None:
        """Wait for a task. Returns None when the server ends.

        Raises:
            PeerLost: the client has gone.
        """
        while not self._stopped.is_set():
            with suppress(queue.Empty):
                return self._tasks[caller.name].get(timeout=_TICK_SECONDS)
            caller.check_key()
            if connection.has_data():
                connection.receive()  # (raises PeerLost if the connection has ended)
                raise ProtocolError(f"{connection.peer} sends something without a task")
        return None

    def _encode_weights(self, task: Task, layout: Layout) -> list[Tensor]:
        """Return the weights of a round as all its clients get them."""
        with self._lock:
            if self._encoded[0] is not task.weights:
                codec = self._federation.strategy.download
                self._encoded = task.weights, encode_weights(task.weights, codec, layout, task.round)
            return self._encoded[1]

    def _receive(self, name: str, update: Update, connection: MessageSocket) -> str:
        def receive() -> str:
            self._federation.count_bytes(connection.sent, connection.received)
            connection.sent = connection.received = 0
            return self._federation.receive(name, update, time.monotonic())

        refusal: str = self._update(receive)
        return refusal


def _ask_for_weights(connection: MessageSocket, layout: Layout) -> Tensor:
    """Return a client's initial weights."""
    connection.send({"kind": "send weights"})
    weights = connection.receive().get("weights")
    if weights is None:
        raise Disagreement(
            "the server has no initial weights, and this client keeps its own to itself, since it has a privacy budget "
            "or has trained them: start the server with --init FILE"
        )
    if not isinstance(weights, Tensor) or weights.shape != (layout.numel,) or not weights.isfinite().all():
        raise ProtocolError("its weights do not fit its model, or are not finite")
    return weights


def _refuse(connection: MessageSocket, error: Exception) -> None:
    """Tell a client why it cannot take part, unless one side has just ended: then the client waits for a server."""
    if isinstance(error, PeerLost):
        return
    with suppress(PeerLost):
        causes = {"name_in_use": isinstance(error, NameInUse), "revoked": isinstance(error, Revoked)}
        connection.send({"kind": "refused", "reason": str(error), **causes})
    connection.finish()
