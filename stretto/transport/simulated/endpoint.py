"""Agents on the simulated network: their send queues and the bandwidth of their connections.

An :class:`Endpoint` holds an agent's messages that wait to be sent or received. A :class:`Connection` computes when a
message arrives, by the model of :mod:`stretto.transport.simulated.network`.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from math import inf
from typing import Any, Protocol

from torch import Tensor

from stretto.core import Network, Payload
from stretto.core.link import ANY
from stretto.errors import PeerLost
from stretto.transport.event_loop import Task
from stretto.transport.simulated.clock import VirtualClock
from stretto.transport.simulated.messages import Mailbox, MessageInTransit, Receive
from stretto.transport.simulated.network import LinkSpec


class Fabric(Protocol):
    """What all agents share; implemented by :class:`stretto.transport.simulated.simulator.Simulator`."""

    clock: VirtualClock
    size: int
    hosts: tuple[int, ...]
    seed: int
    network: Network

    @property
    def loss_reasons(self) -> Mapping[int, Exception]:
        """Why agents are lost, by rank."""
        ...

    def loss_error(self, rank: int, src: int, tag: int | None) -> PeerLost: ...
    def end_agent(self, rank: int) -> None: ...
    def connect(self, endpoint: Endpoint, dst: int) -> Connection: ...
    def native_allreduce(self, rank: int, x: Tensor, scale: float) -> Receive: ...


class Flush:
    """Waits until the endpoint has sent everything."""

    __slots__ = ("_callback", "_endpoint")

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint

    def __await__(self) -> Generator[Any]:
        while self._endpoint.queue or self._endpoint.sending_until > self._endpoint.clock.now:
            yield self

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self._callback = callback
        if self._endpoint.queue:
            self._endpoint.flushes.append(self)
        else:
            self.resume_after_sending()

    def resume_after_sending(self) -> None:
        self._endpoint.clock.at(self._endpoint.sending_until, self._endpoint, self._resume)

    def _resume(self) -> None:
        self._callback(self)


class Endpoint:
    """One agent's end of the network.

    Attributes:
        up, down: seconds for each byte that is sent or received.
        computing_until, sending_until, receiving_until: until when its processor, its uplink and its downlink are busy.
        queue: messages that wait to be sent.
        receives: posted receives by tag and source.
        messages: messages that arrived, or will, before their receive was posted, by tag and source.
        mailboxes: the same for tags that are received from any source.
        message_limit: the agent dies when it has sent this many messages.
        alive, stopped_until: see :class:`stretto.transport.simulated.clock.Process`.
    """

    __slots__ = (
        "alive", "clock", "computing_until", "connections", "down", "fabric", "flushes", "mailboxes", "main_task",
        "message_limit", "messages", "queue", "rank", "receives", "receiving_until", "sending_until", "sent",
        "stopped_until", "up",
    )  # fmt: skip

    def __init__(self, fabric: Fabric, rank: int, up: float, down: float) -> None:
        self.fabric, self.clock = fabric, fabric.clock
        self.rank = rank
        self.up = up
        self.down = down
        self.sending_until = 0.0
        self.receiving_until = 0.0
        self.computing_until = 0.0
        self.sent = 0
        self.message_limit: int | None = None
        self.alive = True
        self.stopped_until = 0.0
        self.main_task: Task | None = None
        self.connections: dict[int, Connection] = {}
        self.clear()

    def clear(self) -> None:
        """Forget messages that were not received."""
        self.queue: deque[tuple[Connection, int, MessageInTransit | Receive, float]] = deque()
        self.flushes: list[Flush] = []
        self.receives: dict[int, Receive] = {}
        self.messages: dict[int, deque[MessageInTransit]] = {}
        self.mailboxes: dict[int, Mailbox] = {}

    def add_receive(self, receive: Receive) -> None:
        if receive.src == ANY:
            self._add_receive_from_any(receive)
            return
        key = receive.tag * self.fabric.size + receive.src
        messages = self.messages.get(key)
        if messages is not None:
            message = messages.popleft()
            if not messages:
                del self.messages[key]
            message.deliver_to(receive)
            return
        if receive.tag in self.mailboxes and self.mailboxes[receive.tag].match_source(receive):
            return
        last = self.receives.setdefault(key, receive)
        if last is not receive:
            while last.next is not None:
                last = last.next
            last.next = receive
        if receive.src in self.fabric.loss_reasons:
            self.fail_receives(receive.src)

    def _add_receive_from_any(self, receive: Receive) -> None:
        mailbox = self.mailboxes.get(receive.tag)
        if mailbox is None:
            mailbox = self.mailboxes[receive.tag] = Mailbox(self.clock, self)
            for key in [key for key in self.messages if key // self.fabric.size == receive.tag]:
                for message in self.messages.pop(key):
                    mailbox.add(message)
        mailbox.add_receive(receive)
        if len(self.fabric.loss_reasons) >= self.fabric.size - 1:
            self.fail_receives(ANY)

    def fail_receives(self, src: int) -> None:
        """Raise PeerLost in receives from ``src``, which is lost, and in receives from any source if all others are
        lost.
        """
        size = self.fabric.size
        for key in [key for key in self.receives if key % size == src]:
            receive: Receive | None = self.receives.pop(key)
            while receive is not None:
                receive.fail(self.fabric.loss_error(self.rank, src, receive.tag))
                receive = receive.next
        if len(self.fabric.loss_reasons.keys() - {self.rank}) >= size - 1:
            for mailbox in self.mailboxes.values():
                waiting = () if mailbox.arriving or mailbox.unsent else tuple(mailbox.receives)
                for receive in waiting:
                    mailbox.receives.remove(receive)
                    receive.fail(self.fabric.loss_error(self.rank, ANY, receive.tag))

    def send_next(self) -> None:
        """Send the next message, because the uplink is free."""
        connection, nbytes, target, _ = self.queue.popleft()
        connection.start_sending(nbytes, target)
        if self.queue:
            self.clock.at(max(self.sending_until, self.queue[0][3]), self, self.send_next)
            return
        for flush in self.flushes:
            flush.resume_after_sending()
        self.flushes.clear()


class HostLink:
    """A link that carries one message at a time, until ``busy_until``."""

    __slots__ = ("busy_until", "seconds_per_byte")

    def __init__(self, rate: float) -> None:
        self.seconds_per_byte = 1 / rate
        self.busy_until = 0.0


class Connection:
    """The messages from one agent to another, through shared ``host_links`` and possibly a limit of their own."""

    __slots__ = (
        "bytes", "clock", "delay", "destination", "host_links", "last_arrival", "messages", "random", "source", "spec",
        "src",
    )  # fmt: skip

    def __init__(
        self,
        source: Endpoint,
        destination: Endpoint,
        spec: LinkSpec,
        host_links: Sequence[HostLink] = (),
    ) -> None:
        self.clock = source.clock
        self.source = source
        self.src = source.rank
        self.destination = destination
        self.spec = spec
        self.delay = spec.delay
        self.random = (
            random.Random(f"{source.fabric.seed} {source.rank} {destination.rank}")
            if spec.jitter or spec.loss
            else None
        )
        self.host_links = (*host_links, HostLink(spec.rate)) if spec.rate < inf else tuple(host_links)
        self.last_arrival = 0.0
        self.messages = 0
        self.bytes = 0

    def send(self, payload: Payload, tag: int) -> None:
        source, destination, now = self.source, self.destination, self.clock.now
        if not source.alive:
            return
        nbytes = 0
        for tensor in payload:
            nbytes += tensor.nbytes
        key = tag * source.fabric.size + self.src
        target: Receive | MessageInTransit
        receive = destination.receives.pop(key, None)
        if receive is not None:
            if receive.next is not None:
                destination.receives[key] = receive.next
            receive.store(payload if receive.into is not None else snapshot(payload))
            target = receive
        else:
            target = self._store(MessageInTransit(self.src, snapshot(payload)), key, tag)
        if source.sending_until > now or source.computing_until > now or source.queue:
            source.queue.append((self, nbytes, target, source.computing_until))
            if len(source.queue) == 1:
                self.clock.at(max(source.sending_until, source.computing_until), source, source.send_next)
        else:
            self.start_sending(nbytes, target)

    def _store(self, message: MessageInTransit, key: int, tag: int) -> MessageInTransit:
        """Keep a message at the receiver, which has not posted a receive for it."""
        mailbox = self.destination.mailboxes.get(tag)
        if mailbox is not None:
            mailbox.add(message)
        else:
            self.destination.messages.setdefault(key, deque()).append(message)
        return message

    def start_sending(self, nbytes: int, target: MessageInTransit | Receive) -> None:
        """Start to send a message now, and compute when it arrives."""
        source, destination, now = self.source, self.destination, self.clock.now
        source.sending_until = arrival = now + nbytes * source.up
        destination.receiving_until = received = (
            destination.receiving_until if destination.receiving_until > now else now
        ) + nbytes * destination.down
        arrival = received if received > arrival else arrival
        for link in self.host_links:
            link.busy_until = passed = (
                link.busy_until if link.busy_until > now else now
            ) + nbytes * link.seconds_per_byte
            arrival = passed if passed > arrival else arrival
        arrival += self.delay
        if self.random is not None:
            arrival = self.last_arrival = max(self.last_arrival, arrival + self.spec.extra_delay(nbytes, self.random))
        self.messages += 1
        self.bytes += nbytes
        target.set_arrival(arrival)
        source.sent += 1
        if source.sent == source.message_limit:
            source.fabric.end_agent(source.rank)


def snapshot(payload: Payload) -> tuple[Tensor, ...]:
    """Clone the tensors of a message (except those without data)."""
    return tuple([tensor if tensor.is_meta else tensor.detach().clone() for tensor in payload])
