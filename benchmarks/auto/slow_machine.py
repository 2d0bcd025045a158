"""Measures how busy two fast agents are under DiLoCo, beside one that is three times slower.

    python -m benchmarks.auto.slow_machine

The agents sleep in place of computing, so that they do not compete for cores. The program takes about a minute.
"""

from __future__ import annotations

import time
from statistics import fmean
from typing import Any, Final

import torch
from torch import nn

from benchmarks import pages
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine

SLOWDOWNS: Final = (1, 1, 3)
BATCH, INTERVAL, STEPS = 16, 16, 480
STRATEGY: Final = f"diloco({INTERVAL}, outer=isotropic, codec=int4)"
SAMPLE_SECONDS: Final = 0.005
"""How long a sample takes a fast agent."""


def _train(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Reports, for each span of steps, the parts of the time in which the fast agents worked and waited."""
    with group.agent("training", "tcp") as agent:
        model = nn.Linear(16, 16)
        model, optimizer = agent.prepare(model, torch.optim.AdamW(model.parameters()), strategy=STRATEGY)
        samples = torch.ones(options["spans"][-1][1] * BATCH * group.size, 16)
        worked, clocks = 0.0, {}
        for step, (x,) in enumerate(agent.shard((samples,), BATCH, balance=options["balance"])):
            if step % INTERVAL == 0:
                clocks[step] = time.perf_counter(), worked, agent.report().waiting
            time.sleep(seconds := len(x) * SAMPLE_SECONDS * SLOWDOWNS[group.rank])
            worked += seconds
            model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        clocks[step + 1] = time.perf_counter(), worked, agent.report().waiting
    for first, last in options["spans"]:
        whole, *parts = (after - before for before, after in zip(clocks[first], clocks[last], strict=True))
        *fast, _ = group.gather([part / whole for part in parts])
        group.report([fmean(column) for column in zip(*fast, strict=True)])


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    where, steps, cells = machine(), 3 * INTERVAL if options.quick else STEPS, []
    balanced = [(0, INTERVAL), (INTERVAL, steps), (0, steps // 3), (0, steps)]
    for balance, spans in ((False, [(0, 3 * INTERVAL)]), (True, balanced)):
        reports = run_group(len(SLOWDOWNS), _train, {"spans": spans, "balance": balance}, runs=["training"])
        for (first, last), (busy, waiting) in zip(spans, reports, strict=True):
            shares = (f"{share:.0%}" for share in (busy, waiting, 1 - busy - waiting))
            cells.append((f"`balance={balance}`", f"{first + 1} to {last}", *shares))
    about = (
        f"Three agents train one epoch with `{STRATEGY}` and batches of {BATCH}, over loopback. A fast agent sleeps "
        f"{1000 * SAMPLE_SECONDS:g} ms for each sample, and only that counts as busy. The rest is the step of a tiny "
        "model, and Stretto's own code. The figures are means of the two fast agents, from one run for each setting."
    )
    section = Section(title="", headers=("", "steps", "busy", "waiting", "rest"), cells=tuple(cells))
    pages.write(options.folder, "slow-machine", "A fast agent beside a slow one", about, [section], where)


if __name__ == "__main__":
    pages.run(main)
