"""Simulates a network of agents in one thread, on a virtual clock, with scripted deaths.

The simulator runs one coroutine at a time: always the one whose event is earliest, and of equal times the one that was
scheduled first. So the same seed gives exactly the same run, in results and in virtual time.

    >>> async def hello(link):
    ...     link.send(1 - link.rank, (torch.full((3,), float(link.rank)),))
    ...     return (await link.recv(1 - link.rank)).payload[0].tolist()
    >>> Simulator(2).run(hello)
    [[1.0, 1.0, 1.0], [0.0, 0.0, 0.0]]
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import torch
from torch import Tensor

from stretto.core.link import ANY
from stretto.errors import PeerLost, StrettoError, UsageError
from stretto.transport.event_loop import Future
from stretto.transport.simulated.clock import VirtualClock
from stretto.transport.simulated.endpoint import Connection, Endpoint, HostLink
from stretto.transport.simulated.link import SimulatedLink, SimulatedLinkWithAllReduce
from stretto.transport.simulated.messages import NEVER, Receive
from stretto.transport.simulated.network import SimNetwork

GC_THRESHOLD = 10_000_000
"""Objects created between two garbage collections during a simulation, which holds millions of objects with few cycles.
"""


class Simulator:
    """A simulation of ``size`` agents on ``network``.

    Args:
        seed: determines jitter and loss, and nothing else.
        hosts: the machine of each agent; by default each has its own. (The network treats agents of one machine
            differently only if it has a link ``inside`` machines.)
        native: whether links have an all-reduce of their own.
        detection_delay: seconds from a death until the others learn of it.
    """

    def __init__(
        self,
        size: int,
        network: SimNetwork | None = None,
        *,
        seed: int = 0,
        hosts: tuple[int, ...] | None = None,
        native: bool = False,
        detection_delay: float = 0.1,
    ) -> None:
        if size < 1 or (hosts is not None and len(hosts) != size):
            raise UsageError(
                f"cannot simulate {size} agents on hosts {hosts}; give at least one agent, and a host for each"
            )
        self.sim_network = network or SimNetwork()
        self.size = size
        self.seed = seed
        self.hosts = hosts or tuple(range(size))
        self.network = self.sim_network.measured()
        self.clock = VirtualClock()
        self.loss_reasons: dict[int, Exception] = {}
        self._native = native
        self._detection_delay = detection_delay
        self._deaths: list[tuple[float, int]] = []
        self._running = 0
        self._results: list[Any] = []
        self._all_reduces: dict[int, list[tuple[int, Tensor, Receive]]] = {}
        self._num_all_reduces = [0] * size
        rates = [
            [of.get(r, self.sim_network.rate) for of in (self.sim_network.up, self.sim_network.down)]
            for r in range(size)
        ]
        shared = self.sim_network.inside is not None
        self._endpoints = [Endpoint(self, r, *(0.0 if shared else 1 / rate for rate in rates[r])) for r in range(size)]
        self._host_links = {
            host: [HostLink(rate) for rate in rates[self.hosts.index(host)]] for host in set(self.hosts)
        }

    # For tests and experiments

    @property
    def now(self) -> float:
        """The virtual time in seconds."""
        return self.clock.now

    def kill(self, rank: int, *, at: float | None = None, after_messages: int | None = None) -> None:
        """End an agent at a time (s), or when it has started to send ``after_messages`` messages.

        Messages that it has started to send arrive; those that still wait in its queue do not.
        """
        if (at is None) == (after_messages is None):
            raise UsageError(f"kill({rank}): give either at= or after_messages=")
        if at is not None:
            self._deaths.append((at, rank))
        elif after_messages == 0:
            self._deaths.append((self.now, rank))
        else:
            self._endpoints[rank].message_limit = after_messages

    def run(self, make: Callable[[Any], Coroutine[Any, Any, Any]], *, keep_errors: bool = False) -> list[Any]:
        """Run one coroutine ``make(link)`` for each living agent until all end; return their results by rank, None for
        the dead.

        May be called again: the clock goes on, dead agents stay dead, and messages that were not received are
        forgotten.

        Raises:
            StrettoError: agents wait for each other, and no message is on its way.
            Exception: the first error by rank that is not the consequence of another agent's; with ``keep_errors``
                errors are among the results instead.
        """
        thresholds = gc.get_threshold()
        gc.set_threshold(GC_THRESHOLD, *thresholds[1:])
        try:
            self._start(make)
            with torch.no_grad():
                self.clock.run()
            if self._running:
                raise StrettoError(self._describe_deadlock())
        finally:
            gc.set_threshold(*thresholds)
            for endpoint in self._endpoints:
                if endpoint.main_task is not None:
                    endpoint.main_task.cancel()
            self.clock.clear()
        failed = [r for r in self._results if isinstance(r, Exception)]
        if failed and not keep_errors:
            raise min(failed, key=lambda error: isinstance(error, PeerLost))
        return self._results

    @property
    def messages(self) -> list[int]:
        """Messages that each agent has started to send."""
        return [endpoint.sent for endpoint in self._endpoints]

    @property
    def bytes(self) -> list[int]:
        """Payload bytes that each agent has started to send."""
        return [sum(connection.bytes for connection in endpoint.connections.values()) for endpoint in self._endpoints]

    def traffic(self) -> dict[tuple[int, int], tuple[int, int]]:
        """Return (messages, bytes) for every (src, dst) that was used."""
        return {
            (p.rank, dst): (connection.messages, connection.bytes)
            for p in self._endpoints
            for dst, connection in p.connections.items()
        }

    # For links

    def connect(self, endpoint: Endpoint, dst: int) -> Connection:
        inside, here, there = self.sim_network.inside, self.hosts[endpoint.rank], self.hosts[dst]
        if inside is None:
            connection = Connection(endpoint, self._endpoints[dst], self.sim_network.link_spec(endpoint.rank, dst))
        elif here == there:
            connection = Connection(endpoint, self._endpoints[dst], inside)
        else:
            host_links = self._host_links[here][0], self._host_links[there][1]
            connection = Connection(
                endpoint, self._endpoints[dst], self.sim_network.link_spec(endpoint.rank, dst), host_links
            )
        endpoint.connections[dst] = connection
        return connection

    def end_agent(self, rank: int) -> None:
        """Let an agent die. What it has started to send arrives."""
        if self._endpoints[rank].alive:
            self._remove(rank, PeerLost(f"agent {rank} died at {self.now:.6f} s", rank), self._detection_delay)
            main = self._endpoints[rank].main_task
            if main is not None and not main.done:
                self._end_one()

    def announce_loss(self, rank: int, reason: Exception) -> None:
        """Tell the living agents that one is lost."""
        self.loss_reasons[rank] = reason
        endpoint = self._endpoints[rank]
        for connection, _, target, _ in endpoint.queue:
            target.fail(self.loss_error(connection.destination.rank, rank, None))
        endpoint.queue.clear()
        for other in self._endpoints:
            if other.alive:
                other.fail_receives(rank)
        for waiting in self._all_reduces.values():
            for member, _, receive in waiting:
                receive.fail(self.loss_error(member, rank, None))

    def loss_error(self, rank: int, src: int, tag: int | None) -> PeerLost:
        """Return the error for ``rank``, which waits for ``src``; its ``peer`` is the agent whose loss was the first
        cause.
        """
        reason = self.loss_reasons[src] if src != ANY else next(reversed(self.loss_reasons.values()))
        where = "" if tag is None else f" (tag {tag})"
        peer = reason.peer if isinstance(reason, PeerLost) else src
        return PeerLost(
            f"agent {rank} waited for {_name_of_source(src)}{where} at {self.now:.6f} s, but {reason}", peer
        )

    def native_allreduce(self, rank: int, x: Tensor, scale: float) -> Receive:
        """The native all-reduce; the k-th calls of all agents belong together."""
        receive = Receive(self.clock, self._endpoints[rank], rank, 0, None)
        self._num_all_reduces[rank] += 1
        number = self._num_all_reduces[rank]
        members = self._all_reduces.setdefault(number, [])
        members.append((rank, x, receive))
        if self.loss_reasons:
            receive.fail(self.loss_error(rank, next(iter(self.loss_reasons)), None))
        elif len(members) == self.size:
            del self._all_reduces[number]
            self._reduce(sorted(members, key=lambda member: member[0]), scale)
        return receive

    # Internal

    def _start(self, make: Callable[[Any], Coroutine[Any, Any, Any]]) -> None:
        link = SimulatedLinkWithAllReduce if self._native else SimulatedLink
        self.clock.clear()
        self._all_reduces.clear()
        self._num_all_reduces = [0] * self.size
        self._results = [None] * self.size
        for endpoint in self._endpoints:
            endpoint.clear()
        for at, rank in sorted(self._deaths):
            if at <= self.now:
                self.end_agent(rank)
            else:
                self.clock.at(at, None, partial(self.end_agent, rank))
        living = [endpoint for endpoint in self._endpoints if endpoint.alive]
        self._running = len(living)
        self.clock.halted = not living
        for endpoint in living:
            endpoint.main_task = self.clock.spawn(make(link(endpoint)), endpoint)
            endpoint.main_task.add_done_callback(partial(self._end_main_task, endpoint.rank))

    def _end_main_task(self, rank: int, task: Future) -> None:
        self._end_one()
        error = task.error
        self._results[rank] = task.value if error is None else error
        if error is not None:
            peer = error.peer if isinstance(error, PeerLost) else rank
            self._remove(rank, PeerLost(f"agent {rank} failed: {error}", peer), self.network.delay)

    def _end_one(self) -> None:
        self._running -= 1
        self.clock.halted = not self._running

    def _remove(self, rank: int, reason: Exception, after: float) -> None:
        self._endpoints[rank].alive = False
        self.clock.after(after, None, partial(self.announce_loss, rank, reason))

    def _reduce(self, members: list[tuple[int, Tensor, Receive]], scale: float) -> None:
        xs = [x for _, x, _ in members]
        total = xs[0].clone()
        for x in xs[1:]:
            total.add_(x)
        total.mul_(scale)
        for x in xs:
            x.copy_(total)
        share = 2 * (self.size - 1) / self.size
        done = self.now + 2 * self.network.delay + share * total.nbytes / self.network.rate
        for _, _, receive in members:
            receive.set_arrival(done)

    def _describe_deadlock(self) -> str:
        waits = [
            f"agent {endpoint.rank} waits for {_name_of_source(receive.src)} (tag {receive.tag})"
            for endpoint in self._endpoints
            if endpoint.alive
            for receive in [
                *endpoint.receives.values(),
                *(r for box in endpoint.mailboxes.values() for r in box.receives),
            ]
            if receive.is_awaited and receive.arrival == NEVER
        ]
        waits += [f"agent {r} waits in all_reduce" for m in self._all_reduces.values() for r, _, _ in m]
        more = f", and {len(waits) - 8} more" if len(waits) > 8 else ""
        return (
            f"no message is on its way at {self.now:.6f} s, and {'; '.join(waits[:8])}{more}: send what they wait for"
        )


def _name_of_source(src: int) -> str:
    return "anyone" if src == ANY else f"agent {src}"
