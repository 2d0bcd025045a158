"""Trains a job of ``stretto compare`` with DistributedDataParallel.

``python -m stretto.experiments.benchmarks.ddp JOB``, with the job as JSON, runs one process. Model, data, seeds,
batches and training loop are those of ``python -m stretto.workloads.job``. Only the gradients are averaged
by ``DistributedDataParallel``, over Gloo or over Stretto's links (:mod:`stretto.integrations.torch_backend`). Bytes are
not counted.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from stretto.agent.own_device import choose_device
from stretto.core import Network
from stretto.core.decoding import decode_json
from stretto.core.event_log import EventLog
from stretto.data import Shard
from stretto.integrations.torch_backend import coded
from stretto.launch.environment import read_identity
from stretto.training.model_state import model_digest
from stretto.transport import addresses
from stretto.transport.report import Report
from stretto.workloads.job import run_job
from stretto.workloads.result import Job


class Ddp:
    """Has the methods of an agent that the training loop uses.

    Args:
        kind: ``ddp``; ``ddp(fp16)``: gradients in half precision; ``ddp(powersgd)``: PowerSGD of rank 1 from the tenth
            step on; ``ddp(stretto)``: over Stretto's links; ``ddp(stretto, int8)``: with that codec.
        folder: a folder that all processes can access.
    """

    def __init__(self, kind: str, folder: Path) -> None:
        me = read_identity(os.environ)
        assert me.rank is not None and me.coordinator is not None
        os.environ["GLOO_SOCKET_IFNAME"] = _interface(me.coordinator.split(",", 1)[0])
        backend = "stretto" if kind.startswith("ddp(stretto") else "gloo"
        dist.init_process_group(backend, init_method=f"file://{folder}/store", rank=me.rank, world_size=me.size)
        self.label = self.rank = me.rank
        self.device = choose_device(me.local_rank, os.environ)
        self.size, self.steps, self.network = me.size, 0, Network()
        self.strategy = kind
        self._trace, self._begin = EventLog(me.trace, me.rank), time.monotonic()
        self._own: nn.Module = nn.Module()
        self._shard: Shard | None = None
        self._trace.event("join", epoch=1, agents=me.size, hosts=[0] * me.size, link="gloo")

    def prepare(self, model: Any, *optimizers: Any, strategy: Any = "", own_random: bool = True) -> tuple[Any, ...]:
        self._own, found = model, DistributedDataParallel(model, broadcast_buffers=False)
        match self.strategy:
            case "ddp(fp16)":
                found.register_comm_hook(None, default_hooks.fp16_compress_hook)
            case "ddp(powersgd)":
                state = powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=1, start_powerSGD_iter=10)
                found.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
            case "ddp(stretto, int8)":
                found.register_comm_hook(*coded("int8"))
        optimizers[0].register_step_post_hook(self._stepped)
        self._trace.event("prepare", strategy=self.strategy)
        return (found, *optimizers)

    def _stepped(self, *_: Any) -> None:
        self.steps += 1

    def shard(self, dataset: Any, batch_size: int, epochs: int = 1, seed: int = 0, **_: Any) -> Shard:
        self._shard = Shard(dataset, batch_size, epochs=epochs, seed=seed, rank=self.rank, size=self.size)
        return self._shard

    def mean(self, value: float, /) -> float:
        x = torch.tensor([value], dtype=torch.float64)
        dist.all_reduce(x)
        return float(x) / self.size

    def gather(self, value: Tensor, /) -> list[Tensor]:
        values = [torch.empty_like(value) for _ in range(self.size)]
        dist.all_gather(values, value)
        return values

    def observe(self, loss: Tensor) -> None:
        if self._trace.due and self._shard is not None:
            seconds, trained = time.monotonic() - self._begin, self._shard.ledger.trained
            self._trace.event("loss", loss=float(loss), trained=trained, seconds=seconds)

    def log(self, values: object, /) -> None:
        """A comparison shows only the loss."""

    def digest(self) -> str:
        return model_digest([self._own])

    def synchronize(self) -> None:
        """Does nothing: the weights are always synchronized."""

    def report(self) -> Report:
        return Report(connections=self.size - 1, seconds=time.monotonic() - self._begin)


def _interface(coordinator: str) -> str:
    """Returns the network interface that connects to the coordinator."""
    mine = addresses.reachable_addresses(coordinator)[0]
    return next(name for name, ips in addresses.interfaces().items() if mine in ips)


def main() -> None:
    """Runs one process of the job."""
    job = decode_json(sys.argv[1], Job)
    torch.set_num_threads(job.threads)
    run_job(job, Ddp(job.strategy, Path(job.folder)), "allreduce")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
