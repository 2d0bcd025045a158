"""The server's side of one connection, from the client's greeting to the final weights."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import msgspec
from torch import Tensor

from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.errors import Disagreement, PeerLost, ProtocolError, StrettoError
from stretto.federated.authentication import Caller, Revoked
from stretto.federated.client_pool import NameInUse
from stretto.federated.hub import TICK_SECONDS, Hub, SumRequest
from stretto.federated.layout import Layout
from stretto.federated.messages import VERSION, decode_evaluation, decode_update, encode_task
from stretto.federated.updates import Task
from stretto.federated.wire import SMALL, MessageSocket

_EVALUATION_SECONDS: Final = 600.0
"""How long clients have to evaluate the final weights."""
_MAX_NAME: Final = 256
_SPENT: Final = "its privacy budget is spent"
_REVOKED: Final = "its key is revoked"


class Conversation:
    """Talks with one client, in a thread of its own.

    Args:
        hub: the state of the server.
        caller: the client, which has proven the secret or a key.
        connection: the connection to it.
    """

    def __init__(self, hub: Hub, caller: Caller, connection: MessageSocket) -> None:
        self._hub, self._federation, self._caller, self._connection = hub, hub.federation, caller, connection

    @property
    def _name(self) -> str:
        return self._caller.name

    def run(self) -> None:
        """Talk until the client has gone, or the server ends.

        Raises:
            PeerLost: the connection or the server has ended.
            StrettoError, msgspec.DecodeError: the client is refused, and was told why.
        """
        try:
            self._greet()
            introduction = self._receive()
            layout = self._register(introduction)
            if self._wait_until_ready():
                self._hub.update(lambda: self._enter(layout, has_lasting_name=bool(introduction.get("lasting"))))
                self._take_part()
        except PeerLost:
            raise  # (no refusal: if the server has ended, the client waits for another one)
        except (StrettoError, msgspec.DecodeError) as e:
            self._refuse(e)
            raise
        finally:
            self._hub.registered.discard(threading.current_thread())

    def _refuse(self, error: Exception) -> None:
        causes = {"name_in_use": isinstance(error, NameInUse), "revoked": isinstance(error, Revoked)}
        with suppress(PeerLost):
            self._connection.send({"kind": "refused", "reason": str(error), **causes})
        self._connection.finish()

    def _receive(self) -> dict[str, Any]:
        """Wait for a message. No message of a client is used once its key is revoked."""
        self._wait_for_message(lambda: False)
        message = self._connection.receive()
        self._caller.check_key()
        return message

    def _wait_for_message(self, gives_up: Callable[[], bool]) -> bool:
        """Return whether the client has sent something before the server gives up."""
        while not self._connection.has_data(TICK_SECONDS):
            self._caller.check_key()
            if gives_up():
                return False
        return True

    # Joining

    def _greet(self) -> None:
        """Learn the client's name, and tell it the strategy. The name of a client with a key is that of the key."""
        hello = self._receive()
        name = str(hello.get("name", ""))
        self._caller.name = self._name or name[:_MAX_NAME]
        if name != self._name:
            raise Disagreement(f"its name is not that of its key, or is longer than {_MAX_NAME} characters")
        self._connection.send({"kind": "welcome", "strategy": str(self._federation.strategy), "version": VERSION})
        if hello.get("version") != VERSION:
            self._receive()  # (a client that ignores the version reads a refusal only after it has sent its model)
            raise Disagreement("it has another version of Stretto than the server: install the same")

    def _register(self, introduction: dict[str, Any]) -> Layout:
        """Check the client's model, and tell the client what became of its last update. Return the model."""
        layout = decode_json(str(introduction.get("layout")), Layout)
        self._connection.limit = SMALL + 4 * layout.numel * layout.dtype.itemsize
        if not self._hub.update(lambda: self._check(layout, None)):
            weights = self._ask_for_weights(layout)
            self._hub.update(lambda: self._check(layout, weights))
        receipt = self._hub.receipts.get(self._name, {}).get(str(introduction.get("unconfirmed")))
        self._connection.send({"kind": "registered", "receipt": receipt})
        return layout

    def _check(self, layout: Layout, weights: Tensor | None) -> bool:
        """Return True if the model is accepted, and False if the server needs its weights first."""
        if is_accepted := self._federation.check(self._name, layout, weights, is_alone=not self._hub.registered):
            self._hub.registered.add(threading.current_thread())
        return is_accepted

    def _ask_for_weights(self, layout: Layout) -> Tensor:
        self._connection.send({"kind": "send weights"})
        weights = self._receive().get("weights")
        if weights is None:
            raise Disagreement(
                "the server has no initial weights, and this client keeps its own to itself, since it has a privacy "
                "budget or has trained them: start the server with --init FILE"
            )
        if not isinstance(weights, Tensor) or weights.shape != (layout.numel,) or not weights.isfinite().all():
            raise ProtocolError("its weights do not fit its model, or are not finite")
        return weights

    def _wait_until_ready(self) -> bool:
        """Wait until the client has begun its loop; until then it gets no tasks. Return False if the server ends."""
        hub = self._hub
        if self._wait_for_message(lambda: hub.leaves_now() if self._name in hub.broken else hub.stopped.is_set()):
            self._receive()
            return True
        self._end_without_weights()
        self._connection.finish()
        return False

    def _enter(self, layout: Layout, *, has_lasting_name: bool) -> None:
        self._federation.check(self._name, layout)  # (another client may have taken the name meanwhile)
        self._hub.audit.write("joined", client=self._name, address=self._caller.address)
        self._federation.add(self._name, layout, time.monotonic(), has_lasting_name=has_lasting_name)
        self._hub.tasks[self._name] = queue.SimpleQueue()
        self._hub.broken.pop(self._name, None)

    # Training

    def _take_part(self) -> None:
        """Let the client train until it leaves, or the server ends."""
        reason = "it was refused"
        try:
            reason = self._train()
            self._connection.finish()
        except Revoked:
            reason = _REVOKED
            raise
        except PeerLost as e:
            reason = "the connection has ended"
            if isinstance(e.__cause__, OSError):  # (else the client has ended the connection itself)
                self._hub.broken[self._name] = time.monotonic()
            raise
        finally:
            del self._hub.tasks[self._name]
            self._hub.record("left", client=self._name, reason=reason)
            causes = {"is_spent": reason == _SPENT, "is_revoked": reason == _REVOKED}
            self._hub.update(lambda: self._federation.remove(self._name, time.monotonic(), **causes))

    def _train(self) -> str:
        """Send tasks and receive updates. Return why that has ended."""
        while (task := self._next_task()) is not None:
            self._caller.check_key()
            if isinstance(task, SumRequest):
                self._pass_on(task)
                continue
            message = encode_task(task, self._hub.encode_weights(task))
            self._connection.send(message | {"seconds_left": self._federation.seconds_left})
            if not self._wait_for_message(self._hub.leaves_now):
                self._end_without_weights()  # (what is larger than the buffers of a busy client does not reach it)
                return "the server has ended"
            reply = self._receive()
            if reply["kind"] == "spent":
                logger.info("client %r leaves: %s", self._name, _SPENT)
                return _SPENT
            self._receive_update(reply)
        if not self._federation.is_over:
            return "the server has ended"
        self._send_final_weights()
        return "the training is over"

    def _next_task(self) -> Task | SumRequest | None:
        """Wait for a task. Returns None when the server ends.

        Raises:
            PeerLost: the client has gone.
        """
        while not self._hub.stopped.is_set():
            with suppress(queue.Empty):
                return self._hub.tasks[self._name].get(timeout=TICK_SECONDS)
            self._caller.check_key()
            if self._connection.has_data():
                self._receive()  # (raises PeerLost if the connection has ended)
                raise ProtocolError(f"{self._connection.peer} sends something without a task")
        return None

    def _receive_update(self, message: dict[str, Any]) -> None:
        federation, connection = self._federation, self._connection
        strategy = federation.strategy
        update = decode_update(message, strategy.codec, federation.model.layout, hidden=strategy.secure)

        def receive() -> str:
            federation.count_bytes(connection.sent, connection.received)
            connection.sent = connection.received = 0
            return federation.receive(self._name, update, time.monotonic())

        refusal = self._hub.update(receive)
        self._hub.receipts[self._name] = {str(message.get("id")): refusal}
        connection.send({"kind": "receipt", "refusal": refusal})

    def _pass_on(self, request: SumRequest) -> None:
        reply = None
        try:
            self._connection.send(request.content)
            reply = self._receive()
        finally:
            request.replies.put((self._name, reply if reply is not None and len(reply) > 1 else None))

    # The end

    def _send_final_weights(self) -> None:
        """Send them, and receive the client's evaluation of them if the server wants one."""
        self._caller.check_key()
        self._hub.parting.add(threading.current_thread())
        evaluate = self._hub.final_evaluation
        self._connection.send({"kind": "over", "weights": self._federation.weights, "evaluate": evaluate})
        deadline = time.monotonic() + _EVALUATION_SECONDS
        if evaluate and self._wait_for_message(lambda: time.monotonic() > deadline):
            self._hub.evaluations[self._name] = decode_evaluation(self._receive())
            self._hub.record("evaluated", client=self._name)

    def _end_without_weights(self) -> None:
        if self._federation.is_over:
            self._connection.send({"kind": "over", "weights": None})
