"""A copy of a script's optimizer state, for the saved run. Only a few tensors at a time pass through the memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from stretto.hooks.messages.rounds import ATTACHMENT, StateTensor
from stretto.hooks.script.optimizers.transfer import SAVED_STEP, drop_finished
from stretto.joined.machine.disk_tensors import DiskTensors
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.protocol.ports import Script
from stretto.joined.protocol.state_transfer import are_alike, pack_buckets
from stretto.joined.saved.run import OptimizerState


def copy_from(script: Script, memory: SharedMemory, disk: DiskTensors, global_step: int) -> OptimizerState | None:
    """Return the state of a script that waits at a sync point; None if it ends meanwhile."""
    entries = script.list_optimizer_state()
    copies = dict(zip((x.name for x in entries), disk.empty_like(_bytes_like(entries)), strict=True))
    for offsets, views in _lay_out(entries, memory):
        script.copy_state(offsets, writes=True)
        for name, view in views.items():
            copies[name].copy_(view)
    return OptimizerState(global_step, entries, [copies[x.name] for x in entries]) if script.is_waiting else None


def copy_to(script: Script, memory: SharedMemory, state: OptimizerState) -> bool:
    """Return whether the waiting script has exactly this state afterward."""
    script.list_optimizer_state()
    tensors = {x.name: tensor for x, tensor in zip(state.entries, state.tensors, strict=True)}
    entries = [x for x in state.entries if not x.name.startswith(ATTACHMENT)]
    for offsets, views in _lay_out(entries, memory):
        for name, view in views.items():
            view.copy_(tensors[name])
        script.copy_state(offsets, writes=False)
    expected = {x for x in entries if not x.name.endswith(SAVED_STEP)}  # (earlier releases have saved that)
    return are_alike(*drop_finished(expected, set(script.list_optimizer_state()))) and script.is_waiting


def _lay_out(
    entries: Sequence[StateTensor], memory: SharedMemory
) -> Iterator[tuple[dict[str, int], dict[str, Tensor]]]:
    """Yield the places of a few tensors at a time, so that the shared memory stays small."""
    for bucket in pack_buckets(((), x) for x in entries):
        places = dict(zip((x.name for x in bucket.tensors), memory.scratch(_bytes_like(bucket.tensors)), strict=True))
        yield {name: offset for name, (offset, _) in places.items()}, {name: x for name, (_, x) in places.items()}
    memory.release_scratch()


def _bytes_like(entries: Sequence[StateTensor]) -> list[Tensor]:
    return [torch.empty(x.nbytes, dtype=torch.uint8, device="meta") for x in entries]
