"""Computes the time to the same test loss from the measurements, as a table and as a picture."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, median
from typing import Final, TypeAlias

from benchmarks.headline.contenders import AUTO, DDP, POWERSGD, POWERSGD_RANK, POWERSGD_START, TORCHFT, Run
from benchmarks.headline.tasks import CONTEXT, INTERVAL, Task
from stretto.autotune.progress_model import local_steps
from stretto.experiments.benchmarks.tables import Section
from stretto.monitoring.charts import COLOURS, Axis, Chart, Line, picture

RATES: Final = {"1gbit": "1 Gbit/s", "100mbit": "100 Mbit/s"}
DELAY: Final = "1ms"
IDEAL: Final = "all-reduce, infinitely fast network"
GOAL_AT: Final = 2 / 3
"""The goal is the loss that DDP has after this part of the steps. The others have the rest to reach it too."""

Curve: TypeAlias = list[tuple[float, float]]
"""Seconds and test losses."""


def time_to(curve: Curve, loss: float) -> float:
    """Returns when the loss is reached for the first time, by interpolation; infinity if never.

    >>> time_to([(1.0, 4.0), (3.0, 2.0)], 3.0), time_to([(1.0, 4.0), (3.0, 2.0)], 1.0)
    (2.0, inf)
    """
    for (begin, before), (end, after) in pairwise([curve[0], *curve]):
        if after <= loss:
            return end if before <= loss else begin + (end - begin) * (before - loss) / (before - after)
    return math.inf


@dataclass(frozen=True)
class Results:
    """The measurements of one task."""

    task: Task
    runs: Sequence[Run]

    def find(self, contender: str, rate: str = "", interval: int = 0) -> Run:
        return next(one for one in self.runs if (one.contender, one.rate, one.interval) == (contender, rate, interval))

    @property
    def goal(self) -> float:
        losses = self.find(DDP).losses
        return losses[min(losses, key=lambda step: abs(step - GOAL_AT * self.task.steps))]

    def step_seconds(self, contender: str, rate: str) -> float:
        """Returns the median step. Each measured step of torchft has an exchange."""
        return median(self.find(contender, rate).seconds)

    def plain_seconds(self, rate: str) -> float:
        """Returns the mean step without an exchange, while ``auto`` ran on this network."""
        return fmean(self.find(AUTO, rate).plain)

    def computing(self, rate: str, steps: int) -> float:
        """Returns the seconds of so many steps without an exchange, at the speed that the machine had for ``auto``."""
        plain = self.find(AUTO, rate).plain
        return sum(plain[step // self.task.test_every] for step in range(steps))

    def curves(self, rate: str) -> dict[str, Curve]:
        """Returns the loss over time of each contender."""
        alone, ddp, powersgd = self.plain_seconds(rate), self.step_seconds(DDP, rate), self.step_seconds(POWERSGD, rate)
        exchange = self.step_seconds(TORCHFT, rate) - alone
        diloco = self.find(TORCHFT, "", INTERVAL).losses
        start = POWERSGD_START * (ddp - powersgd)
        return {
            AUTO: self._auto(rate),
            DDP: [(n * ddp, loss) for n, loss in self.find(DDP).losses.items()],
            POWERSGD: [(start + n * powersgd, loss) for n, loss in self.find(POWERSGD).losses.items()],
            TORCHFT: [(self.computing(rate, n) + math.ceil(n / INTERVAL) * exchange, x) for n, x in diloco.items()],
            IDEAL: [(self.computing(rate, n), loss) for n, loss in self.find(DDP).losses.items()],
        }

    def _auto(self, rate: str) -> Curve:
        """A test between two exchanges is charged with the exchange that would give the agents the tested weights."""
        seconds, losses = self.find(AUTO, rate).seconds, self.find(AUTO, rate).losses
        intervals, exchange = self._intervals(rate), self.exchange_seconds(rate)
        return [(sum(seconds[:n]) + (exchange if intervals[n - 1] else 0), loss) for n, loss in losses.items()]

    def _intervals(self, rate: str) -> list[int]:
        """Returns the interval of ``auto`` in each step."""
        run = self.find(AUTO, rate)
        firsts = (max(first for first in run.strategies if first <= n) for n in range(1, len(run.seconds) + 1))
        return [local_steps(run.strategies[first]) for first in firsts]

    def exchange_seconds(self, rate: str) -> float:
        """Returns what an exchange of weights usually adds to a step of ``auto``. Only local steps count for it."""
        seconds = self.find(AUTO, rate).seconds
        local = [(x, interval) for x, interval in zip(seconds, self._intervals(rate), strict=True) if interval]
        found = [x for n, (x, interval) in enumerate(local, 1) if n % interval == 0]
        return median(found or [math.inf]) - median(seconds)


def about(results: Sequence[Results]) -> str:
    machines = "; ".join(sorted({run.machine for one in results for run in one.runs}))
    sizes = " and ".join(f"{one.task.windows * CONTEXT} tokens for {one.task.steps} steps" for one in results)
    return (
        f"Two agents on two emulated hosts with a delay of {DELAY}, with one core each ({machines}). They train on "
        f"Shakespeare's plays with AdamW and a constant learning rate, with one seed. Each agent trains {sizes}. The "
        "goal is the test loss that DDP has after two thirds of the steps. That is the very start of a training.\n\n"
        "`auto` has no arguments. It trained on each network from the first step to the last, and its time is "
        "measured. **All other times are computed**: the loss over steps is from one training in one process, "
        "and the seconds of a "
        "step are the median of a few steps on that network. The infinitely fast network has DDP's losses, and steps "
        "without an exchange. Such steps are timed at each test of `auto`, with a copy of the model that Stretto does "
        "not know; they also count for torchft. No time includes the start of the processes, `prepare()`, or "
        "the tests. A test uses the mean of the agents' weights, so contenders with local steps are charged with one "
        "more exchange.\n\n"
        f"PowerSGD has rank {POWERSGD_RANK}, and sends whole gradients in its first {POWERSGD_START} steps, the fewest "
        "that PyTorch allows. torchft's DiLoCo has one fragment, float32, the outer optimizer of the paper, and an "
        f"interval of {INTERVAL} steps. Its steps are measured with torchft; its losses come from the same algorithm "
        "in one process. Neither was tuned, and PowerSGD has one bucket, so it does not overlap with backward.\n\n"
        "DDP sends float32; its hook for bfloat16 would halve the bytes. The learning rate was not tuned for any "
        "contender. The constants of `auto` were chosen on a GPT of 60,000 parameters, except how soon the first "
        "review comes. The tests of `auto` use the exact mean, but are charged with an exchange in `int4`.\n\n"
        "The medians leave out slow steps, and the time of `auto` includes them. At 100 Mbit/s, only one or two steps "
        "of DDP and torchft were timed. The speed of the machine changed by up to a factor of two during the "
        "measurement. Compare times within a row only, and take differences below 15% for ties."
    )


def sections(results: Sequence[Results]) -> list[Section]:
    names = (AUTO, DDP, POWERSGD, TORCHFT, IDEAL)
    headers = ("task", "network", "goal", "`auto`", *(f"{name} (computed)" for name in names[1:]), "`auto` / last")
    choices, steps = [], []
    for one in results:
        for rate, network in RATES.items():
            chosen = ", ".join(f"`{text}` from step {n}" for n, text in one.find(AUTO, rate).strategies.items())
            choices.append((one.task.name, network, chosen))
            medians = (one.step_seconds(name, rate) for name in (DDP, POWERSGD, TORCHFT, AUTO))
            seconds = (one.plain_seconds(rate), *medians, one.exchange_seconds(rate))
            steps.append((one.task.name, network, *(f"{x:.3f}" for x in seconds)))
    of_auto = ("`auto`, usually", "an exchange of `auto`")
    step_headers = ("task", "network", "no exchange", DDP, POWERSGD, "torchft, with an exchange", *of_auto)
    return [
        Section(title="Seconds to the goal", headers=headers, cells=tuple(r for one in results for r in _rows(one))),
        Section(title="What `auto` chose", headers=("task", "network", "strategies"), cells=tuple(choices)),
        Section(title="Measured seconds of a step", headers=step_headers, cells=tuple(steps)),
    ]


def _rows(results: Results) -> Iterator[tuple[str, ...]]:
    for rate, network in RATES.items():
        curves, goal = results.curves(rate), results.goal
        times = {name: time_to(curve, goal) for name, curve in curves.items()}
        cells = [
            f"{times[name]:,.0f}" if times[name] < math.inf else f"not in {curve[-1][0]:,.0f} (loss {curve[-1][1]:.4f})"
            for name, curve in curves.items()
        ]
        ratio = f"{times[AUTO] / times[IDEAL]:.2f}" if times[AUTO] < math.inf else "-"
        yield results.task.title, network, f"{goal:.4f}", *cells, ratio


def plot(results: Sequence[Results]) -> str:
    """Returns the SVG, with a panel for each task and network. The time axis is logarithmic."""
    names = {AUTO: "Stretto auto", POWERSGD: "PowerSGD*", TORCHFT: "torchft DiLoCo*", DDP: "DDP*"}
    charts = []
    for one in results:
        for rate, network in RATES.items():
            curves = one.curves(rate)
            lines = [Line(names[name], curves[name], colour) for name, colour in zip(names, COLOURS, strict=False)]
            lines.append(Line("DDP, no network cost*", curves[IDEAL], COLOURS[-1], is_dashed=True))
            x = Axis(label=lambda seconds: f"{seconds:,.0f} s", is_logarithmic=True)
            charts.append(
                Chart(
                    f"{one.task.title.partition(',')[0]}, {network}", lines, x, Axis(label=lambda loss: f"{loss:.2f}")
                )
            )
    note = "Test loss over time (logarithmic) on two emulated hosts. *Time computed from measured steps."
    return picture(charts, 400, 210, columns=len(RATES), has_key=True, note=note)
