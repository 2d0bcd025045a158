"""Compares the CPU time of an outer step with that of a training step, for the GPT of 10.7 M parameters.

    python -m benchmarks.headline.outer_step

The program takes half a minute of one core.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Final

import torch

from benchmarks import pages
from benchmarks.headline.end_to_end import QUICK_TASK, TASK
from benchmarks.headline.tasks import CONTEXT, WINDOWS
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.strategies.adaptive_outer import Adaptive
from stretto.strategies.isotropic_outer import Isotropic
from stretto.strategies.outer_step import update_for

REPEATS: Final = 20
_VOCABULARY: Final = 65


def _cpu_seconds(function: Callable[[], object]) -> float:
    begin = time.process_time()
    function()
    return time.process_time() - begin


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    task, where = QUICK_TASK if options.quick else TASK, machine()
    model, windows = task.create_model(_VOCABULARY), torch.randint(_VOCABULARY, (WINDOWS, CONTEXT + 1))
    parameters = list(model.parameters())
    optimizer, mean = torch.optim.AdamW(parameters, fused=True), torch.randn(sum(p.numel() for p in parameters))
    calls: dict[str, Callable[[], object]] = {
        f"a training step with {WINDOWS * CONTEXT} tokens": partial(task.train_step, 1, model, optimizer, windows)
    }
    for outer in Isotropic(), Adaptive():
        state = outer.state_from_momentum(torch.randn_like(mean))
        calls[f"`outer={type(outer).__name__.lower()}`"] = partial(update_for, 2, outer, mean, state, parameters)
    rounds = [[_cpu_seconds(call) for call in calls.values()] for _ in range(REPEATS)]
    seconds = [median(column) for column in zip(*rounds, strict=True)]
    cells = tuple((name, f"{x:.2f}", f"{x / seconds[0]:.1f}") for name, x in zip(calls, seconds, strict=True))
    section = Section(title="", headers=("", "CPU seconds", "in training steps"), cells=cells)
    about = f"{task.title}, in float32. Medians of {REPEATS} interleaved calls, with one thread."
    pages.write(options.folder, "outer-step", "The time of an outer step", about, [section], where)


if __name__ == "__main__":
    pages.run(main)
