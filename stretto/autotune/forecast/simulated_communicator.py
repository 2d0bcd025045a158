"""The communicator of a simulated agent.

It runs the real session on a simulated link, and offers the training loop the same methods as a real communicator. Its
work takes virtual time, and it competes with other communicators for the cores of its machine.
"""

from __future__ import annotations

import heapq
from collections.abc import Awaitable, Callable, Coroutine, Generator, Sequence
from functools import partial
from typing import Any, Final

import torch
from msgspec.structs import replace
from torch import Tensor

from stretto.autotune.forecast.situation import Costs
from stretto.communicator.session import ExchangeRequest, Session
from stretto.communicator.session.interfaces import OnDone
from stretto.core import Link, Message, Network, Payload, World
from stretto.core.link import ANY
from stretto.core.round import RoundResult
from stretto.errors import StrettoError
from stretto.membership import View
from stretto.parameter_server.model import Factories
from stretto.parameter_server.session.server_traffic import ServerTraffic
from stretto.training.buckets.bucket import NO_REQUESTS, Requests
from stretto.training.interface import BucketExchange
from stretto.transport.event_loop import Future
from stretto.transport.simulated import SimulatedLink


class Processor:
    """The CPU time of one communicator.

    Args:
        cores: when each core of the machine is free again. All communicators of the machine share this list; if it is
            empty, there are enough cores.
        piece: real size of a message in bytes; a larger one stands for several. 0 means that messages have their real
            size.
    """

    def __init__(self, link: SimulatedLink, costs: Costs, cores: list[float], piece: int) -> None:
        self._link, self._costs, self._cores, self._piece = link, costs, cores, piece

    def work(self, seconds: float) -> float:
        """Occupies the communicator and a core for some time, as soon as both are free; returns when that ends.

        Messages that are sent afterwards leave at that time.
        """
        if not self._cores:
            return self._link.work(seconds)
        until = self._link.work(seconds, self._cores[0])
        heapq.heapreplace(self._cores, until)
        return until

    def handle(self, payload: Payload) -> None:
        """Takes the time to send or to receive a message."""
        nbytes = sum([x.nbytes for x in payload])
        times = max(1, round(nbytes / self._piece)) if self._piece else 1
        self.work(times * self._costs.message + nbytes * self._costs.byte)


_TAGS_PER_EXCHANGE: Final = 1 << 40


class ExchangeLink:
    """The link of one exchange. An agent has several at a time, which are told apart by their tags."""

    idle = True

    def __init__(self, link: SimulatedLink, number: int, processor: Processor) -> None:
        self._link, self._base, self._handle = link, number * _TAGS_PER_EXCHANGE, processor.handle
        self.rank, self.size, self.hosts, self.network = link.rank, link.size, link.hosts, link.network
        self.sleep, self.gather, self.flush, self.now = link.sleep, link.gather, link.flush, link.now
        if hasattr(link, "all_reduce"):
            self.all_reduce = link.all_reduce

    def send(self, dst: int, payload: Payload, tag: int = 0) -> None:
        self._handle(payload)
        self._link.send(dst, payload, self._base + tag)

    def recv(self, src: int = ANY, tag: int = 0, into: Tensor | None = None) -> Awaitable[Message]:
        return ReceivedMessage(self._link.recv(src, self._base + tag, into), self._handle)


class ReceivedMessage:
    """An awaitable message that takes the receiver's time when it arrives."""

    def __init__(self, message: Awaitable[Message], handle: Callable[[Payload], None]) -> None:
        self._message, self._handle = message, handle

    def __await__(self) -> Generator[Any, None, Message]:
        message = yield from self._message.__await__()
        self._handle(message.payload)
        return message


class PendingResult:
    """Awaits the answers to several requests, and returns ``combine(answers)``."""

    def __init__(self, answers: Sequence[Awaitable[Any]], combine: Callable[[list[Any]], Any]) -> None:
        self._answers, self._combine = answers, combine

    def __await__(self) -> Generator[Any, None, Any]:
        found = []
        for answer in self._answers:
            found.append((yield from answer.__await__()))
        return self._combine(found)


class SimulatedCommunicator:
    """The session of an agent, the interfaces that it needs, and those that the synchronizers need.

    The latter are ``Communication`` and ``Progress`` of :mod:`stretto.training.interface`.

    Args:
        order: seconds from a request of the training process to the communicator, and back.
    """

    saves_checkpoints = last_batch_drawn = switch_pending = is_within_step = shares_memory = False
    open_batches = 0

    def __init__(self, link: SimulatedLink, view: View, processor: Processor, order: float, makers: Factories) -> None:
        self._link, self._processor, self._order = link, processor, order
        self.rank, self.size = link.rank, link.size
        self.network = link.network if len(set(link.hosts)) > 1 else None
        self.batches_drawn: int | None = 0
        self.session = Session(view.members[link.rank].uid, self, self, partial(ServerTraffic, factories=makers))
        self.session.enter_view(view)
        self._last_number = self._rounds = 0
        self._answers_by_number: dict[int, Future] = {}

    # Methods for the synchronizers

    def requests(self) -> Requests:
        return NO_REQUESTS

    def next_round(self) -> None:
        self._rounds += 1

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        self.next_round()
        answers = [
            self.all_reduce_bucket(one.flat, i, len(exchanges), barrier=barrier, bucket=one.bucket, mean=one.mean)
            for i, one in enumerate(exchanges)
        ]
        return PendingResult(answers, lambda found: next(closing for closing in found if closing is not None))

    def all_reduce_bucket(
        self, x: Tensor, index: int, count: int, *, barrier: bool, bucket: int, mean: Tensor | None = None
    ) -> Awaitable[RoundResult | None]:
        """Averages one bucket of an exchange round."""
        order = ExchangeRequest(
            0,
            "all_reduce",
            x,
            None if mean is x else mean,
            index=index,
            count=count,
            barrier=barrier,
            bucket=bucket,
            round=self._rounds,
        )
        return self._request(lambda number: self.session.submit(replace(order, number=number)))

    def average_with_peers(self, bucket: int, x: Tensor, clock: int) -> Awaitable[bool]:
        order = ExchangeRequest(0, "average_with_peers", x, bucket=bucket, clock=clock, round=self._rounds + 1)
        answer = self._request(lambda number: self.session.submit(replace(order, number=number)))
        return PendingResult([answer], lambda found: found == [None])

    def push(
        self, weights: Sequence[float], lease: int, hyper: tuple[float, ...], parts: Sequence[Payload]
    ) -> Awaitable[bool]:
        answer = self._request(lambda number: self.session.push(number, weights, lease, hyper, parts))
        return PendingResult([answer], lambda found: found == [None])

    def ask_servers(self, operation: str, x: Tensor, clock: int = 0) -> Awaitable[bool]:
        if operation == "load":  # the values of fake tensors need not be loaded
            return PendingResult([], lambda found: True)
        answer = self._request(lambda number: self.session.ask_servers(number, operation, x, clock))
        return PendingResult([answer], lambda found: found == [None])

    def on_local_gradient(self) -> None: ...

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None: ...
    def on_members_changed(self, result: RoundResult) -> None: ...
    def on_own_step_sent(self) -> None: ...
    def on_servers_stopped(self, result: RoundResult, status: bytes, requests: Requests) -> None: ...

    def _request(self, what: Callable[[int], None]) -> Awaitable[Any]:
        self._last_number += 1
        answer = self._answers_by_number[self._last_number] = Future()
        what(self._last_number)
        return answer

    # Answers of the session to the training process

    def done(self, number: int, closing: RoundResult | None) -> None:
        answer = self._answers_by_number.pop(number)
        self._link.complete_at(self._processor.work(self._order), answer, closing)

    def failed(self, number: int, error: StrettoError) -> None:
        raise error

    def request_snapshot(self) -> None: ...
    def request_memory(self, nbytes: int) -> None: ...
    def load_state(self) -> None: ...

    # Methods for the session

    def link(self, exchange: int, *, whole: bool = False) -> Link:
        return ExchangeLink(self._link, exchange, self._processor)

    def spawn(self, coroutine: Coroutine[Any, Any, Any], ended: OnDone) -> Callable[[], None]:
        return self._link.spawn(coroutine, ended)

    def cpu_seconds(self) -> float:
        return 0.0

    def forget(self, exchange: int) -> None: ...
    def enter_world(self, epoch: World, rank: int) -> None: ...
    def drop_channels(self) -> None: ...
    def drop_exchanges(self, exchanges: range) -> None: ...
    def disconnect_all(self) -> None: ...
    def set_network(self, network: Network) -> None: ...
    def event(self, name: str, **fields: Any) -> None: ...
    def report_missing_peer(self, peer: int) -> None: ...
    def request_new_view(self, why: str) -> None: ...
    def log_message(self, text: str) -> None: ...
    def request_to_join(self, brought: str) -> None: ...
    def waiting_at_barrier(self, round: int) -> None: ...
    def update_report(self, report: Any) -> None: ...
    def announce_joining_agent(self) -> None: ...
    def stop_shared_memory_rounds(self) -> None: ...

    def shared_memory_results(self, round: int) -> dict[int, Tensor]:
        return {}

    def share_tensor(self, x: Tensor) -> Tensor | None:
        return None

    def count_shared(self, nbytes: int) -> None:
        """Simulated agents share no memory."""

    def open_shared_tensor(self, answers: Tensor, dtype: torch.dtype) -> Tensor:
        raise NotImplementedError
