"""Trains every workload with one agent, with four, and with four of which one is killed; writes workloads.md.

    python -m benchmarks.workloads.compare

Each workload learns its published data, and with ``--own-files`` also files in another format. All trainings of a row
have the same number of samples. The systems take turns.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean, stdev
from tempfile import TemporaryDirectory
from typing import Final

import msgspec
from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.workloads import agent, own_files
from stretto import workloads
from stretto.cli._training_jobs import launch
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.workloads import prepared_data
from stretto.workloads.result import Job, Result

AGENTS: Final = 4
ONE, FOUR, KILLED = "one agent", "four agents", "four, one killed"
SYSTEMS: Final = ONE, FOUR, KILLED
PUBLISHED, OWN = "published", "own files"
KILLED_AFTER: Final = 0.4
"""The share of the steps after which an agent is killed."""
SHORTER: Final = {
    "fashion-mnist": (10_000, 1),
    "images": (None, 3),
    "text": (None, 1),
    "ner": (None, 4),
    "wnut17": (None, 3),
    "shakespeare": (1_600, 1),
    "forecast": (None, 1),
}
"""Samples and epochs of workloads whose default training takes longer. None means all samples."""
LOWER_IS_BETTER: Final = "RMSE", "mean absolute error"


class Run(Struct, frozen=True):
    """One training. ``metric``: the name of ``value``."""

    workload: str
    data: str
    system: str
    seed: int
    metric: str
    value: float
    accuracy: float
    samples: int
    seconds: float


def metric(result: Result) -> tuple[str, float]:
    """Returns the usual metric of a workload and its value."""
    if result.rmse is not None:
        return "RMSE", result.rmse
    return next(iter(result.metrics.items()), ("accuracy", result.accuracy))


def train(workload: str, prepared: Path, system: str, seed: int) -> Result:
    """Trains a workload on data that :mod:`prepared_data` has written."""
    chosen, agents = workloads.get(workload), 1 if system == ONE else AGENTS
    epochs = SHORTER[workload][1] if workload in SHORTER else chosen.epochs
    steps = math.ceil(len(prepared_data.read(prepared).train[1]) / chosen.batch_size) * epochs
    job = Job(
        workload=workload,
        model=chosen.default_model,
        strategy="allreduce",
        link="auto",
        batch_size=chosen.batch_size_for(agents),
        seed=seed,
        folder="",
        epochs=epochs,
        tests=False,
        prepared=str(prepared),
    )
    environ = {agent.KILLED_AT: str(int(KILLED_AFTER * steps))} if system == KILLED else None
    return launch(job, agents, lambda progress: None, print, environ=environ, program="benchmarks.workloads.agent")


def cases(names: Sequence[str], *, with_own: bool) -> list[tuple[str, str]]:
    """Returns each workload with its published data and then, if it takes them, with files of one's own."""
    return [(name, PUBLISHED) for name in names] + [
        (name, OWN) for name in names if with_own and name in own_files.WRITERS
    ]


def prepare(name: str, kind: str, data: Path | None, folder: Path) -> Path:
    """Reads the data of a case, and writes them to a file for the agents."""
    workload, most = workloads.get(name), SHORTER.get(name, (None, 0))[0]
    path = own_files.WRITERS[name](folder / name, data) if kind == OWN else None if workload.can_generate else data
    loaded = workload.load(workload.find(path))
    prepared_data.write(folder / "prepared", replace(loaded, train=(loaded.train[0][:most], loaded.train[1][:most])))
    return folder / "prepared"


def train_missing(
    runs: FinishedRuns[Run], wanted: Sequence[tuple[str, str]], seeds: int, data: Path | None, minutes: float
) -> bool:
    """Runs the trainings that are missing, for some time; returns whether there are none any more."""
    end = time.monotonic() + 60 * minutes
    for seed, (name, kind) in product(range(seeds), wanted):
        done = {run.system for run in runs.all if (run.workload, run.data, run.seed) == (name, kind, seed)}
        if done.issuperset(SYSTEMS):
            continue
        if time.monotonic() > end:
            return False
        with TemporaryDirectory(prefix="stretto-workloads-") as folder:
            prepared = prepare(name, kind, data, Path(folder))
            for system in (system for system in SYSTEMS if system not in done):
                result = train(name, prepared, system, seed)
                found = *metric(result), result.accuracy, result.samples, result.seconds
                runs.add(Run(name, kind, system, seed, *found))
                print(msgspec.json.encode(runs.all[-1]).decode(), flush=True)
    return True


def row(runs: Sequence[Run]) -> tuple[str, ...]:
    """Returns the row of a workload and its data."""
    first = runs[0]
    found = {system: [run for run in runs if run.system == system] for system in SYSTEMS}
    values = {system: [run.value for run in some] for system, some in found.items()}
    cells = [f"{fmean(some):.4g}" + (f" ± {stdev(some):.2g}" if len(some) > 1 else "") for some in values.values()]
    seconds = " / ".join(f"{fmean(run.seconds for run in some):.0f}" for some in found.values())
    name = f"{first.metric} ↓" if first.metric in LOWER_IS_BETTER else first.metric
    return first.workload, first.data, f"{first.samples:,}", name, *cells, seconds


def main() -> None:
    parser = pages.make_parser(__doc__)
    every = [name for name in workloads.WORKLOADS if name != "mnist"]
    parser.add_argument("--workloads", nargs="+", default=every, choices=every, metavar="NAME", help=", ".join(every))
    parser.add_argument("--own-files", action="store_true", help="also train on files in other formats")
    parser.add_argument("--seeds", type=int, default=2, help="trainings of each system [default: %(default)s]")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="start no training after this time; the same command continues"
    )
    parser.add_argument("--page", action="store_true", help="only write the page, with the trainings that are complete")
    parser.add_argument(
        "--data", type=Path, default=os.environ.get("STRETTO_DATA"), help="folder of the published data"
    )
    options = pages.parse(parser)
    names, seeds = (("digits", "recommender"), 1) if options.quick else (options.workloads, options.seeds)
    wanted = cases(names, with_own=options.own_files or options.quick)
    where = msgspec.structs.replace(machine(), load=None)
    runs = FinishedRuns(options.folder / "workloads.jsonl", Run)
    if not options.page and not train_missing(runs, wanted, seeds, options.data, options.minutes):
        return print("some trainings are missing; the same command continues")
    found = [[run for run in runs.all if (run.workload, run.data) == case] for case in wanted]
    rows = [some for some in found if {run.system for run in some} == set(SYSTEMS)]
    about = (
        "Each workload has its default model. "
        "Trainings that take minutes by default have fewer epochs or samples here, and their models are less good. "
        "Four agents share the batches of one. Where one is killed, it gets SIGKILL after "
        f"{KILLED_AFTER:.0%} of the steps and is started again. Values with ± are means over several seeds, with the "
        "standard deviation between them. The machine did other work too, so the seconds are only a guide."
    )
    missing = [f"{name} ({kind})" for (name, kind), some in zip(wanted, found, strict=True) if some not in rows]
    if missing:
        about += f" Not measured: {', '.join(missing)}."
    headers = "workload", "data", "samples", "metric", *SYSTEMS, "seconds of each"
    table = Section(title="", headers=headers, cells=tuple(row(some) for some in rows))
    pages.write(options.folder, "workloads", "Ready-made trainings with one agent and with four", about, [table], where)


if __name__ == "__main__":
    pages.run(main)
