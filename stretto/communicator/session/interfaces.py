"""Interfaces between a session and its surroundings.

The communicator process implements them with real connections, the simulation with simulated ones.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol

import torch
from torch import Tensor

from stretto.communicator.session.rounds import Cancel, TrainerProgress
from stretto.core import Link, Network, World
from stretto.core.round import RoundResult
from stretto.errors import StrettoError
from stretto.membership.messages import Report, View

OnDone = Callable[[Any, BaseException | None], None]


class SessionContext(Protocol):
    """What a session needs of its process: links, coroutines, shared memory and the membership service."""

    @property
    def shares_memory(self) -> bool:
        """Whether all processes can map each other's memory."""
        ...

    def link(self, exchange: int, *, whole: bool = False) -> Link:
        """Return the link of exchange ``exchange`` between the agents of this world.

        ``whole``: between all members, so that parameter servers are included.
        """
        ...

    def forget(self, exchange: int) -> None:
        """The exchange is over: drop its link."""
        ...

    def spawn(self, coroutine: Coroutine[Any, Any, Any], on_done: OnDone) -> Cancel:
        """Run ``coroutine`` in the background, then call ``on_done(value, error)``.

        Returns a function that cancels it.
        """
        ...

    def enter_world(self, world: World, rank: int) -> None:
        """Use links of ``world`` from now on, as its member ``rank``."""
        ...

    def drop_channels(self) -> None:
        """Drop the links of this world."""
        ...

    def drop_exchanges(self, exchanges: range) -> None:
        """Drop the links of these exchanges, and all that arrives for them in this world. The range may only grow."""
        ...

    def disconnect_all(self) -> None:
        """Close all connections: the other members have gone on without this process."""
        ...

    def set_network(self, network: Network) -> None:
        """Give links this measurement of the network."""
        ...

    def request_to_join(self, checksum: str) -> None:
        """Ask to become a member; ``checksum`` is that of what ``prepare()`` was given."""
        ...

    def waiting_at_barrier(self, round: int) -> None:
        """Tell the membership service that this agent waits before ``round``, so that another can join."""
        ...

    def request_new_view(self, why: str) -> None:
        """Ask for a new view with the same members, since what this process holds is about to change."""
        ...

    def update_report(self, report: Report) -> None:
        """Correct an earlier report: this agent has received the training state in the meantime."""
        ...

    def report_missing_peer(self, peer: int) -> None:
        """Report that an exchange cannot finish without the member of rank ``peer``."""
        ...

    def share_tensor(self, x: Tensor) -> Tensor | None:
        """Return the location (int64) by which other processes can open ``x``, or None if they cannot."""
        ...

    def count_shared(self, nbytes: int) -> None:
        """Count payload that has passed through shared memory instead of a connection."""
        ...

    def open_shared_tensor(self, location: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the tensor at a location that another process has shared."""
        ...

    def event(self, name: str, **fields: Any) -> None:
        """Write an event to the event log."""
        ...

    def log_message(self, text: str) -> None:
        """Print a message for the user."""
        ...

    def cpu_seconds(self) -> float:
        """Return the CPU seconds of this thread."""
        ...

    def announce_joining_agent(self) -> None:
        """An agent waits to join: the training process must request the next barrier from the communicator."""
        ...

    def stop_shared_memory_rounds(self) -> TrainerProgress | None:
        """Stop the training process from doing rounds itself in shared memory, and return where it is.

        Returns None if it requests all rounds from the communicator.
        """
        ...

    def shared_memory_results(self, round: int) -> dict[int, Tensor]:
        """Return the results of the round that the training process did itself last, by bucket.

        All agents must have done their part of it.
        """
        ...


class ResultReceiver(Protocol):
    """Receives the responses to requests."""

    def done(self, number: int, result: RoundResult | None) -> None:
        """Request ``number`` is done. The last bucket of a round comes with the round's result."""
        ...

    def failed(self, number: int, error: StrettoError) -> None:
        """Request ``number`` has failed."""
        ...


class TrainerCallbacks(ResultReceiver, Protocol):
    """Calls to the training process, which can also send or load a training state."""

    def request_snapshot(self) -> None:
        """Take a snapshot of the training state while you wait, then call :meth:`Session.snapshot_ready`."""
        ...

    def request_memory(self, nbytes: int) -> None:
        """Allocate memory for a state of ``nbytes``, then call :meth:`Session.memory_ready`."""
        ...

    def load_state(self) -> None:
        """That memory contains the state: load it, then call :meth:`Session.state_loaded`."""
        ...


class MembershipHandler(Protocol):
    """Calls of the membership service to a session, of an agent or of a server."""

    def enter_view(self, view: View) -> None:
        """The members have agreed on ``view``."""
        ...

    def freeze(self) -> Report:
        """End all exchanges, since the members are about to change, and report what is finished."""
        ...

    def pause_at_barrier(self) -> None:
        """An agent waits to join: wait for the next view at the next barrier."""
        ...

    def removed_from_view(self) -> None:
        """The other members have gone on without this process."""
        ...

    def fail(self, error: StrettoError) -> None:
        """Let all requests fail from now on."""
        ...

    def leave(self, on_done: Callable[[], object]) -> None:
        """This process has finished. ``on_done()`` is called when the others no longer need it."""
        ...
