"""``stretto bench memory``: peak memory that an agent needs in addition to training alone, in copies of the model.

Memory is the proportional set size of the training process and its communicator, without files such as libraries. It is
read four times a second. So it includes gaps in the heap, and pages of Python that the two processes no longer share.
Linear layers are trained with fused AdamW, first alone and then as an agent.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from itertools import product
from pathlib import Path
from typing import Any, Final

import torch

from stretto.core.logging import logger
from stretto.experiments.benchmarks import large_models
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, number

STEPS: Final = 11
GOALS: Final = {
    "local_sgd(4)": 1.5,
    "diloco(4)": 2.5,
    "diloco(4, codec=int4)": 2.5,
    "diloco(4, outer=adaptive, codec=int4)": 2.5,
    "streaming_diloco(4, codec=int4)": 2.5,
    "sparse_loco(4)": 2.5,
    "allreduce(codec=int8)": 1.5,
    "allreduce": 1.5,
}
"""What each strategy must keep (shared weights, momentum, residual, or the mean), and half a copy."""
MB = 1e6
_SECONDS_BETWEEN_READINGS: Final = 0.25


def run(links: Sequence[str], millions: float, command: str, log: Callable[[str], None]) -> Section:
    """Runs the benchmark with two agents and a model of so many million parameters."""
    cells: list[tuple[str, ...]] = []
    data: list[dict[str, Any]] = []
    for link, (strategy, goal) in product(links, GOALS.items()):
        (found,) = run_group(2, run_process, {"link": link, "strategy": strategy, "millions": millions}, runs=(link,))
        copies = found["grown"] / found["model"]
        sizes = (number(found[name] / MB) for name in ("model", "bare", "grown"))
        cells.append((link, strategy, *sizes, number(copies), f"{goal:g}", "yes" if copies <= goal else "no"))
        data.append({"link": link, "strategy": strategy, "copies": copies, **found})
        log(f"{link}, {strategy}: {copies:.2f} extra copies of the model")
    headers = ("link", "strategy", "model, MB", "training alone, MB", "added, MB", "extra copies", "goal", "reached")
    about = "Peak of the training process and its communicator, compared with training alone; the larger of two agents."
    return Section(title="Memory", command=command, about=about, headers=headers, cells=tuple(cells), data=data)


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs in each process. The communicator is forked first, as in a script, so that it has no copy of the model."""
    before = _children()
    agent = group.agent(options["link"], options["link"])
    pids = os.getpid(), *(_children() - before)
    model = large_models.layers(options["millions"])
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=True)
    x = torch.randn(1, large_models.WIDTH)

    def step(while_gradients_exist: Callable[[], int] = int) -> int:
        model(x).square().mean().backward()
        optimizer.step()
        result = while_gradients_exist()
        optimizer.zero_grad()
        return result

    logger.disabled = True  # (it would warn that nothing is prepared)
    bare = max(step(lambda: _used_bytes(pids)) for _ in range(2))
    logger.disabled = False
    agent.prepare(model, optimizer, strategy=options["strategy"])
    readings, has_ended = list[int](), threading.Event()

    def watch() -> None:
        while not has_ended.wait(_SECONDS_BETWEEN_READINGS):
            readings.append(_used_bytes(pids))

    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    for _ in range(STEPS):
        step()
    readings.append(step(lambda: _used_bytes(pids)))
    agent.synchronize()
    has_ended.set()
    watcher.join()
    grown = max(row[0] for row in group.gather([max(readings) - bare]))
    group.report({"model": sum(p.nbytes for p in model.parameters()), "bare": bare, "grown": grown})
    agent.leave()


def _used_bytes(pids: Sequence[int]) -> int:
    lines = [line for pid in pids for line in Path(f"/proc/{pid}/smaps_rollup").read_text("ascii").splitlines()]
    return sum(int(line.split()[1]) * 1024 for line in lines if line.startswith(("Pss_Anon:", "Pss_Shmem:")))


def _children() -> set[int]:
    return {int(pid) for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text(encoding="ascii").split()}
