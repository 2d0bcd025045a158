"""Training jobs for tests: a single agent, and what jobs report."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from stretto.core import Network
from stretto.core.devices import CPU
from stretto.data import Shard
from stretto.workloads.result import (
    Job,
    Outcome,
    Progress,
)


class SingleAgent:
    """An agent that trains alone."""

    label, rank, size, steps = 0, 0, 1, 0
    network, device = Network(), CPU
    strategy = "allreduce"

    def synchronize(self) -> None:
        pass

    def observe(self, loss: Any) -> None:
        pass

    def log(self, values: Any) -> None:
        pass

    def prepare(
        self, model: Any, *optimizers: Any, strategy: Any = "allreduce", own_random: bool = True
    ) -> tuple[Any, ...]:
        return (model, *optimizers)

    def shard(self, dataset: Any, batch_size: int, epochs: int = 1, seed: int = 0, **meeting: Any) -> Shard:
        return Shard(dataset, batch_size, epochs=epochs, seed=seed, on_batch=self._count)

    def _count(self, share: float) -> None:
        self.steps += 1

    def mean(self, value: float, /) -> float:
        return value

    def gather(self, value: Any, /) -> list[Any]:
        return [value]

    def digest(self) -> str:
        return "d"

    def report(self) -> Counts:
        return Counts()


def job(**changes: Any) -> Job:
    settings = {"workload": "digits", "model": "mlp", "strategy": "allreduce", "link": "auto", "folder": ""}
    return Job(**(settings | {"batch_size": 128, "seed": 0} | changes))


def outcome(rank: int, **changes: Any) -> Outcome:
    values: dict[str, Any] = {
        "rank": rank, "agents": 4, "steps": 1, "samples": 2, "trained": 8, "proof": PROOF, "seconds": 2.0,
        "accuracy": 0.9, "loss": 0.1, "bytes_sent": 1000, "bytes_received": 1000, "wire_sent": 1010,
        "wire_received": 1010, "waiting": 0.5, "sent_training": 900, "codec_seconds": 0.0, "dense": 0, "coded": 0,
        "rate": 1e6, "digest": "d", "sent_by_allreduce": 3600, "allreduce_steps": 1, "last_strategy": "allreduce",
    }  # fmt: skip
    return Outcome(**(values | changes))


def progress(**changes: Any) -> Progress:
    values: dict[str, Any] = {
        "rank": 0, "agents": 4, "step": 3, "epoch": 1, "samples": 96, "seconds": 2.0, "loss": 0.25, "accuracy": 0.5,
        "sent_training": 10**7, "waiting": 0.5,
    }  # fmt: skip
    return Progress(**(values | changes))


@dataclass
class Counts:
    bytes_sent: int = 0
    bytes_received: int = 0
    wire_sent: int = 0
    wire_received: int = 0
    waiting: float = 0.0
    communicator_cpu: float = 0.0
    codec_cpu: float = 0.0
    dense: int = 0
    coded: int = 0
    staleness: dict[int, int] = field(default_factory=dict)


PROOF = "8 samples, each exactly once; ledger 5f3a0c97d2e1"
