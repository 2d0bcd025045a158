"""Sends the best saved run to all machines when a run resumes."""

from __future__ import annotations

from typing import Final

import torch

from stretto.checkpoint.state_tree import dtype_named
from stretto.errors import NetworkError
from stretto.joined.machine.adapter import AgentCollectives
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.protocol.gathering import gather
from stretto.joined.saved.header import Header
from stretto.joined.saved.run import SavedRun

_LOST_WITH_RUN: Final = "a machine was lost while it sent the saved run; start the run again with --resume"


def fetch_saved(group: AgentCollectives, own: SavedRun | None, disk: DiskTensors) -> SavedRun | None:
    """Return the latest run that any machine has saved, a complete one first. All machines call it together."""
    reached = (own.header.is_complete, own.header.state.steps, own.header.state.round) if own is not None else ()
    has_lost_one = False
    while True:
        found = gather(group, tuple(map(int, reached)), tuple[int, ...])
        source = max(found, key=found.__getitem__)
        if not found[source]:
            break
        if (saved := _receive(group, own if source == group.label else None, source, disk)) is not None:
            return saved
        has_lost_one = True
    if has_lost_one:
        raise NetworkError(_LOST_WITH_RUN)
    return None


def _receive(group: AgentCollectives, own: SavedRun | None, source: int, disk: DiskTensors) -> SavedRun | None:
    """Return None if the source is lost meanwhile."""
    offer = [(own.header, [(tuple(x.shape), str(x.dtype)) for x in own.tensors])] if own is not None else []
    found = gather(group, offer, list[tuple[Header, list[tuple[tuple[int, ...], str]]]])
    if source not in found:
        return None
    header, kinds = found[source][0]
    likes = [torch.empty(shape, dtype=dtype_named(name.removeprefix("torch.")), device="meta") for shape, name in kinds]
    saved = SavedRun(header, disk.empty_like(likes))
    if own is not None:  # (a broadcast writes into its tensors, and so would move those of a file into the memory)
        for copy, x in zip(saved.tensors, own.tensors, strict=True):
            copy.copy_(x)
    group.broadcast(saved.tensors, [source])
    return saved if source in gather(group, 0, int) else None
