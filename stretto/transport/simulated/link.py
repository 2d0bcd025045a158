"""A :class:`~stretto.core.Link` on the simulated network."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from torch import Tensor

from stretto.core import Message, Network, Payload
from stretto.core.link import ANY
from stretto.errors import UsageError
from stretto.transport.event_loop import Future
from stretto.transport.simulated.endpoint import Endpoint, Flush
from stretto.transport.simulated.messages import Receive


class SimulatedLink:
    """One agent's link on a virtual clock."""

    __slots__ = ("_clock", "_endpoint", "hosts", "network", "rank", "size")

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._clock = endpoint.clock
        self.rank: int = endpoint.rank
        self.size: int = endpoint.fabric.size
        self.hosts: tuple[int, ...] = endpoint.fabric.hosts
        self.network: Network = endpoint.fabric.network

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        """Copy the tensors and send them; the sender may change them at once."""
        endpoint = self._endpoint
        connection = endpoint.connections.get(dst)
        if connection is None:
            connection = endpoint.fabric.connect(endpoint, self._check_rank(dst))
        connection.send(payload, tag)

    def recv(self, src: int = ANY, tag: int = 0, into: Tensor | None = None) -> Awaitable[Message]:
        receive = Receive(self._clock, self._endpoint, src, tag, into)
        self._endpoint.add_receive(receive)
        return receive

    @property
    def idle(self) -> bool:
        """Always True, because sent tensors are copied."""
        return True

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self._clock.sleep(seconds, self._endpoint)

    def gather(self, *coroutines: Coroutine[Any, Any, Any]) -> Awaitable[list[Any]]:
        return self._clock.gather(coroutines, self._endpoint)

    def flush(self) -> Awaitable[None]:
        return Flush(self._endpoint)

    def now(self) -> float:
        return self._clock.now

    # For simulations of whole agents

    def spawn(
        self, coroutine: Coroutine[Any, Any, Any], on_end: Callable[[Any, BaseException | None], None]
    ) -> Callable[[], None]:
        """Run a coroutine in the background; return a function that ends it.

        Args:
            on_end: called with its result, or its error.
        """
        task = self._clock.spawn(coroutine, self._endpoint)
        task.add_done_callback(lambda ended: on_end(ended.value, ended.error))
        return task.cancel

    def complete_at(self, time: float, future: Future, value: Any) -> None:
        """Give a future its value at a time."""
        self._clock.at(time, self._endpoint, lambda: future.complete(value))

    def work(self, seconds: float, since: float = 0.0) -> float:
        """Keep the agent's processor busy for ``seconds``, from when it is free but not before ``since``; return until
        when.

        Messages that are sent meanwhile leave afterwards.
        """
        endpoint = self._endpoint
        endpoint.computing_until = max(endpoint.computing_until, self._clock.now, since) + seconds
        return endpoint.computing_until

    def _check_rank(self, rank: int) -> int:
        if not 0 <= rank < self.size or rank == self.rank:
            raise UsageError(f"agent {self.rank} cannot send to rank {rank}: the others are among 0 to {self.size - 1}")
        return rank


class SimulatedLinkWithAllReduce(SimulatedLink):
    """A simulated link whose transport has an all-reduce of its own, which sums in the order of ranks."""

    __slots__ = ()

    async def all_reduce(self, x: Tensor, scale: float) -> None:
        """Takes two delays and the bandwidth bound 2(n-1)/n · bytes/rate after the last agent has called."""
        await self._endpoint.fabric.native_allreduce(self.rank, x, scale)
