"""Measures the CPU's work for an exchange of a billion parameters on GPUs, and writes results/communicators.md.

    python -m benchmarks.large_models.communicators        needs 8 GB of memory

It needs no GPU. Each agent gives its communicator what a GPU would give it with ``diloco(codec=int4)``: payloads, or
elements if a host has several agents. All processes run on this machine, and claim to be on different hosts.
"""

from __future__ import annotations

import statistics
import time
from typing import Any, Final, NamedTuple
from unittest.mock import patch

import torch

from benchmarks import pages
from stretto.codecs import Int4
from stretto.collectives.encoded_shards import EncodedShards
from stretto.core import ParameterInfo
from stretto.core.round import BucketLayout
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine, number
from stretto.training.buckets.bucket import EXTRA_NUMEL
from stretto.transport import addresses

CASES: Final = ((2, 1, "float32"), (2, 1, "bfloat16"), (4, 1, "float32"), (2, 4, "float32"))
"""Hosts, agents of each host, and the dtype."""
MATRICES: Final = 16
"""Of a round. With a side of 2,048, that is about the round of a model with a billion parameters."""
ROUNDS: Final = 5


class Costs(NamedTuple):
    """What all communicators of the first host need for a billion parameters."""

    cpu_seconds: float
    codec_seconds: float
    bytes_sent: float


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    side, per_host, dtype = options["side"], options["per_host"], getattr(torch, options["dtype"])
    with patch.object(addresses, "machine_id", return_value=f"host {group.rank // per_host}"):
        communicator = group.communicator("communicators", "tcp")
    layout = BucketLayout(side**2, (ParameterInfo("matrix", (side, side)),), options["dtype"])
    communicator.configure_group(0, "diloco(codec=int4)", [layout] * MATRICES)
    pieces = [communicator.allocate((side**2 + 1 + EXTRA_NUMEL) * dtype.itemsize).view(dtype) for _ in range(MATRICES)]
    values, codec = torch.randn(side**2).to(dtype), Int4()
    for piece in pieces:
        if per_host > 1:
            piece[: side**2] = values
            continue
        encoded = EncodedShards.lay_out(piece[: side**2], codec, group.size)
        for shard, payload in zip(encoded.ranges, encoded.payloads, strict=True):
            codec.pack(values[shard], payload, 0)

    def exchange() -> list[float]:
        """The mean replaces what was sent, and is sent in the next round."""
        before = communicator.statistics()
        for wait in [communicator.all_reduce(0, x, x, index=i, count=MATRICES) for i, x in enumerate(pieces)]:
            wait()
        after = communicator.statistics()
        names = "communicator_cpu", "codec_cpu", "bytes_sent"
        of_agents = group.gather([getattr(after, name) - getattr(before, name) for name in names])
        return [sum(column) for column in zip(*of_agents[:per_host], strict=True)]

    _, *rounds = (exchange() for _ in range(1 + ROUNDS))
    group.report([statistics.median(column) * 1e9 / (MATRICES * side**2) for column in zip(*rounds, strict=True)])
    group.barrier()
    communicator.close()


def measure(hosts: int, per_host: int, dtype: str, side: int) -> Costs:
    options = {"side": side, "per_host": per_host, "dtype": dtype}
    (found,) = run_group(hosts * per_host, run_process, options, runs=("communicators",))
    return Costs(*found)


def time_plain_mean(per_host: int, side: int) -> float:
    """Return the CPU seconds in which plain PyTorch replaces the pseudo-gradients of a host by their mean."""
    matrices, times = torch.ones(MATRICES, per_host, side**2), []
    for _ in range(ROUNDS):
        start = time.process_time()
        for replicas in matrices:
            for part in replicas.split(1 << 16, dim=1):
                part.copy_(part.mean(0))
        times.append(time.process_time() - start)
    return statistics.median(times) * 1e9 / (MATRICES * side**2)


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    side, cells = 256 if options.quick else 2048, []
    for hosts, per_host, dtype in CASES:
        costs = measure(hosts, per_host, dtype, side)
        numbers = costs.cpu_seconds, costs.codec_seconds, costs.bytes_sent / 1e9
        cells.append((str(hosts), str(per_host), dtype, *map(number, numbers)))
    about = (
        f"The sums over the agents of one host. Medians of {ROUNDS} rounds of {MATRICES * side**2 / 1e6:.0f} M "
        "parameters, scaled to a billion. What is sent includes what passes through the sockets of the host. For "
        "comparison, one process that only replaces the pseudo-gradients of four agents by their mean, in plain "
        f"PyTorch, takes {number(time_plain_mean(4, side))} CPU seconds."
    )
    headers = ("hosts", "agents of a host", "dtype", "CPU seconds", "of these in the codec", "sent, GB")
    section = Section(title="", headers=headers, cells=tuple(cells))
    pages.write(options.folder, "communicators", "The CPU's work for an exchange on GPUs", about, [section], where)


if __name__ == "__main__":
    pages.run(main)
