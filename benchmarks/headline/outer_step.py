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
from torch.nn import functional

from benchmarks import pages
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.strategies.adaptive_outer import Adaptive
from stretto.strategies.isotropic_outer import Isotropic
from stretto.strategies.outer_step import update_for
from stretto.workloads.models import GPT

REPEATS: Final = 20
_VOCABULARY, _CONTEXT, _WINDOWS = 65, 32, 8


def _cpu_seconds(function: Callable[[], object]) -> float:
    begin = time.process_time()
    function()
    return time.process_time() - begin


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    layers, width = (1, 24) if options.quick else (6, 384)
    model = GPT(_VOCABULARY, _CONTEXT, layers=layers, width=width, heads=6)
    windows, where = torch.randint(_VOCABULARY, (_WINDOWS, _CONTEXT + 1)), machine()
    parameters = list(model.parameters())
    optimizer, mean = torch.optim.AdamW(parameters, fused=True), torch.randn(sum(p.numel() for p in parameters))

    def train_step() -> None:
        functional.cross_entropy(model(windows[:, :-1]).flatten(0, 1), windows[:, 1:].flatten()).backward()
        optimizer.step()
        optimizer.zero_grad()

    calls: dict[str, Callable[[], object]] = {f"a training step with {_WINDOWS * _CONTEXT} tokens": train_step}
    for outer in Isotropic(), Adaptive():
        state = outer.state_from_momentum(torch.randn_like(mean))
        calls[f"`outer={type(outer).__name__.lower()}`"] = partial(update_for, 2, outer, mean, state, parameters)
    rounds = [[_cpu_seconds(call) for call in calls.values()] for _ in range(REPEATS)]
    seconds = [median(column) for column in zip(*rounds, strict=True)]
    cells = tuple((name, f"{x:.2f}", f"{x / seconds[0]:.1f}") for name, x in zip(calls, seconds, strict=True))
    section = Section(title="", headers=("", "CPU seconds", "in training steps"), cells=cells)
    about = (
        f"A GPT of {len(mean) / 1e6:.1f} M parameters, in float32. "
        f"Medians of {REPEATS} interleaved calls, with one thread."
    )
    pages.write(options.folder, "outer-step", "The time of an outer step", about, [section], where)


if __name__ == "__main__":
    pages.run(main)
