"""The same small training by N real agents, by N simulated ones, and in one process on the whole batch."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent import implicit
from stretto.agent.agent import Agent
from stretto.communicator.session.bucket_codecs import RankInfo
from stretto.communicator.session.exchange_runner import ExchangeRunner
from stretto.communicator.session.rounds import ExchangeRequest, Round
from stretto.core import Link, Strategy
from stretto.core.event_log import EventLog
from stretto.core.registry import parse
from stretto.core.round import RoundResult
from stretto.data import Shard
from stretto.training.buckets.bucket import NO_REQUESTS, Bucket, BucketOptions, Requests, bucket_layouts
from stretto.training.buckets.parameters import parameter_infos
from stretto.training.gradients.allreduce import GradientSynchronizer
from stretto.transport.simulated import Simulator

SAMPLES, FEATURES, CLASSES = 157, 12, 5
BATCH = 8
"""Samples of one agent in a step; the number of samples is prime, so batches are uneven."""


def model(width: int = 32) -> nn.Module:
    torch.manual_seed(11)
    return nn.Sequential(
        nn.Linear(FEATURES, width), nn.Tanh(), nn.Linear(width, width), nn.ReLU(), nn.Linear(width, CLASSES)
    )


def data() -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(5)
    x = torch.randn(SAMPLES, FEATURES, generator=generator)
    return x, torch.randint(CLASSES, (SAMPLES,), generator=generator)


def sgd(net: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)


def digest(net: nn.Module) -> str:
    found = hashlib.blake2s()
    for p in net.parameters():
        found.update(p.detach().numpy().tobytes())
    return found.hexdigest()


def weights(net: nn.Module) -> list[float]:
    return torch.cat([p.detach().flatten() for p in net.parameters()]).tolist()


def train_agent(agent: Agent, strategy: str, epochs: int, width: int) -> dict[str, Any]:
    """Train in one real agent; return the checksum of its weights after every step, and its last weights."""
    net = model(width)
    if agent.rank:
        with torch.no_grad():
            [p.zero_() for p in net.parameters()]
    net, optimizer = agent.prepare(net, sgd(net), strategy=strategy)
    digests = [digest(net)]
    for x, y in agent.shard(data(), BATCH, epochs=epochs, seed=3):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        digests.append(digest(net))
    return {"digests": digests, "weights": weights(net), "agent": agent.digest()}


class ExchangeContext:
    """What running exchanges needs from the communicator."""

    def cpu_seconds(self) -> float:
        return 0.0


class RecordingCommunication:
    """Records the buckets that are sent; nothing comes back."""

    def __init__(self, sent: list[Tensor]) -> None:
        self._sent = sent

    def requests(self) -> Requests:
        return NO_REQUESTS

    def all_reduce_bucket(self, index: int, count: int, bucket: Bucket) -> Callable[[], None]:
        self._sent.append(bucket.flat)
        return lambda: None

    def on_gradients_averaged(self, result: RoundResult, requests: Requests) -> None: ...
    def on_gradients_set(self) -> None: ...

    find_tensors = staticmethod(implicit.find_tensors)


def train_simulated_agents(
    size: int, strategy: str, epochs: int, width: int, *, native: bool = False
) -> list[list[str]]:
    """Return the checksums after every step of every simulated agent."""
    chosen: Strategy = parse(strategy, "strategy")

    async def live(link: Link) -> list[str]:
        net = model(width)
        optimizer = sgd(net)
        sent: list[Tensor] = []

        def weigh(share: float) -> None:
            gradients.weight = share

        room = BucketOptions(lambda n: torch.zeros(n, dtype=torch.uint8), is_first_agent=lambda: link.rank == 0)
        gradients = GradientSynchronizer([net], room, RecordingCommunication(sent))
        carrier = ExchangeRunner(ExchangeContext())  # type: ignore[arg-type]
        carrier.enter_world(RankInfo(1, link.rank, link.hosts), None)
        carrier.configure_group(0, chosen, bucket_layouts(gradients.buckets, parameter_infos([net])))
        shard = Shard(data(), BATCH, epochs=epochs, seed=3, rank=link.rank, size=link.size, on_batch=weigh)
        digests = [digest(net)]
        for step, (x, y) in enumerate(shard, 1):
            with torch.enable_grad():
                functional.cross_entropy(net(x), y).backward()
            for bucket, flat in enumerate(sent):
                order = ExchangeRequest(0, "all_reduce", flat, index=bucket, bucket=bucket, count=len(sent))
                mean = await carrier.run(Round(step, len(sent), barrier=True), order, link, contributes=True)
                flat.copy_(mean if torch.is_tensor(mean) else mean.decode())
            sent.clear()
            for bucket in gradients.buckets:
                bucket.finish()
            optimizer.step()
            optimizer.zero_grad()
            digests.append(digest(net))
        return digests

    return Simulator(size, hosts=(0,) * size, native=native).run(live)


def train_alone(size: int, epochs: int, width: int) -> list[float]:
    """Return the weights of one process that trains the batches of ``size`` agents at once."""
    net = model(width)
    optimizer = sgd(net)
    parts = [Shard(data(), BATCH, epochs=epochs, seed=3, rank=rank, size=size) for rank in range(size)]
    for batches in zip(*parts, strict=True):
        x, y = (torch.cat(tensors) for tensors in zip(*batches, strict=True))
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return weights(net)


def write_decisions(path: Path, turns: dict[int, str]) -> str:
    """Write the event log of a run that made these decisions at these batches; return the strategy that replays it."""
    with EventLog(path, 0) as trace:
        for review, (called, strategy) in enumerate(turns.items()):
            trace.event("decide", review=review, called=called, strategy=strategy, shares=[])
    return f"auto(replay='{path}')"
