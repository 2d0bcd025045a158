"""The coordinator: waits until all agents have joined, and leads the run as long as it exists."""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from stretto.core import Network
from stretto.core.user_messages import UserMessage
from stretto.core.words import own_words
from stretto.errors import UsageError
from stretto.membership.listener import listen
from stretto.membership.messages import COORDINATOR_LABEL, STORE_UID, Participant
from stretto.membership.service import Callbacks, MembershipService, ServiceOptions
from stretto.membership.state_machine import MembershipStateMachine
from stretto.membership.stores.base import SESSION_TIMEOUT, Store
from stretto.transport import addresses

UNKNOWN_NETWORK: Final = Network()
_EXPIRY_TIMEOUT: Final = 1.5 * SESSION_TIMEOUT
_POLL_INTERVAL: Final = 0.1


class Coordinator:
    """Brings the agents of a run together and leads it, in a thread. If it ends, an agent takes its place.

    Its port is the gateway of the run (:mod:`stretto.transport.gateway`).

    Use it as a context manager, or call :meth:`start` and :meth:`close`.

    Args:
        num_agents: The number of agents that the run begins with.
        secret: The secret of the run.
        host: The address to listen at; empty for all interfaces.
        port: The port; 0 for any free one.
        network: Latency and bandwidth between the agents, if known. All agents receive the same values.
        log: Called with messages about rejected processes, and about whom training waits for. It is called in the
            coordinator's thread.
        num_servers: The number of parameter servers that the run begins with. More can join at any time.
        min_agents: Continue with as few agents if there is no majority.
        store: Decides on views instead of the agents. It is closed with the coordinator.
        log_event: ``log_event(name, **fields)`` writes to an event log.
        patience, resumes: How long to wait for further processes before the run begins, and what happens then; see
            :meth:`~stretto.membership.state_machine.MembershipStateMachine.for_coordinator`.
        folder: Where the launcher says which agents it has given up (:mod:`~stretto.membership.standing`).
        gateways: The addresses of other gateways of the run, for agents that cannot reach this machine.

    Attributes:
        address: Where agents connect to.

    Raises:
        UsageError: The port is in use, the address does not belong to this machine, or the store is used by another
            run.
    """

    def __init__(
        self,
        num_agents: int,
        secret: str,
        host: str = "",
        port: int = 0,
        *,
        network: Network = UNKNOWN_NETWORK,
        log: Callable[[UserMessage | str], object] = lambda text: None,
        num_servers: int = 0,
        min_agents: int | None = None,
        store: Store | None = None,
        log_event: Callable[..., object] = lambda name, **fields: None,
        patience: float = 0.0,
        resumes: bool = False,
        folder: Path | None = None,
        gateways: Sequence[str] = (),
    ) -> None:
        if num_agents < 1:
            raise UsageError(f"the number of agents must be at least 1; got {num_agents}")
        if not secret:
            raise UsageError("the secret is empty; give the coordinator and every agent the same long random one")
        if store is not None:
            _clear_store(store)
        listener = listen(host, port)
        port = listener.getsockname()[1]
        hosts = (host,) if host else addresses.reachable_addresses()
        control_addresses = tuple(addresses.join(ip, port) for ip in hosts)
        self.address = control_addresses[0]
        self._is_over = False
        participant = Participant(
            new_uid(), COORDINATOR_LABEL, addresses.machine_id(), os.getpid(), (), control_addresses
        )
        machine = MembershipStateMachine.for_coordinator(
            participant,
            num_agents,
            network,
            min_agents,
            num_servers=num_servers,
            store=store is not None,
            patience=patience,
            resumes=resumes,
        )
        self._service = MembershipService(
            machine,
            ServiceOptions(
                secret, (listener,), join_addresses=gateways, vote_folder=folder, store=store, is_gateway=True
            ),
            Callbacks(
                log=log,
                log_event=log_event,
                on_agents_finished=self._on_agents_finished,
                on_error=lambda error: log(_error_message(error)),
            ),
            "stretto-coordinator",
        )

    def start(self) -> Self:
        """Starts the thread."""
        self._service.start()
        return self

    def close(self) -> None:
        """Ends the thread and all connections. Processes that still wait notice it at once. May be called again."""
        self._service.close()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def begin_without(self, label: int) -> None:
        """Does not wait for this agent, which will not come."""
        self._service.post(lambda machine: machine.begin_without(label))

    def missing_labels(self) -> tuple[int, ...]:
        """Returns the labels that have not joined yet. Empty once training has begun."""
        return self._service.missing_labels

    def num_present(self) -> int:
        """Returns the number of connected agents and servers."""
        return self._service.num_present

    def is_over(self) -> bool:
        """Returns whether all agents have finished."""
        return self._is_over

    def is_replaced(self) -> bool:
        """Returns whether the agents continue an earlier training without this coordinator."""
        return self._service.is_replaced

    def relays(self) -> bool:
        """Returns whether processes reach each other through the coordinator's port now."""
        return self._service.gateway.relays

    def _on_agents_finished(self) -> None:
        self._is_over = True


def new_uid() -> int:
    """Returns a random number that identifies one process. A restarted process gets a new one."""
    return secrets.randbelow(STORE_UID - 1) + 1


def _error_message(error: Exception) -> str:
    return (
        f"the coordinator has ended with an unexpected error ({type(error).__name__}: {error}); "
        f"{own_words().an_agent} takes its place"
    )


def _clear_store(store: Store) -> None:
    """Deletes the view of an earlier run, of which no process is left.

    The store lists processes that were killed until their sessions expire.
    """
    deadline = time.monotonic() + _EXPIRY_TIMEOUT
    while store.participants():
        if time.monotonic() > deadline:
            raise UsageError("another run uses this path in the store; give each run its own path")
        time.sleep(_POLL_INTERVAL)
    store.delete_view()
