"""Compares federated learning with Flower, and writes results/federated.md.

    python -m benchmarks.federated.compare --data DIR --flower PYTHON

Both systems train the same model on the same parts of fashion-mnist. They take turns. Each finished run is a line of
federated.jsonl and is not repeated, so the program can be stopped and continued at any time.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import msgspec
import torch

from benchmarks import pages
from benchmarks.federated.task import BATCH, Case
from benchmarks.federated.usage import Usage
from benchmarks.finished_runs import FinishedRuns
from stretto import workloads
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import NOT_MEASURED, Section, machine
from stretto.federated import splits
from tests.support import private_ray

TARGET: Final = 0.8
TESTS: Final = 2_000
ALPHA: Final = 0.3
CHOSEN: Final = 10


class Plan(NamedTuple):
    """What is compared: ``samples`` are divided among ``clients``, which are simulated or deployed.

    Each system runs it ``turns`` times.
    """

    mode: str
    clients: int
    samples: int
    rounds: int
    turns: int


PLANS: Final = (
    Plan("simulated", 100, 100 * BATCH, rounds=20, turns=2),
    Plan("simulated", 10, 10_000, rounds=20, turns=1),
    Plan("deployed", 2, 2 * BATCH, rounds=3, turns=1),
)
SYSTEMS: Final = {"Stretto": "with_stretto", "Flower": "with_flower"}
_PRIVATE: Final = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # (Ray takes the address 127.0.0.1, and does not look for another)
}
"""Keeps Flower and Ray from connecting to other machines."""


class Run(msgspec.Struct, frozen=True):
    """A finished run of a plan.

    Attributes:
        seconds, accuracy: after each round, since the first one began. Tests are not part of the time.
        megabytes: what the server sends and receives in a round.
        cpu_seconds: the processor time of all processes for a round after the first, without tests.
        peak_bytes: their memory.
    """

    plan: Plan
    turn: int
    system: str
    seconds: list[float]
    accuracy: list[float]
    megabytes: float
    cpu_seconds: float
    peak_bytes: int

    @property
    def rounds_a_minute(self) -> float:
        """From the median time of a round after the first, in which processes load their data."""
        return 60 / median(after - before for before, after in pairwise(self.seconds))

    @property
    def seconds_to_target(self) -> float | None:
        reached = zip(self.seconds, self.accuracy, strict=True)
        return next((seconds for seconds, accuracy in reached if accuracy >= TARGET), None)


@contextmanager
def prepared(plan: Plan, seed: int, data: Path) -> Iterator[Path]:
    """Yield a folder that describes a case: see :mod:`benchmarks.federated.task`."""
    with tempfile.TemporaryDirectory(prefix="compared-", ignore_cleanup_errors=True) as name:
        folder, found = Path(name), workloads.get("fashion-mnist").load(data)
        (x, y), (test_x, test_y) = found.train, found.test
        torch.manual_seed(seed)
        torch.save(workloads.get("fashion-mnist").model("cnn"), folder / "model.pt")
        torch.save((test_x[:TESTS].clone(), test_y[:TESTS].clone()), folder / "test.pt")
        parts = splits.dirichlet(y[: plan.samples], plan.clients, ALPHA, seed=seed, min_samples=BATCH)
        for i, part in enumerate(parts):
            torch.save((x[part], y[part]), folder / f"{i}.pt")
        case = Case(plan.clients, min(CHOSEN, plan.clients), plan.rounds, seed)
        (folder / "case.json").write_text(json.dumps(asdict(case)))
        yield folder


def run(plan: Plan, turn: int, system: str, python: str, data: Path) -> Run:
    """Train in a process of its own."""
    with prepared(plan, turn, data) as folder:
        command = [python, "-m", f"benchmarks.federated.{SYSTEMS[system]}", plan.mode, str(folder)]
        environ = os.environ | _PRIVATE | private_ray.variables(folder)
        environ |= {"PYTHONPATH": str(Path.cwd()), "OMP_NUM_THREADS": "1"}
        usage = Usage()
        with (folder / "log").open("w") as log, subprocess.Popen(command, stdout=log, stderr=log, env=environ) as own:
            usage.watch(own)
        if own.returncode or not (folder / "outcome.json").exists():
            raise ScriptFailed(f"{system} failed: {(folder / 'log').read_text()[-3000:]}")
        outcome = json.loads((folder / "outcome.json").read_text())
        ended, tests = outcome.pop("ended"), outcome.pop("test_seconds")
        cpu_seconds = (usage.cpu_seconds(ended[0], ended[-1]) - sum(tests[:-1])) / (len(ended) - 1)
        return Run(plan=plan, turn=turn, system=system, cpu_seconds=cpu_seconds, peak_bytes=usage.peak_bytes, **outcome)


def row(plan: Plan, system: str, runs: Sequence[Run]) -> tuple[str, ...]:
    """Return the row of a table."""
    found, others = ([run for run in runs if run.plan == plan and run.system == name] for name in (system, "Flower"))
    speed, other = (median(run.rounds_a_minute for run in those) for those in (found, others))
    reached = [run.seconds_to_target for run in found if run.seconds_to_target is not None]
    return (
        f"{plan.clients} {plan.mode}",
        f"{plan.samples // plan.clients}",
        system,
        str(len(found)),
        f"{speed:.0f}" if speed >= 10 else f"{speed:.1f}",
        f"{speed / other:.1f}",
        f"{median(run.cpu_seconds for run in found):.2f}",
        f"{median(reached):.0f}" if len(reached) == len(found) else NOT_MEASURED,
        f"{100 * median(run.accuracy[-1] for run in found):.1f}",
        f"{median(run.megabytes for run in found):.1f}",
        f"{median(run.peak_bytes for run in found) / 1e9:.1f}",
    )


def section(plans: Sequence[Plan], runs: Sequence[Run]) -> Section:
    """Return the table of all plans that were measured."""
    measured = [plan for plan in plans if {run.system for run in runs if run.plan == plan} == set(SYSTEMS)]
    headers = (
        "clients",
        "samples each",
        "system",
        "runs",
        "rounds a minute",
        "/ Flower",
        "CPU seconds a round",
        f"seconds to {TARGET:.0%}",
        "accuracy, %",
        "MB a round",
        "memory, GB",
    )
    cells = tuple(row(plan, system, runs) for plan in measured for system in SYSTEMS)
    return Section(title="", headers=headers, cells=cells)


ABOUT: Final = (
    f"The CNN of fashion-mnist. Samples are divided by Dirichlet({ALPHA}). In each round {CHOSEN} clients, or all, "
    f"pass once over their data, in batches of {BATCH}. With {BATCH} samples each, rounds are so short that they show "
    "what the systems themselves need. The systems take turns; numbers are medians of their runs. The time and the CPU "
    "seconds of a round are those after the first, without the tests of the common weights. The time to "
    f"{TARGET:.0%} includes the first round, in which processes start.\n\n"
    "Simulated clients take turns in one process for each core. A deployed client is a program of its own that is "
    "connected with the server, here all on one machine. Flower runs a SuperLink and SuperNodes with their defaults, "
    "and these start a process for each client and round. Stretto sends updates as int8 and weights as fp16, Flower "
    "float32."
)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", required=True, type=Path, help="folder with fashion-mnist")
    parser.add_argument(
        "--flower", required=True, metavar="PYTHON", help="a Python that has flwr[simulation] and PyTorch"
    )
    parser.add_argument("--page", action="store_true", help="only write the page")
    options = pages.parse(parser)
    where, runs = msgspec.structs.replace(machine(), load=None), FinishedRuns(options.folder / "federated.jsonl", Run)
    plans = [plan._replace(rounds=2, turns=1) for plan in PLANS[:1]] if options.quick else PLANS
    finished = {(run.plan, run.turn, run.system) for run in runs.all}
    planned = [(turn, plan) for turn in range(max(plan.turns for plan in plans)) for plan in plans if turn < plan.turns]
    for turn, plan in [] if options.page else planned:
        for system, python in (("Stretto", sys.executable), ("Flower", options.flower)):
            if (plan, turn, system) not in finished:
                runs.add(run(plan, turn, system, python, options.data))
                print(runs.all[-1], flush=True)
    pages.write(
        options.folder, "federated", "Federated learning beside Flower", ABOUT, [section(plans, runs.all)], where
    )


if __name__ == "__main__":
    pages.run(main)
