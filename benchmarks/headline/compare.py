"""Compares the time to the same test loss of ``strategy="auto"``, DDP, PowerSGD and torchft, and draws the loss.

    python -m benchmarks.headline.compare          needs root, transformers, torchft 0.2 and opentelemetry-sdk 1.39

Two agents on two emulated hosts train a GPT from scratch, and fine-tune distilgpt2. The program takes about 15 minutes
on two cores with bfloat16 instructions. Each finished measurement is a line of headline.jsonl, and is not repeated.
The part ``losses`` measures no time, so it may run on a busy machine.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from msgspec import structs

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import losses, page
from benchmarks.headline.contenders import AUTO, DDP, POWERSGD, POWERSGD_START, TORCHFT, Plan, Run, run
from benchmarks.headline.tasks import AGENTS, INTERVAL, TASKS, Task
from stretto.experiments.benchmarks.tables import machine
from stretto.lab import Laboratory

PICTURE: Final = Path(__file__).parents[2] / "docs" / "loss-over-time.svg"
PARTS: Final = ("losses", "steps", "auto")
_FAST: Final = "40gbit"
"""The rate of steps that are not measured."""


def measure_losses(task: Task, data: Path | None, done: set[tuple[str, int, str]]) -> Iterator[Run]:
    """Trains the contenders whose losses do not depend on the network."""
    for contender, interval in ((DDP, 0), (POWERSGD, 0), (TORCHFT, INTERVAL)):
        if (contender, interval, "") not in done:
            found = losses.compute(task, contender, interval, data)
            yield Run(task=task.name, contender=contender, interval=interval, losses=found)


def measure_steps(task: Task, data: Path | None, done: set[tuple[str, int, str]]) -> Iterator[Run]:
    """Measures steps of these contenders on each network, after some steps that warm them up."""
    for contender, warm_up in ((DDP, 2), (POWERSGD, POWERSGD_START + 2), (TORCHFT, 2)):
        if (contender, 0, [*page.RATES][-1]) in done:
            continue
        sends_all = contender in (DDP, TORCHFT)  # (then a step takes many seconds, nearly all of them on the wire)
        counts = task.measured_exchanges if sends_all else (task.measured_steps,) * len(page.RATES)
        firsts = [warm_up + 1 + sum(counts[:i]) for i in range(len(counts))]
        rates = tuple(zip(firsts, page.RATES, strict=True))
        plan = Plan(task=task, contender=contender, steps=warm_up + sum(counts), rates=rates)
        with Laboratory(AGENTS, rate=_FAST, delay=page.DELAY) as lab:
            found = run(plan, data, lab)
        for (first, rate), count in zip(rates, counts, strict=True):
            yield structs.replace(found, rate=rate, seconds=found.seconds[first - 1 :][:count])


def measure_auto(task: Task, data: Path | None, done: set[tuple[str, int, str]]) -> Iterator[Run]:
    """Trains with ``auto`` from the first step to the last, on each network."""
    for rate in page.RATES:
        if (AUTO, 0, rate) not in done:
            with Laboratory(AGENTS, rate=rate, delay=page.DELAY) as lab:
                found = run(Plan(task=task, contender=AUTO, steps=task.steps, tests=True), data, lab)
            yield structs.replace(found, rate=rate)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--only", nargs="+", choices=[*PARTS, *(task.name for task in TASKS)], default=[])
    options = pages.parse(parser)
    tasks = [replace(TASKS[0], steps=12, test_every=4, measured_steps=2)] if options.quick else TASKS
    finished, where = FinishedRuns(options.folder / "headline.jsonl", Run), machine()
    described = f"{where.processor}, {where.cores} cores, torch {where.torch}"
    tasks = [task for task in tasks if task.name in options.only] or tasks
    for task in tasks:
        parts = dict(zip(PARTS, (measure_losses, measure_steps, measure_auto), strict=True))
        for part in [part for part in PARTS if part in options.only] or PARTS:
            done = {(one.contender, one.interval, one.rate) for one in finished.all if one.task == task.name}
            for found in parts[part](task, options.data, done):
                finished.add(structs.replace(found, machine=described))
                print(task.name, found.contender, found.rate, found.losses, found.strategies, flush=True)
    if set(PARTS).isdisjoint(options.only):
        results = [page.Results(task, [one for one in finished.all if one.task == task.name]) for task in tasks]
        title = "Time to the same test loss"
        pages.write(options.folder, "headline", title, page.about(results), page.sections(results))
        (options.folder / PICTURE.name if options.quick else PICTURE).write_text(page.plot(results), encoding="utf-8")


if __name__ == "__main__":
    pages.run(main)
