"""Lets a store take part in Paxos as the only voter.

For a proposer the store is another process with the uid :data:`STORE_UID`. It answers :class:`Prepare` with a promise,
or with the current view if that is newer. It answers :class:`Propose` with a compare-and-swap: the proposed view is
accepted if it is the current one afterwards, and otherwise the answer is the current view.

A single swap decides on a view for good, so promises need not be stored. If a proposer dies between the swap and
sending its :class:`Decide`, the next proposer learns of the view from the store. Stores block, so a thread asks them.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from typing import Final

from stretto.errors import NetworkError
from stretto.membership.messages import STORE_UID, Accepted, Decide, Prepare, Promise, Propose
from stretto.membership.paxos import empty_vote
from stretto.membership.stores.base import Store

_RETRY_DELAY: Final = 1.0

type Request = Prepare | Propose
type Answer = Promise | Accepted | Decide


def answer_request(store: Store, request: Request) -> Answer:
    """Returns the answer of the store, as a voter, to a proposer."""
    if isinstance(request, Prepare):
        current, base = store.current_view(), request.base.number
        if current is not None and current.number > base:
            return Decide(current)
        return Promise(base + 1, request.ballot, empty_vote(STORE_UID, base + 1), None)
    current = store.decide(request.view)
    if current == request.view:
        return Accepted(current.number, request.ballot)
    return Decide(current)


def join_addresses(store: Store) -> tuple[str, ...]:
    """Returns where a joining process finds the run: the control addresses of all registered processes, in order."""
    return tuple(address for participant in store.participants() for address in participant.control_addresses)


class StoreVoter:
    """Passes requests to a store in a thread, one at a time.

    If the store does not answer, a request is repeated until there is a newer one: then the proposer has given it up.

    Args:
        store: The store. It is not closed.
        on_answer: ``on_answer(answer)`` is called in the thread.
        log: Called with a message if the store does not answer.
        on_error: ``on_error(error)`` is called in the thread after an unexpected error. Then the thread ends.
    """

    def __init__(
        self,
        store: Store,
        on_answer: Callable[[Answer], object],
        log: Callable[[str], object],
        on_error: Callable[[Exception], object],
    ) -> None:
        self._store, self._on_answer, self._log, self._on_error = store, on_answer, log, on_error
        self._requests: queue.SimpleQueue[Request | None] = queue.SimpleQueue()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="stretto-store-voter", daemon=True)
        self._thread.start()

    def submit(self, request: Request) -> None:
        """Adds a request, from any thread."""
        self._requests.put(request)

    def close(self) -> None:
        """Ends the thread."""
        self._closing.set()
        self._requests.put(None)
        self._thread.join()

    def _run(self) -> None:
        request = self._requests.get()
        while request is not None and not self._closing.is_set():
            try:
                answer = answer_request(self._store, request)
            except NetworkError as e:
                self._log(f"the store cannot decide on the next view: {e}")
                self._closing.wait(_RETRY_DELAY)
                request = request if self._requests.empty() else self._requests.get()
                continue
            except Exception as e:
                self._on_error(e)
                return
            self._on_answer(answer)
            request = self._requests.get()
