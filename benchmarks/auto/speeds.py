"""Measures how many steps a second the agents make with each fixed strategy on a network."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from benchmarks.trainings import AGENTS, Trainer, Training, load
from stretto.core import Strategy, steps_between
from stretto.core.registry import parse
from stretto.experiments.benchmarks.processes import BenchmarkGroup, run_group
from stretto.lab import Laboratory
from stretto.parameter_server import ServerOptions

SECONDS: Final = 2.5
"""Least duration of a measurement, after the first exchange."""


@dataclass(frozen=True, slots=True)
class Pace:
    """How a strategy synchronizes: after ``steps`` steps, or never (``waits`` is false)."""

    steps: int
    waits: bool

    @classmethod
    def of(cls, text: str) -> Pace:
        strategy: Strategy = parse(text, "strategy")
        is_asynchronous = isinstance(strategy.exchange, ServerOptions) and strategy.exchange.staleness is None
        return cls(steps_between(strategy.schedule) if strategy.schedule.fragments else 1, not is_asynchronous)


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs on each host: trains with one strategy after the other, and reports the speed of each."""
    training = msgspec.convert(options["training"], Training)
    for strategy in options["strategies"]:
        trainer = Trainer(group, msgspec.structs.replace(training, strategy=strategy), run=strategy)
        group.report([strategy, _steps_per_second(group, trainer, Pace.of(strategy), options["seconds"])])
        trainer.agent.leave()


def _steps_per_second(group: BenchmarkGroup, trainer: Trainer, pace: Pace, seconds: float) -> float:
    """Returns the mean speed of the agents. Those that wait for each other stop after the same step."""
    begin, end, first = time.monotonic(), 0.0, 0
    step = 0
    for step, (x, y) in enumerate(trainer.batches, 1):
        trainer.step(x, y)
        if step % pace.steps == 0:
            end = time.monotonic()
            if not first:
                begin, first = end, step
            elapsed = max(x for (x,) in group.gather((end - begin,))) if pace.waits else end - begin
            if elapsed >= seconds:
                break
    speeds = group.gather(((step - first) / (end - begin),))
    return sum(speed for (speed,) in speeds) / group.size


def measure(
    training: Training, strategies: Sequence[str], lab: Laboratory, seconds: float = SECONDS
) -> dict[str, float]:
    """Returns the steps per second with each strategy on an emulated network."""
    load(training.workload, training.data)
    options = {"training": msgspec.to_builtins(training), "strategies": list(strategies), "seconds": seconds}
    return dict(run_group(AGENTS, run_process, options, runs=strategies, lab=lab))
