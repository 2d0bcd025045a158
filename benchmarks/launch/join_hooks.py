"""Measures what the hooks of ``stretto join`` add to a step that has no exchange, and what their copies take.

    python -m benchmarks.launch.join_hooks

The script draws a batch of one number, and steps an optimizer that holds many tensors and computes nothing.
With 64 weights in each tensor, the time is that of the bookkeeping. Larger tensors add the reading of their samples,
which a GPU does itself.
"""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

import torch

from benchmarks import pages
from benchmarks.rounds.busy import MODELS
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.hooks.script import copies

SCRIPT: Final = """
import json, statistics, sys, time, torch

class Idle(torch.optim.Optimizer):
    def step(self): ...

sizes, dtype = json.loads(sys.argv[1]), getattr(torch, sys.argv[2].removeprefix("torch."))
parameters = [torch.nn.Parameter(torch.ones(size, dtype=dtype)) for size in sizes]
optimizer, seconds, before = Idle(parameters, {"lr": 1.0}), [], time.thread_time()
for _ in torch.utils.data.DataLoader(range(200), shuffle=True):
    optimizer.step()
    now = time.thread_time()
    seconds.append(now - before)
    before = now
print("milliseconds", 1000 * statistics.median(seconds), flush=True)
"""
JOIN: Final = (sys.executable, "-m", "stretto", "join", "--local=2", "--all-output", "--strategy=local_sgd(128)", "--")
_MAX_NUMEL: Final = 1 << 18
"""A larger tensor has no larger sample."""
CASES: Final = {
    "64 weights each": ([64] * 1000, "float32"),
    "8,192 weights each": ([8192] * 1000, "float32"),
    **{name: ([min(math.prod(x), _MAX_NUMEL) for x in shapes], str(dtype)) for name, (shapes, dtype) in MODELS.items()},
}


def _measure(launcher: tuple[str, ...], sizes: list[int], dtype: str) -> float:
    with TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        command = [*launcher, sys.executable, "train.py", json.dumps(sizes), dtype]
        environ = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": folder}
        said = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=True).stdout
    return median(map(float, re.findall(r"milliseconds (\S+)", said)))


def _measure_copies(numel: int) -> Section:
    shared = torch.randn(numel)
    weights = [shared.to(dtype, copy=True) for dtype in (torch.float32, torch.bfloat16)]
    times: dict[str, list[float]] = {}
    for own in 21 * weights:
        pieces, begun = [copies.Piece(own, (), own, shared)], time.thread_time_ns()
        copies.write(pieces, keeps_precision=True)
        for piece, values in copies.read(pieces):
            piece.own.copy_(values)
        times.setdefault(str(own.dtype), []).append((time.thread_time_ns() - begun) / numel)
    return Section(
        title="CPU time of the copies in a full round",
        about=f"Medians of 21 interleaved rounds, with {numel:,} weights in CPU memory.",
        headers=("dtype", "nanoseconds for a weight"),
        cells=tuple((dtype, f"{median(found):.2f}") for dtype, found in times.items()),
    )


def main() -> None:
    options, where, rows = pages.parse(pages.make_parser(__doc__)), machine(), []
    for name, (sizes, dtype) in [*CASES.items()][: 1 if options.quick else None]:
        alone, joined = _measure((), sizes, dtype), _measure(JOIN, sizes, dtype)
        rows.append((name, f"{len(sizes):,}", f"{alone:.2f}", f"{joined:.2f}", f"{joined - alone:.2f}"))
    table = Section(
        title="CPU time of a step",
        about=f"Milliseconds; medians of 200 steps. The tensors are in CPU memory, and cut to {_MAX_NUMEL:,} weights.",
        headers=("model", "tensors", "alone", "under stretto join", "added"),
        cells=tuple(rows),
    )
    sections = [table, _measure_copies(100_000 if options.quick else 25_000_000)]
    pages.write(options.folder, "join-hooks", "The hooks of stretto join", "", sections, where)


if __name__ == "__main__":
    pages.run(main)
