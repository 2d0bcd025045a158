"""Plots what the bandit chooses in a real run whose link changes.

    python -m benchmarks.auto.changing_link --data DIR

Two agents train on emulated hosts for four minutes. Each step also sleeps, as a CPU does beside a GPU. Needs root.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from itertools import groupby
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import torch
from torch import nn
from torch.nn import functional

from benchmarks import pages
from stretto import workloads
from stretto.autotune.progress_model import local_steps
from stretto.core.event_log import read_events
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory

RATES: Final = (100, 1, 100)
"""Mbit/s in each phase."""
PHASE: Final = 80.0
SLEEP: Final = 0.1
_WINDOW: Final = 32
_LEFT: Final = 60
_WIDTH: Final = 680
_HEIGHT: Final = 80


class Step(NamedTuple):
    """A step of the first agent, which ended ``seconds`` after the start."""

    seconds: float
    loss: float
    strategy: str


def _train(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    workload = workloads.get("fashion-mnist")
    samples = workload.load(workload.find(options["data"])).train
    with group.agent("training", "tcp", trace=options["logs"] / str(group.rank)) as agent:
        hidden = (nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 768), nn.ReLU())
        model = nn.Sequential(nn.Flatten(), *hidden, nn.Linear(768, 10))
        model, optimizer = agent.prepare(
            model, torch.optim.AdamW(model.parameters(), fused=True), strategy="auto(bandit)"
        )
        start = time.monotonic()
        for x, y in agent.shard(samples, 32, epochs=100):
            time.sleep(SLEEP)
            loss = functional.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            agent.observe(loss)
            group.report(Step(time.monotonic() - start, loss.item(), str(agent.strategy)))


def _run(data: Path | None, logs: Path, phase: float) -> Iterator[Step]:
    with Laboratory(2, rate=f"{RATES[0]}mbit", delay="5ms", queue="64KiB") as lab:
        reports = run_group(2, _train, {"data": data, "logs": logs}, runs=["training"], lab=lab)
        phases = groupby(map(Step._make, reports), lambda step: step.seconds // phase)
        for rate, (_, steps) in zip(RATES, phases, strict=False):
            lab.set(rate=f"{rate}mbit")
            yield from steps
        reports.close()


def _text(x: float, y: float, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" fill="#222">{text}</text>'


def _panel(top: int, title: str, lines: Sequence[tuple[str, Sequence[tuple[float, float]]]]) -> Iterator[str]:
    """Draws lines, each with a color and points. x is from 0 to 1."""
    most = max(y for _, points in lines for _, y in points) or 1.0
    yield _text(_LEFT, top - 10, title, "start")
    yield f'<path d="M{_LEFT} {top}v{_HEIGHT}h{_WIDTH}" fill="none" stroke="#888"/>'
    yield _text(_LEFT - 6, top + 5, f"{round(most, 1):g}", "end") + _text(_LEFT - 6, top + _HEIGHT + 4, "0", "end")
    for color, points in lines:
        path = " ".join(f"{_LEFT + _WIDTH * x:.0f},{top + _HEIGHT * (1 - y / most):.0f}" for x, y in points)
        yield f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2.5"/>'


def plot(steps: Sequence[Step], phase: float) -> Iterator[str]:
    """Yields the lines of an SVG image."""
    end = phase * len(RATES)
    width = _WIDTH / len(RATES)
    yield '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 760 410" font-family="sans-serif" font-size="13">'
    yield '<title>The bandit on a link that changes</title><rect width="760" height="410" fill="#fff"/>'
    yield f'<rect x="{_LEFT + width:.0f}" width="{width:.0f}" height="380" fill="#eee"/>'
    for i, rate in enumerate(RATES):
        yield _text(_LEFT + (i + 0.5) * width, 18, f"{rate} Mbit/s")
        yield _text(_LEFT + (i + 1) * width, 400, f"{(i + 1) * phase:.0f} s")
    chosen = []
    for strategy, group in groupby(steps, lambda step: step.strategy):
        times = [step.seconds / end for step in group]
        color = "#d9730d" if strategy.startswith("streaming") else "#4c78c8"
        chosen.append((color, [(x, local_steps(strategy) or 1) for x in (times[0], times[-1])]))
    yield from _panel(60, "Steps between exchanges (orange: streaming)", chosen)
    windows = [steps[i : i + _WINDOW + 1] for i in range(0, len(steps) - 1, _WINDOW)]
    speeds = [(x.seconds / end, (len(w) - 1) / (w[-1].seconds - w[0].seconds)) for w in windows for x in (w[0], w[-1])]
    yield from _panel(180, "Steps per second", [("#555", speeds)])
    losses = [(fmean(x.seconds for x in w) / end, fmean(x.loss for x in w)) for w in windows]
    yield from _panel(300, "Training loss", [("#555", losses)])
    yield "</svg>\n"


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options = pages.parse(parser)
    where = machine()
    phase = 8.0 if options.quick else PHASE
    with TemporaryDirectory(prefix="stretto-link-") as logs:
        steps = list(_run(options.data, Path(logs), phase))
        reviews = [e for e in read_events(Path(logs, "0")) if e["event"] == "decide" and 0 < e["step"] <= len(steps)]
    (options.folder / "changing-link.svg").write_text("\n".join(plot(steps, phase)), encoding="utf-8")
    cells = tuple((f"{steps[e['step'] - 1].seconds:.0f}", f"{e['took']:.2f}", e["why"]) for e in reviews)
    about = (
        f"One run of two agents over TCP, with an MLP of 400,000 parameters on Fashion-MNIST. Each step also sleeps "
        f"{SLEEP} s. The link has a delay of 5 ms, and {', then '.join(map(str, RATES))} Mbit/s for {phase:.0f} s "
        "each. The program also writes `changing-link.svg`, which belongs in `docs/images/`."
    )
    section = Section(title="", headers=("second", "seconds to decide", "review"), cells=cells)
    pages.write(options.folder, "changing-link", "The bandit on a link that changes", about, [section], where)


if __name__ == "__main__":
    pages.run(main)
