"""Shows what ``--fastest`` does with three typical trainings on four hosts at 1 Gbit/s, and how fast they then are.

    python -m benchmarks.headline.four_hosts [TRAINING ...]      needs root and transformers

All three need an idle machine for 25 minutes. Each finished training is a line of four-hosts.jsonl, and is not
repeated. Delete that file on another machine, or after a change.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from typing import Final, NamedTuple

from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import train_paced
from benchmarks.headline.settings import find_exchange, slow_down_gigabit
from benchmarks.rounds import hosts
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory


class Trial(NamedTuple):
    """How many steps a training makes alone and joined, and by which factor its steps and its link are slowed down."""

    steps_alone: int
    steps: int
    slowdown: int


_TRIALS: Final = {"resnet18-epochs": Trial(16, 2500, 8), "lora-4": Trial(4, 48, 8), "small": Trial(400, 5200, 1)}
_QUICK_TRIALS: Final = {"small": Trial(8, 20, 1)}
_HOSTS: Final = 4
_PATIENCE_SECONDS: Final = 3600
_CHOICES: Final = r"slice each batch|share the micro-batches|from step [\d,]+ on, .*?(?:trains alone|take turns)"
_MODELS: Final = (
    r"(?:matches|differs? from) (?:single-machine training|the script running alone)|quantized gradients|"
    r"not that of one machine"
)
_ABOUT: Final = (
    "The trainings of `gpu_pace` under `stretto join --fastest`. The toy runs to its end, which takes two "
    "minutes. The ResNet and LoRA stop once the choice has settled. Their steps and their link are slowed down by the "
    "same factor, since the hosts and the emulator share the cores of one machine."
)


class Outcome(Struct, frozen=True):
    """The time of a step near the end of a training, and what Stretto has said of its choices and of the model."""

    training: str
    milliseconds_alone: float
    milliseconds: float
    choices: str
    exchange: str
    model: str


def _make_command(training: str, steps: int, slowdown: int) -> list[str]:
    return ["env", f"{train_paced.SLOWDOWN}={slowdown}", sys.executable, train_paced.__file__, training, str(steps)]


def _run_joined(command: list[str], slowdown: int) -> str:
    deadline = time.monotonic() + _PATIENCE_SECONDS

    def watch() -> None:
        if time.monotonic() > deadline:
            raise ScriptFailed(f"stretto join has not ended in {_PATIENCE_SECONDS} s")

    with Laboratory(_HOSTS, **slow_down_gigabit(slowdown)) as lab:
        return hosts.join(lab, [["--fastest", "--", *command]] + [["--", *command]] * (_HOSTS - 1), watch)


def _find_milliseconds(output: str) -> float:
    print(output, flush=True)
    if not (found := re.search(r"([\d.]+) ms per step", output)):
        raise ScriptFailed("the training has failed; its output is above")
    return float(found[1])


def _find_phrases(pattern: str, output: str) -> str:
    phrases = re.findall(pattern, re.sub(r"(machine \d+) \(.*?\)", r"\1", output))  # (without the names of hosts)
    return "; ".join(dict.fromkeys(phrases))


def measure(training: str, trial: Trial) -> Outcome:
    command = _make_command(training, trial.steps_alone, trial.slowdown)
    alone = subprocess.check_output(command, env=os.environ | {"OMP_NUM_THREADS": "1"}, text=True)
    joined = _run_joined(_make_command(training, trial.steps, trial.slowdown), trial.slowdown)
    return Outcome(
        training=training,
        milliseconds_alone=_find_milliseconds(alone),
        milliseconds=_find_milliseconds(joined),
        choices=_find_phrases(_CHOICES, joined),
        exchange=find_exchange(joined),
        model=_find_phrases(_MODELS, joined),
    )


def _describe(outcome: Outcome, trial: Trial) -> tuple[str, ...]:
    return (
        (train_paced.RECIPES | train_paced.VARIANTS)[outcome.training].title,
        f"{trial.steps:,}",
        str(trial.slowdown),
        f"{outcome.milliseconds_alone:,.0f}",
        f"{outcome.milliseconds:,.0f}",
        f"{outcome.milliseconds_alone / outcome.milliseconds:.2f}",
        outcome.choices,
        outcome.exchange,
        outcome.model,
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("trainings", nargs="*", metavar="TRAINING", help=f"some of {', '.join(_TRIALS)} [default: all]")
    options, where = pages.parse(parser), machine()
    trials = _QUICK_TRIALS if options.quick else _TRIALS
    if unknown := set(options.trainings) - trials.keys():
        parser.error(f"there is no training {min(unknown)}; choose among {', '.join(trials)}")
    finished = FinishedRuns(options.folder / "four-hosts.jsonl", Outcome)
    for training in options.trainings or trials:
        if all(outcome.training != training for outcome in finished.all):
            finished.add(measure(training, trials[training]))
    table = Section(
        title="Choices and speed",
        about="Milliseconds of a step near the end; one run each.",
        headers=("training", "steps", "slowdown", "alone", "joined", "speedup", "choices", "exchange", "model"),
        cells=tuple(_describe(one, trials[one.training]) for one in finished.all if one.training in trials),
    )
    pages.write(options.folder, "four-hosts", "Four hosts", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
