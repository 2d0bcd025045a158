"""Times steps on hosts with one core each: alone, under DDP at its best, and under ``stretto join``.

    python -m benchmarks.headline.step_times --data FOLDER      needs root and iproute2
    python -m benchmarks.headline.step_times --rows gpt-10g 'mlp-*' --systems ddp-exact exact --runs 1

The folder holds fashion-mnist/ and shakespeare/. A row needs an idle machine for a few minutes, and one of BERT for up
to an hour. Each run is a line of step-times.jsonl. A row that is measured again replaces its runs, so that a ratio is
always one of interleaved runs. The other rows are kept, and so is each row's search for the best variant of DDP.
Delete that file on another machine.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import sys
import time
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.headline import step_page, train_paced, train_real, train_steps
from benchmarks.headline.launching import run_joined, run_ranks
from benchmarks.headline.pinned_hosts import PinnedHosts, TokenBucketHosts
from benchmarks.headline.settings import find_choices, find_exchange
from benchmarks.headline.step_page import SEARCH, Run, Trial
from benchmarks.headline.step_rows import BUCKETS_MB, DDP_BEST, HOOK_BITS, ROWS, SYSTEMS, Row, Variant
from stretto.errors import ScriptFailed, UnknownName, UsageError
from stretto.experiments.benchmarks.tables import machine

_QUEUE_SECONDS: Final = 0.02
_DEFAULTS: Final = {"rows": ["*"], "runs": 3}
_QUICK: Final = {"rows": ["toy-10g"], "runs": 1, "steps": 8}


def _make_hosts(row: Row) -> PinnedHosts:
    rate = 1e9 * row.gigabits / row.slow_motion
    if row.round_trip_ms:
        return PinnedHosts(row.hosts, rate=f"{rate / 1e6}mbit", delay=f"{row.round_trip_ms / 2}ms", queue="4MiB")
    return TokenBucketHosts(row.hosts, rate, _QUEUE_SECONDS * row.slow_motion)


def _run_script(lab: PinnedHosts, trial: Trial, data: Path) -> str:
    row = ROWS[trial.row]
    script = [sys.executable, train_steps.__file__, str(data), row.recipe, str(trial.steps)]
    os.environ.update({train_paced.SLOWDOWN: str(row.slow_motion), "PYTHONPATH": str(Path(__file__).parents[2])})
    if variant := trial.variant:
        script += [f"--hook={variant.hook}", f"--bucket-mb={variant.bucket_mb}"]
        return run_ranks(lab, row.hosts, script, lab.interface)
    if (options := SYSTEMS[trial.system].options) is not None:
        return run_joined(lab, row.hosts, options, script)
    return run_ranks(lab, 1, script)


class Runner:
    """Measures rows as the command's ``options`` say, and keeps their runs in ``finished``."""

    def __init__(self, options: argparse.Namespace, finished: FinishedRuns[Run]) -> None:
        self._options = options
        self._finished = finished
        self._machine = machine()

    def measure_row(self, row: str) -> None:
        if self._options.search_again:
            self._finished.remove(step_page.select(self._finished.all, row, SEARCH))
        trials = [self._plan(row, system) for system in self._options.systems or ROWS[row].systems]
        runs = [run for _ in range(self._options.runs) for run in self._measure_each(trials)]
        self._finished.remove([run for system in SYSTEMS for run in step_page.select(self._finished.all, row, system)])
        for run in runs:
            self._finished.add(run)

    def _plan(self, row: str, system: str) -> Trial:
        variant = self._search(row, system) if SYSTEMS[system].hooks else None
        return Trial(row, system, self._count_steps(row, system), variant)

    def _count_steps(self, row: str, system: str) -> int:
        return self._options.steps or ROWS[row].count_steps(system)

    def _search(self, row: str, system: str) -> Variant:
        """Return the fastest variant of DDP that this system allows."""
        variants = self._list_variants(row, system)
        if len(variants) == 1:
            return variants[0]
        times: dict[Variant, float] = {}
        for variant in variants:
            if ROWS[row].time_exchange(HOOK_BITS[variant.hook]) < min(times.values(), default=math.inf):
                times[variant] = self._try_once(row, variant).milliseconds
        return min(times, key=times.__getitem__)

    def _list_variants(self, row: str, system: str) -> list[Variant]:
        hooks = [hook for hook in SYSTEMS[system].hooks if hook in self._options.hooks]
        if not hooks:
            raise UsageError(f"--hooks leaves no hook for {system} in {row}; add one, or name other --systems")
        return [variant for hook in hooks for variant in ROWS[row].list_variants(hook, self._options.buckets)]

    def _try_once(self, row: str, variant: Variant) -> Run:
        for run in step_page.select(self._finished.all, row, SEARCH):
            if run.trial.variant == variant:
                return run
        self._finished.add(run := self.measure(Trial(row, SEARCH, self._count_steps(row, DDP_BEST), variant)))
        return run

    def _measure_each(self, trials: Sequence[Trial]) -> list[Run]:
        """Two systems that have the same variant of DDP share a run."""
        runs: list[Run] = []
        for trial in trials:
            same = [run for run in runs if trial.variant and run.trial.variant == trial.variant]
            runs.append(replace(same[0], trial=trial) if same else self.measure(trial))
        return runs

    def measure(self, trial: Trial) -> Run:
        row = ROWS[trial.row]
        with _make_hosts(row) as lab:
            begun = time.monotonic()
            output = _run_script(lab, trial, self._options.data.resolve())
            seconds = time.monotonic() - begun
        print(f"{trial}\n{output}", flush=True)
        if not (found := re.search(rf"{train_real.RESULT}([\d.]+) ms per step", output)):
            raise ScriptFailed(f"{trial} has failed; its output is above")
        changes = [choice for choice in find_choices(output) if choice.startswith("from step")]
        said = tuple(filter(None, (*changes, find_exchange(output))))
        milliseconds = float(found[1]) / row.slow_motion
        return Run(trial, milliseconds, seconds, lab.emulator_seconds, said, pages.command(), self._machine)


def find_rows(patterns: Sequence[str]) -> list[str]:
    for pattern in patterns:
        if not any(fnmatch(row, pattern) for row in ROWS):
            raise UnknownName("row", pattern, ROWS)
    return [row for row in ROWS if any(fnmatch(row, pattern) for pattern in patterns)]


def _parse_count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text} is not a positive whole number")
    return int(text)


def _make_parser() -> argparse.ArgumentParser:
    parser = pages.make_parser(__doc__)
    parser.epilog = "rows, and their systems:\n" + "\n".join(f"  {x:27}{' '.join(ROWS[x].systems)}" for x in ROWS)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"), help="[default: $STRETTO_DATA]")
    parser.add_argument("--rows", nargs="+", metavar="PATTERN", help="names, or patterns with * [default: all]")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, help="instead of each row's own")
    parser.add_argument("--hooks", nargs="+", choices=HOOK_BITS, default=HOOK_BITS, help="let DDP try only these")
    parser.add_argument("--buckets", nargs="+", type=_parse_count, default=BUCKETS_MB, metavar="MB", help="and these")
    parser.add_argument("--search-again", action="store_true", help="forget these rows' times of DDP's variants")
    parser.add_argument("--runs", type=_parse_count, help="of each system [default: 3]")
    parser.add_argument("--steps", type=_parse_count, help="of each run, instead of each row's own")
    parser.add_argument("--page", action="store_true", help="only write the page")
    parser.set_defaults(**(_QUICK if parser.parse_args().quick else _DEFAULTS))
    return parser


def main() -> None:
    parser = _make_parser()
    options = pages.parse(parser)
    finished = FinishedRuns(options.folder / "step-times.jsonl", Run)
    if options.page:
        if not finished.all:
            parser.error(f"{options.folder} has no runs; measure some without --page")
        step_page.write(options.folder, finished.all)
        return
    if options.data is None:
        parser.error("name the folder of the data with --data")
    runner = Runner(options, finished)
    for row in find_rows(options.rows):
        runner.measure_row(row)
        step_page.write(options.folder, finished.all)


if __name__ == "__main__":
    pages.run(main)
