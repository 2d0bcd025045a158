"""Times turns at the pace of real GPUs, beside the script alone.

    python -m benchmarks.headline.turn_pace      needs root

Each repetition needs an idle machine for a quarter of an hour. Each finished run is a line of turn-pace.jsonl, and is
not repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from statistics import median
from typing import Final

from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import train_paced
from benchmarks.headline.launching import run_joined
from benchmarks.headline.settings import GIGABIT, LINKS, SLOW, find_exchange, slow_down_gigabit
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory

SLOW_MOTION: Final = "1 Gbit/s, in slow motion"
_FACTOR: Final = 8
_LINKS: Final = LINKS | {SLOW_MOTION: slow_down_gigabit(_FACTOR)}
_CYCLES: Final = {GIGABIT: 96, SLOW_MOTION: 20, SLOW: 192}
_STEPS_ALONE: Final = 8
_ABOUT: Final = (
    "The trainings of `gpu_pace`, with `--divide turns`. The second half of the steps is timed. All hosts and the "
    f"emulator share the cores of one machine. In slow motion, the steps and the link are both {_FACTOR} times as "
    f"slow, as if those cores were {_FACTOR} times as fast, and the all-reduce is set to 4 bits."
)


class Trial(Struct, frozen=True):
    """What one run trains, and where. One host runs the script alone."""

    recipe: str
    link: str
    hosts: int
    repetition: int


class Pace(Struct, frozen=True):
    """The time of a step, and the fraction of it in which the cores were idle."""

    trial: Trial
    milliseconds: float
    idle: float
    exchange: str


def list_trials(repetitions: int) -> Iterator[Trial]:
    for repetition in range(repetitions):
        for recipe in ("resnet18", "resnet50"):
            for link in _CYCLES:
                yield from (Trial(recipe, link, count, repetition) for count in ((1, 2) if link == SLOW else (1, 2, 4)))


def _run(trial: Trial) -> str:
    steps = _STEPS_ALONE if trial.hosts == 1 else _CYCLES[trial.link] * trial.hosts
    slowdown = f"{train_paced.SLOWDOWN}={_FACTOR if trial.link == SLOW_MOTION else 1}"
    command = ["env", slowdown, sys.executable, train_paced.__file__, trial.recipe, str(steps)]
    if trial.hosts == 1:
        return subprocess.check_output(command, env=os.environ | {"OMP_NUM_THREADS": "1"}, text=True)
    with Laboratory(trial.hosts, **_LINKS[trial.link]) as lab:
        strategy = ["--strategy=allreduce(codec=scaled_int4)"] * (trial.link == SLOW_MOTION)
        return run_joined(lab, trial.hosts, ["--divide=turns", *strategy], command)


def measure(trial: Trial) -> Pace:
    output = _run(trial)
    print(f"{trial}\n{output}", flush=True)
    if not (found := re.search(r"([\d.]+) ms per step, ([\d.]+) idle", output)):
        raise ScriptFailed(f"{trial} has failed; its output is above")
    return Pace(trial, float(found[1]), float(found[2]), find_exchange(output))


def _describe(paces: Sequence[Pace], trial: Trial) -> tuple[str, ...]:
    alike = [pace for pace in paces if (pace.trial.recipe, pace.trial.link) == (trial.recipe, trial.link)]
    runs = [pace for pace in alike if pace.trial.hosts == trial.hosts]
    alone = median(pace.milliseconds for pace in alike if pace.trial.hosts == 1)
    joined = median(pace.milliseconds for pace in runs)
    return (
        train_paced.RECIPES[trial.recipe].title,
        trial.link,
        str(trial.hosts),
        f"{joined:,.0f}",
        f"{alone / joined:.2f}",
        f"{median(pace.idle for pace in runs):.0%}",
        "; ".join(dict.fromkeys(pace.exchange for pace in runs)),
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--repetitions", type=int, default=1)
    options = pages.parse(parser)
    quick = [Trial("small", GIGABIT, count, 0) for count in (1, 2)]
    trials = quick if options.quick else list(list_trials(options.repetitions))
    finished = FinishedRuns(options.folder / "turn-pace.jsonl", Pace)
    for trial in trials:
        if all(pace.trial != trial for pace in finished.all):
            finished.add(measure(trial))
    table = Section(
        title="Steps with turns",
        about=f"Medians of interleaved runs, {options.repetitions} each.",
        headers=("training", "link", "hosts", "ms per step", "speedup", "idle", "exchange"),
        cells=tuple(_describe(finished.all, trial) for trial in trials if not trial.repetition),
    )
    pages.write(options.folder, "turn-pace", "Turns at the pace of a GPU", _ABOUT, [table], machine())


if __name__ == "__main__":
    pages.run(main)
