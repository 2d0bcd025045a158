"""What the threads of a server share: the training, behind one lock, and a queue of tasks for each client."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from torch import Tensor

from stretto.errors import Disagreement, NetworkError, PeerLost
from stretto.federated.audit import AuditLog
from stretto.federated.evaluation import Evaluation
from stretto.federated.messages import encode_weights
from stretto.federated.rounds import Federation
from stretto.federated.storage import FederationStorage
from stretto.federated.updates import Task

TICK_SECONDS: Final = 0.5
"""How often threads that wait look whether something has changed."""
GOODBYE_SECONDS: Final = 10.0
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


class Hub:
    """The state of a running server.

    Args:
        federation: the state of the training. Change it only inside of :meth:`update`, with ``time.monotonic()``.
        storage: saves each round.
        audit: gets who joins, leaves, and is refused.
        final_evaluation: whether to ask the clients to evaluate the final weights.

    Attributes:
        tasks: what each client that has joined is to do.
        registered: the threads of clients whose model was accepted.
        parting: the threads that send the final weights.
        receipts: the answer to the last update of each client, by the id of the update.
        broken: when the connections of clients broke that have not returned.
        evaluations: the clients' evaluations of the final weights.
        stopped, stopped_at: whether the server ends, and since when.
        error: what has ended it before the last round.
    """

    def __init__(
        self, federation: Federation, storage: FederationStorage | None, audit: AuditLog, *, final_evaluation: bool
    ) -> None:
        self.federation, self.audit, self.final_evaluation = federation, audit, final_evaluation
        self.tasks: dict[str, queue.SimpleQueue[Task | SumRequest]] = {}
        self.registered: set[threading.Thread] = set()
        self.parting: set[threading.Thread] = set()
        self.receipts: dict[str, dict[str, str]] = {}
        self.broken: dict[str, float] = {}
        self.evaluations: dict[str, Evaluation] = {}
        self.stopped, self.stopped_at = threading.Event(), 0.0
        self.error: Exception | None = None
        self._lock = threading.Lock()
        self._storage, self._saved_rounds = storage, len(federation.history)
        self._encoded: dict[tuple[str, int], list[Tensor]] = {}

    def update[T](self, change: Callable[[], T]) -> T:
        """Change the state of the training, save the round if one has ended, and hand out the tasks that result.

        Raises:
            PeerLost: an error has ended the server, now or before.
        """
        with self._lock:
            if self.error is not None:  # (the state may be that of half a round)
                raise PeerLost("the server has ended") from self.error
            result = self._attempt(change)
            self._attempt(self._save)
            for name, task in self.federation.take_tasks(time.monotonic()):
                if (tasks := self.tasks.get(name)) is not None:  # (else it is about to leave)
                    tasks.put(task)
            return result

    def record(self, event: str, **fields: object) -> None:
        """Write to the audit log, outside of :meth:`update`. The server ends if that fails."""
        with self._lock, suppress(PeerLost):
            self._attempt(lambda: self.audit.write(event, **fields))

    def encode_weights(self, task: Task) -> list[Tensor]:
        """Return the weights of a round as all its clients get them."""
        key, federation = (task.training, task.round), self.federation
        with self._lock:
            if key not in self._encoded:
                codec, layout = federation.strategy.download, federation.model.layout
                self._encoded = {key: encode_weights(task.weights, codec, layout, task.round)}
            return self._encoded[key]

    def stop(self) -> None:
        """Tell all threads that the server ends."""
        self.stopped_at = time.monotonic()
        self.stopped.set()

    def leaves_now(self) -> bool:
        """Return whether the server ends, and has waited long enough for clients to which it owes the final weights."""
        return self.stopped.is_set() and (
            not self.federation.is_over or time.monotonic() > self.stopped_at + GOODBYE_SECONDS
        )

    def _save(self) -> None:
        if self._storage is not None and len(self.federation.history) > self._saved_rounds:
            self._saved_rounds = len(self.federation.history)
            self._storage.save(self.federation)

    def _attempt[T](self, change: Callable[[], T]) -> T:
        """Return ``change()``. An error that is not the fault of a client ends the server."""
        try:
            return change()
        except Disagreement, NetworkError:
            raise
        except Exception as e:
            self.error = self.error or e
            self.stop()
            raise PeerLost("the server has ended") from e
