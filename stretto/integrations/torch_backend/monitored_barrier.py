"""``torch.distributed.monitored_barrier``: a barrier that says which ranks have not reached it.

Its messages are those of Gloo.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist

from stretto.core import Link
from stretto.errors import PeerLost
from stretto.integrations.torch_backend.runtime import result
from stretto.transport.event_loop import Future


def run(group: Any, timeout: timedelta, wait_all_ranks: bool) -> None:
    """Wait until all ranks of a group have called this.

    Args:
        wait_all_ranks: whether the error names all ranks that are missing, and not only the first one.

    Raises:
        RuntimeError: some have not within the timeout.
    """
    rank, milliseconds = group.rank(), timeout // timedelta(milliseconds=1)
    if rank:
        if not result(group.runtime.run_monitored(lambda link: _report(link, timeout.total_seconds()))):
            raise RuntimeError(
                f"Rank {rank} successfully reached monitoredBarrier, but received errors while waiting for send/recv "
                "from rank 0. Please check rank 0 logs for faulty rank."
            )
        return
    if milliseconds <= 0:
        raise RuntimeError(f"Rank 0 timed out in monitoredBarrier after {milliseconds} ms.")
    missing = result(group.runtime.run_monitored(lambda link: _collect(link, timeout.total_seconds())))
    if missing:
        ranks = f"Ranks {', '.join(map(str, missing))}" if wait_all_ranks else f"Rank {missing[0]}"
        raise RuntimeError(f"[Rank 0]: {ranks} failed to pass monitoredBarrier in {milliseconds} ms")


async def _report(link: Link, seconds: float) -> bool:
    """Tell rank 0 that this one is there. Returns whether all are."""
    link.send(0, (torch.zeros(1),))
    answer = torch.zeros(1)
    await _wait(link, [0], [answer], seconds)
    return bool(answer)


async def _collect(link: Link, seconds: float) -> Sequence[int]:
    """Return the ranks that do not report in time, and tell the others whether there are any."""
    others = range(1, link.size)
    arrived = await _wait(link, others, [torch.zeros(1) for _ in others], seconds)
    for rank in arrived:
        link.send(rank, (torch.tensor([float(len(arrived) == len(others))]),))
    await link.flush()
    return [rank for rank in others if rank not in arrived]


async def _wait(link: Link, ranks: Sequence[int], into: Sequence[torch.Tensor], seconds: float) -> set[int]:
    """Receive a message from each of these ranks. Returns those from which one has come in time."""
    arrived, ended = set[int](), Future()

    async def receive(rank: int, x: torch.Tensor) -> None:
        with suppress(PeerLost):
            await link.recv(rank, 0, x)
            arrived.add(rank)

    waiters: Sequence[Any] = (link.gather(*map(receive, ranks, into, strict=False)), link.sleep(seconds))
    for waiter in waiters:
        waiter.add_done_callback(lambda _: ended.complete())
    await ended
    return set(arrived)


def install() -> None:
    """Let ``torch.distributed.monitored_barrier`` work with groups that have the method; PyTorch allows only Gloo."""
    original = dist.monitored_barrier

    @wraps(original)
    def monitored_barrier(group: Any = None, timeout: Any = None, wait_all_ranks: bool = False) -> None:
        used: Any = dist.group.WORLD if group is None else group
        if hasattr(used, "runtime"):
            seconds = timedelta(seconds=timeout) if isinstance(timeout, int | float) else timeout
            used.monitored_barrier(seconds, wait_all_ranks)
        else:
            original(group, timeout, wait_all_ranks)

    dist.monitored_barrier = dist.distributed_c10d.monitored_barrier = monitored_barrier
