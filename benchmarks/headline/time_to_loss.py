"""Measures how soon two or four hosts reach the held-out loss of the script alone, with real models and real data.

    python -m benchmarks.headline.time_to_loss --data FOLDER      needs root, transformers and peft

The folder holds fashion-mnist/, shakespeare/ and banking77/. Each seed needs an idle machine for about two hours.
Each finished run is a line of time-to-loss.jsonl, and is not repeated. Delete that file on another machine, or after
a change.
"""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import loss_chart, train_real
from benchmarks.headline.launching import run_joined, run_ranks
from benchmarks.headline.settings import ALONE, GIGABIT, JOINED, LINKS, SLOW, find_choices, slow_down_gigabit
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory

FASTEST: Final = "--fastest"
HOOKS: Final = ("float16", "PowerSGD")
TITLES: Final = {
    "wide_cnn": "CNN with batch norm, SGD",
    "wide_gpt": "GPT, AdamW",
    train_real.LORA: "LoRA `Trainer`, accumulates 4",
    "large_batch": "GPT with a large batch",
    "high_momentum": "CNN with a momentum of 0.99",
}
_EXCHANGE_STEPS: Final = {"wide_cnn": 3.4, "wide_gpt": 2.3, train_real.LORA: 0.25}
"""The steps that exact gradients take at 1 Gbit/s for ResNet-18, GPT of 64 M, and LoRA of 1 B; see ``gpu_pace.py``."""
_TEMPTING: Final = {"large_batch": 0.5, "high_momentum": 3.4}
"""The same for trainings that turns would end sooner, but harm. They only test that ``--fastest`` does no harm."""
_SLOW_MOTION: Final = 3
_TIMED_STEPS: Final = 10
_ABOUT: Final = (
    "Each of two hosts has one core, which also runs its share of the emulator. The link is slowed until exact "
    "gradients take as many steps as those of a large relative on a GPU: "
    + ", ".join(f"{steps} for the {TITLES[name]}" for name, steps in _EXCHANGE_STEPS.items())
    + " at 1 Gbit/s, and ten times as many at 100 Mbit/s. Times are those of the whole command. "
    f"DDP trains on a free link, and its time is extrapolated from {_TIMED_STEPS} steps on the slow one. It gets the "
    "better of two tries: the same total batch, and twice the batch with a scaled rate. A run that ends above the loss "
    "of the script alone is compared with a shorter training alone that ends at its loss, by interpolation between "
    "trainings of 1, 1/2, 1/4 and so on of the steps. A run that ends below it gets no credit for that. "
    f"Four hosts run in slow motion: sleep makes their steps about {_SLOW_MOTION} times as long, the link is as much "
    "slower, and the time of their loop is divided by the measured factor. Their losses and choices are real. "
    "The late speedup is that of the last quarter of the steps, whatever they have learned."
)


class Trial(Struct, frozen=True):
    """What one run trains, and how. DDP's ``system`` is its hook, and without a ``link`` it gives the loss."""

    recipe: str
    seed: int
    system: str = ALONE
    link: str = ""
    length: float = 1.0
    is_scaled: bool = False
    hosts: int = 2


class Result(Struct, frozen=True):
    """The figures of ``train_real.py``, with the ``seconds`` of the whole command and what Stretto has ``said``."""

    trial: Trial
    seconds: float
    loss: float
    steps: int
    step_seconds: float
    late_seconds: float
    loop_seconds: float
    gradient_bytes: int
    said: tuple[str, ...] = ()


def list_trials(seeds: int) -> Iterator[Trial]:
    """Yield those with ``--fastest`` first, for a measurement that is cut short."""
    for seed in range(seeds):
        for recipe in TITLES:
            yield Trial(recipe, seed)
            yield Trial(recipe, seed, FASTEST, GIGABIT)
        yield from (Trial(recipe, seed, FASTEST, GIGABIT, hosts=4) for recipe in _EXCHANGE_STEPS)
        for recipe in _EXCHANGE_STEPS:
            for hook, is_scaled, link in product(HOOKS, (False, True), ("", GIGABIT, SLOW)):
                yield Trial(recipe, seed, hook, link, is_scaled=is_scaled)
        for system, link in (JOINED, GIGABIT), (FASTEST, SLOW):
            yield from (Trial(recipe, seed, system, link) for recipe in reversed(_EXCHANGE_STEPS))
        yield Trial("large_batch", seed, FASTEST, GIGABIT, hosts=4)
        yield from (Trial(recipe, seed, JOINED, SLOW) for recipe in reversed(_EXCHANGE_STEPS))


class Runner:
    """Makes the runs that are not ``finished`` yet."""

    def __init__(self, data: Path, finished: FinishedRuns[Result], stop: int = 0) -> None:
        self._data = data
        self._finished = finished
        self._stop = stop

    def measure(self, trial: Trial) -> Result:
        if (known := _find(self._finished.all, trial)) is not None:
            return known
        seconds, output = self._run(trial)
        print(f"{trial}\n{output}", flush=True)
        if not (found := re.findall(f"{train_real.RESULT}(.*)", output)):
            raise ScriptFailed(f"{trial} has failed; its output is above")
        said = find_choices(output)
        self._finished.add(result := Result(trial, seconds, said=tuple(said), **json.loads(found[0])))
        return result

    def bracket(self, result: Result) -> None:
        """Train alone for ever fewer steps, until that ends above the loss of this run."""
        if result.trial.system in HOOKS and result.trial.link:  # It was only timed.
            return
        alone = Trial(result.trial.recipe, result.trial.seed)
        while self.measure(alone).loss < result.loss and alone.length > 1 / 16:
            alone = replace(alone, length=alone.length / 2)

    def _run(self, trial: Trial) -> tuple[float, str]:
        script = [sys.executable, train_real.__file__, str(self._data), trial.recipe, f"--seed={trial.seed}"]
        script += [f"--length={trial.length}", f"--stop={self._stop}"]
        if trial.hosts > 2:
            script += [f"--pace={_SLOW_MOTION * self.measure(Trial(trial.recipe, trial.seed)).step_seconds}"]
            script += [f"--stop={2 * _TIMED_STEPS}"] * (trial.system == ALONE)
        if trial.system == ALONE:
            begun = time.monotonic()
            done = subprocess.run(script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
            return time.monotonic() - begun, done.stdout
        alone = self.measure(Trial(trial.recipe, trial.seed, hosts=trial.hosts))
        with Laboratory(trial.hosts, **_slow_down(trial, alone)) as lab:
            begun = time.monotonic()
            if trial.system in HOOKS:
                script += [f"--hook={trial.system}", *["--scaled"] * trial.is_scaled]
                output = run_ranks(lab, 2, script + [f"--stop={_TIMED_STEPS}"] * bool(trial.link))
            else:
                output = run_joined(lab, trial.hosts, [FASTEST] * (trial.system == FASTEST), script)
            return time.monotonic() - begun, output


def _slow_down(trial: Trial, alone: Result) -> dict[str, str]:
    if not trial.link:
        return {"rate": "10gbit"}
    steps = (_EXCHANGE_STEPS | _TEMPTING)[trial.recipe] * (10 if trial.link == SLOW else 1)
    link = slow_down_gigabit(_SLOW_MOTION) if trial.hosts > 2 else LINKS[trial.link]
    return link | {"rate": f"{8e-3 * alone.gradient_bytes / (steps * alone.step_seconds):.0f}kbit"}


def _find(results: Sequence[Result], trial: Trial) -> Result | None:
    return next((result for result in results if result.trial == trial), None)


def time_alone(results: Sequence[Result], run: Result) -> float:
    """Return the seconds in which the script alone reaches the loss of this run, or its own. 0 if that is not known."""
    own = Trial(run.trial.recipe, run.trial.seed)
    curve = sorted((x for x in results if replace(x.trial, length=1.0) == own), key=lambda x: -x.trial.length)
    if run.loss <= curve[0].loss:
        return curve[0].seconds
    for longer, shorter in pairwise(curve):
        if run.loss <= shorter.loss:
            part = (run.loss - longer.loss) / (shorter.loss - longer.loss)
            return math.exp((1 - part) * math.log(longer.seconds) + part * math.log(shorter.seconds))
    return 0.0


def _list_tries(results: Sequence[Result], trial: Trial) -> Iterator[Result]:
    """Yield the runs of a cell, with the times that they would take on their link, and without slow motion."""
    if trial.system in HOOKS:
        for timed in (replace(trial, is_scaled=is_scaled) for is_scaled in (False, True)):
            if (short := _find(results, timed)) and (whole := _find(results, replace(timed, link=""))):
                step = short.step_seconds / (2 if timed.is_scaled else 1)
                yield _retime(whole, whole.steps * short.step_seconds, step)
    elif run := _find(results, trial):
        paced, alone = (_find(results, Trial(trial.recipe, trial.seed, hosts=count)) for count in (trial.hosts, 2))
        assert paced is not None and alone is not None
        factor = paced.step_seconds / alone.step_seconds
        yield _retime(run, run.loop_seconds / factor, run.late_seconds / factor)


def _retime(run: Result, loop_seconds: float, late_seconds: float) -> Result:
    return replace(run, seconds=run.seconds - run.loop_seconds + loop_seconds, late_seconds=late_seconds)


class Summary(NamedTuple):
    """The medians of a cell over its seeds. ``change`` is that of the loss, beside the script alone."""

    seconds: float
    loss: float
    change: float
    speedup: float
    late_speedup: float
    runs: Sequence[Result]


def summarize(results: Sequence[Result], cell: Trial) -> Summary | None:
    runs = []
    figures = []
    for alone in (x for x in results if x.trial == Trial(cell.recipe, x.trial.seed)):
        if tries := list(_list_tries(results, replace(cell, seed=alone.trial.seed))):
            runs.append(run := max(tries, key=lambda one: time_alone(results, one) / one.seconds))
            speedups = time_alone(results, run) / run.seconds, alone.late_seconds / run.late_seconds
            figures.append((run.seconds, run.loss, run.loss / alone.loss - 1, *speedups))
    if not runs:
        return None
    seconds, loss, change, speedup, late_speedup = map(median, zip(*figures, strict=True))
    return Summary(seconds, loss, change, speedup, late_speedup, runs)


def _list_rows(results: Sequence[Result]) -> Iterator[tuple[str, ...]]:
    for recipe, title in TITLES.items():
        cells = [Trial(recipe, 0), Trial(recipe, 0, FASTEST, GIGABIT, hosts=4)]
        cells += [Trial(recipe, 0, system, link) for link in (GIGABIT, SLOW) for system in (JOINED, FASTEST, *HOOKS)]
        for cell in cells:
            if (found := summarize(results, cell)) is None:
                continue
            first = found.runs[0]
            yield (
                title,
                cell.link and f"{cell.hosts} at {cell.link}",
                f"DDP, {cell.system}" if cell.system in HOOKS else cell.system,
                str(len(found.runs)),
                f"{found.seconds:,.0f}",
                f"{found.loss:.4f}",
                f"{found.change:+.1%}",
                f"{found.speedup:.2f}" if found.speedup else "unknown",
                f"{found.late_speedup:.2f}",
                "twice the batch" if first.trial.is_scaled else "; ".join(first.said),
            )


def list_overview(results: Sequence[Result]) -> Iterator[str]:
    """Yield the rows of the manual's table: the speedup to the loss, and the change of the final loss."""

    def show(cell: Trial) -> str:
        found = summarize(results, cell)
        return f"{found.speedup:.2f} ({found.change:+.1%})".replace("-", "\N{MINUS SIGN}") if found else "not run"

    names = {JOINED: "no options", FASTEST: f"`{FASTEST}`"} | {hook: f"DDP, {hook}" for hook in HOOKS}
    rows = [(system, link, 2) for link in (GIGABIT, SLOW) for system in names]
    rows.insert(len(names), (FASTEST, GIGABIT, 4))
    for system, link, count in rows:
        cells = (show(Trial(recipe, 0, system, link, hosts=count)) for recipe in _EXCHANGE_STEPS)
        yield f"| {count} at {link} | {names[system]} | {' | '.join(cells)} |"


def draw_chart(results: Sequence[Result]) -> str:
    """Return the README's picture. DDP has the better of its hooks."""
    cells = {
        "2 hosts, DDP at its best": [Trial("", 0, hook, GIGABIT) for hook in HOOKS],
        "2 hosts, stretto join": [Trial("", 0, JOINED, GIGABIT)],
        "2 hosts, --fastest": [Trial("", 0, FASTEST, GIGABIT)],
        "4 hosts in slow motion, --fastest": [Trial("", 0, FASTEST, GIGABIT, hosts=4)],
    }
    times: dict[str, dict[str, float]] = {}
    for recipe, (label, trials) in product(_EXCHANGE_STEPS, cells.items()):
        found = (summarize(results, replace(trial, recipe=recipe)) for trial in trials)
        if best := max(one.speedup if one else 0.0 for one in found):
            times.setdefault(TITLES[recipe].replace("`", ""), {})[label] = 1 / best
    return loss_chart.draw("Time to the same held-out loss at 1 Gbit/s, emulated on CPUs. Shorter is better.", times)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--minutes", type=float, default=math.inf, help="begin no further run after this time")
    options, where = pages.parse(parser), machine()
    if options.data is None:
        parser.error("name the folder of the data with --data")
    if not options.quick:
        train_real.download_encoder()
    os.environ.update(HF_HUB_OFFLINE="1", OMP_NUM_THREADS="1", PYTHONPATH=str(Path(__file__).parents[2]))
    finished = FinishedRuns(options.folder / "time-to-loss.jsonl", Result)
    runner = Runner(options.data.resolve(), finished, stop=2 * _TIMED_STEPS * options.quick)
    deadline = time.monotonic() + 60 * options.minutes
    for trial in [Trial("wide_cnn", 0, FASTEST, GIGABIT)] if options.quick else list_trials(options.seeds):
        if time.monotonic() < deadline:
            runner.bracket(runner.measure(trial))
    headers = "training", "hosts", "system", "seeds", "seconds", "loss", "beside alone", "speedup to it", "late speedup"
    table = Section(
        title="Results",
        about="Medians over the seeds. A row that is missing has not been run. The notes are those of the first seed.",
        headers=(*headers, "notes"),
        cells=tuple(_list_rows(finished.all)),
    )
    (options.folder / "time-to-loss.svg").write_text(draw_chart(finished.all), encoding="utf-8")
    pages.write(options.folder, "time-to-loss", "The time to the same loss", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
