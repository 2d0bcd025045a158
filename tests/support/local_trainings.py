"""The same small training with exchanges beside it, by N real agents and by N simulated ones.

Simulated agents run the real :class:`stretto.training.local.synchronizer.LocalTrainingSynchronizer` (or
:class:`stretto.training.gradients.delayed.DelayedGradientSynchronizer`), each with one link of the
simulator. An exchange runs when it is awaited, in the same order at all agents.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.communicator.session import ExchangeRequest
from stretto.communicator.session.bucket_codecs import RankInfo
from stretto.communicator.session.exchange_runner import ExchangeRunner
from stretto.communicator.session.peer_averaging import PeerAverager
from stretto.communicator.session.rounds import Round
from stretto.core import Link, Strategy
from stretto.core.registry import parse
from stretto.core.round import BucketLayout, RoundResult
from stretto.data import Shard
from stretto.errors import StrettoError
from stretto.training.buckets.bucket import NO_REQUESTS, BucketOptions, Requests, bucket_layouts
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.gradients.delayed import DelayedGradientSynchronizer
from stretto.training.interface import BucketExchange, status_tensors
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.transport.simulated import SimNetwork, Simulator
from support.trainings import BATCH, data, digest, model, weights

WIDTH = 16


def sgd(net: nn.Module, momentum: float) -> torch.optim.Optimizer:
    return torch.optim.SGD(net.parameters(), lr=0.1, momentum=momentum)


def train_agent(agent: Agent, strategy: str, momentum: float, epochs: int) -> dict[str, Any]:
    """Train in one real agent; return the checksum of its weights after every step, and its last weights."""
    net = model(WIDTH)
    net, optimizer = agent.prepare(net, sgd(net, momentum), strategy=strategy)
    digests = [digest(net)]
    for x, y in agent.shard(data(), BATCH, epochs=epochs, seed=3):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        digests.append(digest(net))
    return {
        "digests": digests,
        "weights": weights(net),
        "hosts": list(agent.members.hosts),
        "network": [agent.network.delay, agent.network.rate],
    }


def simulator_like(lives: Sequence[dict[str, Any]], *, native: bool) -> Simulator:
    """Return a simulator with as many agents, on the same hosts, and with the network that these have measured."""
    delay, rate = lives[0]["network"]
    return Simulator(len(lives), SimNetwork(delay, rate), hosts=tuple(lives[0]["hosts"]), native=native)


def train_simulated_agents(world: Simulator, strategy: str, momentum: float, epochs: int) -> list[dict[str, Any]]:
    """Return what :func:`train_agent` returns, for every simulated agent."""

    async def live(link: Link) -> dict[str, Any]:
        def weigh(share: float) -> None:
            drifts.weight = share

        net = model(WIDTH)
        optimizer = sgd(net, momentum)
        shard = Shard(
            data(), BATCH, epochs=epochs, seed=3, rank=link.rank, size=link.size, on_batch=weigh, manual_commit=True
        )
        drifts, loose = make_synchronizer(link, parse(strategy, "strategy"), net, shard)
        digests = [digest(net)]
        for x, y in shard:
            with torch.enable_grad():
                functional.cross_entropy(net(x), y).backward()
            if isinstance(loose, DelayedGradientSynchronizer):
                await loose.exchange()
            optimizer.step()
            optimizer.zero_grad()
            if isinstance(loose, LocalTrainingSynchronizer):
                await loose.on_optimizer_step()
            digests.append(digest(net))
        return {
            "digests": digests,
            "weights": weights(net),
            "hosts": list(link.hosts),
            "network": [link.network.delay, link.network.rate],
        }

    return world.run(live)


def make_synchronizer(
    link: Link, strategy: Strategy, net: nn.Module, shard: Shard | None = None
) -> (
    tuple[PseudoGradients, LocalTrainingSynchronizer] | tuple[DelayedGradientSynchronizer, DelayedGradientSynchronizer]
):
    """Return what a simulated agent exchanges of its ``net`` over its ``link``, and its synchronizer."""
    room = BucketOptions(lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8), is_first_agent=lambda: link.rank == 0)
    wire = SimulatedSynchronizerContext(link, shard)
    if strategy.signal == "gradient":
        delayed = DelayedGradientSynchronizer(
            [net], room, status_tensors(room), wire, wire, joining=False, on_backward_end=lambda _: None
        )
        wire.use(strategy, bucket_layouts(delayed.buckets, parameter_infos([net])))
        return delayed, delayed
    drifts = PseudoGradients([net], strategy, room)
    wire.use(strategy, bucket_layouts(drifts.buckets, parameter_infos([net])))
    return drifts, LocalTrainingSynchronizer(strategy, drifts, status_tensors(room), wire, wire, joining=False)


class SimulatedSynchronizerContext:
    """A simulated agent's wire, and all that its carrier and its mixer ask for."""

    def __init__(self, link: Link, shard: Shard | None) -> None:
        self._link, self._shard = link, shard
        self._rounds = self._orders = 0
        self._work: tuple[Coroutine[Any, Any, Any], Callable[[Any, Any], None]] | None = None
        self._carrier = ExchangeRunner(self)  # type: ignore[arg-type]
        self._mixer = PeerAverager(self, self, self._carrier.meter, self.refuse)  # type: ignore[arg-type]
        place = RankInfo(1, link.rank, link.hosts)
        self._carrier.enter_world(place, None)
        self._mixer.enter_world(place, 0)

    def use(self, strategy: Strategy, lies: Sequence[BucketLayout]) -> None:
        self._carrier.configure_group(0, strategy, [*lies, BucketLayout(0)])
        self._mixer.configure_group(0, strategy, [*lies, BucketLayout(0)])

    # The wire

    @property
    def size(self) -> int:
        return self._link.size

    @property
    def batches_drawn(self) -> int | None:
        return self._shard.batches_drawn if self._shard is not None else None

    @property
    def last_batch_drawn(self) -> bool:
        return self._shard is not None and self._shard.is_last_batch

    is_within_step, open_batches = False, 0

    @property
    def switch_pending(self) -> bool:
        return False

    def requests(self) -> Requests:
        return NO_REQUESTS

    def all_reduce(self, exchanges: Sequence[BucketExchange], *, barrier: bool) -> Awaitable[RoundResult]:
        self._rounds += 1
        round = Round(self._rounds, len(exchanges), barrier)
        return self._agree(round, exchanges, [one.flat.clone() for one in exchanges])

    async def _agree(self, round: Round, given: Sequence[BucketExchange], flats: Sequence[Tensor]) -> RoundResult:
        for bucket, (one, flat) in enumerate(zip(given, flats, strict=True)):
            order = ExchangeRequest(
                0, "all_reduce", flat, index=bucket, count=len(given), barrier=round.barrier, bucket=one.bucket
            )
            mean = await self._carrier.run(round, order, self._link, contributes=True)
            one.mean.copy_(mean if torch.is_tensor(mean) else mean.decode())
        return RoundResult(round.number, tuple(range(self._link.size)))

    def average_with_peers(self, bucket: int, x: Tensor, clock: int) -> Awaitable[bool]:
        self._orders += 1
        self._mixer.submit(ExchangeRequest(self._orders, "average_with_peers", x, round=1, bucket=bucket, clock=clock))
        work, self._work = self._work, None
        return self._mix(work)

    async def _mix(self, work: tuple[Coroutine[Any, Any, Any], Callable[[Any, Any], None]] | None) -> bool:
        if work is not None:
            coroutine, ended = work
            ended(await coroutine, None)
        return True

    def on_local_gradient(self) -> None: ...

    def on_weights_exchanged(self, result: RoundResult, requests: Requests, *, pending: int) -> None:
        if self._shard is not None:
            self._shard.commit(result.contributors, keep_pending=pending)

    # What the carrier and the mixer are given, and whom they tell

    def link(self, exchange: int) -> Link:
        return self._link

    def forget(self, exchange: int) -> None: ...

    def spawn(self, coroutine: Coroutine[Any, Any, Any], ended: Callable[[Any, Any], None]) -> Callable[[], None]:
        self._work = coroutine, ended
        return lambda: None

    def cpu_seconds(self) -> float:
        return 0.0

    def done(self, number: int, closing: RoundResult | None) -> None:
        assert closing is None

    def refuse(self, error: StrettoError) -> None:
        raise error
