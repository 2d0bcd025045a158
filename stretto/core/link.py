"""The Protocol of one agent's connection to the others: send, receive, sleep, run coroutines concurrently."""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

if TYPE_CHECKING:
    import torch
    from torch import Tensor

type Payload = tuple[Tensor, ...]
"""The tensors of one message, such as the output of a codec."""

ANY = -1
"""As the source of a receive: accept a message from any agent."""


@dataclass(frozen=True, slots=True)
class Message:
    """A received message: the sender's rank and the tensors, which are views of ``into`` if the receive had it."""

    src: int
    payload: Payload


@dataclass(frozen=True, slots=True)
class Network:
    """The measured network that all agents agreed on: one-way delay (s) and rate (bytes/s) of the slowest pair."""

    delay: float = 50e-6
    rate: float = 1e9


class Link(Protocol):
    """One agent's connection to the others, for one exchange in one world.

    A receive gets the message with its source and tag. Messages between two agents with one tag arrive in order. None
    is lost silently: either it arrives, or the receiver gets an error because the sender is gone.
    """

    @property
    def rank(self) -> int: ...
    @property
    def size(self) -> int: ...
    @property
    def hosts(self) -> tuple[int, ...]:
        """The machine number of each rank. Agents on one machine have the same number."""
        ...

    @property
    def network(self) -> Network: ...

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        """Send without waiting. The tensors must not change before :meth:`flush` returns."""
        ...

    def recv(self, src: int = ANY, tag: int = 0, into: Tensor | None = None) -> Awaitable[Message]:
        """Start a receive now; await the result at any time. ``into`` (1-d, contiguous) is filled without another copy.

        Raises:
            PeerLost: immediately when ``src`` is or becomes unreachable.
        """
        ...

    def sleep(self, seconds: float) -> Awaitable[None]: ...

    def gather(self, *coroutines: Coroutine[Any, Any, Any]) -> Awaitable[list[Any]]:
        """Run coroutines concurrently and return their results in order. The first error cancels the others."""
        ...

    @property
    def idle(self) -> bool:
        """True if all messages have been sent."""
        ...

    def flush(self) -> Awaitable[None]:
        """Wait until all messages have been sent, so that their tensors may be modified."""
        ...

    def now(self) -> float:
        """Seconds on the clock of this link: real or simulated."""
        ...


class AddsArrivals(Link, Protocol):
    """A link that can add a tensor to another one while it arrives, when its bytes are still in the cache."""

    def receive_sum(self, src: int, tag: int, x: Tensor, out: Tensor, scale: float) -> Awaitable[Message]:
        """Start to receive a tensor ``y``, and write ``(x + y) * scale`` into ``out``, which may be ``x``.

        All are 1-d, contiguous, and have the same dtype and size. ``out`` is undefined until the message is complete.

        Raises:
            PeerLost: as :meth:`Link.recv` does.
        """
        ...


class HostMemory(Protocol):
    """The tensors that the agents of one host can read from each other. A link may have it as ``host_memory``."""

    def share(self, x: Tensor) -> Tensor | None:
        """Return the location by which other agents can open ``x``, or None if they cannot."""
        ...

    def open(self, location: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the tensor that another agent has shared (1-d).

        Raises:
            UsageError: this process may not read it, or that agent has ended.
        """
        ...


@runtime_checkable
class HasAllReduce(Protocol):
    """A link whose transport has its own all-reduce (shared memory, NCCL, Gloo)."""

    def all_reduce(self, x: Tensor, scale: float) -> Awaitable[None]:
        """Replace ``x`` (1-d) by ``scale`` times the sum over agents. All agents get exactly the same bits."""
        ...
