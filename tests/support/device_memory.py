"""The rule of ``stretto join`` for a device: the peak of its memory is that of the script alone, plus a fixed budget.

The budget pays for buckets and other pieces of a fixed size. On the stand-in, both are ``SCALE`` times smaller, so
that a small model suffices to show what grows with the model.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import torch
from torch import nn

from support.devices import IS_REAL

SCALE = 1 if IS_REAL else 256
BUDGET = 160 * 2**20 // SCALE
_FIXED_SIZES = (
    ("shared.tiles", "_MIN_BUCKET_NUMEL"),
    ("shared.tiles", "_MAX_BUCKET_NUMEL"),
    ("shared.checksum", "_ROWS_AT_ONCE_ON_GPU"),
    ("shared.weight_samples", "_SAMPLE_NUMEL"),
    ("script.copies", "_BATCH_NUMEL"),
    ("script.model.frozen", "_CHUNK"),
    ("calls.parking", "_SMALL_BYTES"),
    ("calls.call", "_PIECE"),
    ("turns.gradients", "_BYTES_ON_DEVICE"),
    ("turns.outputs", "_BYTES_ON_DEVICE"),
    ("turns.kept", "_SMALL"),
)


class _Residual(nn.Sequential):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + super().forward(x) / 16


def make_wide_layers(features: int, ranks: int = 1) -> nn.Module:
    """Return layers that change their input little, and whose gradients exceed the stand-in's budget on each rank."""
    wide = (_Residual(nn.Linear(128, 128), nn.Tanh()) for _ in range(14 * ranks))
    return _Residual(nn.Linear(features, 128), *wide, nn.Linear(128, features))


def watch_memory(model: nn.Module, machine: str) -> Callable[[], None]:
    """Write the peak of this script into its folder at the exit. Call the returned function before a kill."""
    for path, name in _FIXED_SIZES if machine != "alone" else ():
        module = import_module(f"_stretto_hooks.{path}")
        setattr(module, name, getattr(module, name) // SCALE)
    gradients = sum(
        (p.to_local() if hasattr(p, "to_local") else p).nbytes for p in model.parameters() if p.requires_grad
    )
    assert IS_REAL or gradients > BUDGET, "a second copy of these gradients would fit into the budget"

    def write() -> None:
        peak = torch.accelerator.max_memory_allocated() if IS_REAL else torch.ops.standin.pop_peak()
        os.mkfifo(f"{machine}-{os.getpid()}.{peak}.peak")  # (a restart would hide a regular file)

    return atexit.register(write)


def find_added_memory(folder: Path) -> dict[str, int]:
    """Return, for each process of the machines, by how many bytes its peak exceeds that of the script alone."""
    alone = max(_read_peaks(folder, "alone").values())
    return {process: peak - alone for process, peak in _read_peaks(folder, "[0-9]").items()}


def _read_peaks(folder: Path, machines: str) -> dict[str, int]:
    names = sorted(path.stem.split(".") for path in folder.glob(f"{machines}-*.peak"))
    return {process: int(peak) for process, peak in names}


def assert_within_budget(folder: Path, processes: int) -> None:
    added = find_added_memory(folder)
    assert len(added) == processes, added
    assert max(added.values()) <= BUDGET, f"the budget is {BUDGET} bytes, and the processes have added {added}"
