"""Compares agents that train one policy with other systems, and writes results/rl.md.

    python -m benchmarks.rl.compare --peers PYTHON          needs root

All systems train PPO with the same settings, networks and number of environments. Speeds are measured in short
trainings on an idle machine. Returns do not depend on the time, so with ``--busy`` only those are measured.

Each finished run is a line of rl.jsonl and is not repeated, so the same command continues where it was stopped.
"""

from __future__ import annotations

import math
import os
import subprocess
import time
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec
from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from benchmarks.isolation import ISOLATED
from benchmarks.rl.results import (
    ALONE,
    APART,
    LINKS,
    LOCAL,
    NETWORK,
    PEERS,
    RETURNS,
    SPEEDS,
    SYNCHRONOUS,
    SYSTEMS,
    Run,
    sections,
)
from benchmarks.rl.task import EXPERIENCE, PROCESSES, TASKS, Case, Outcome, Task
from benchmarks.rl.with_stretto import train
from stretto.core.linux import end_with_parent
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import NOT_MEASURED, machine
from stretto.lab import Laboratory
from tests.support import private_ray

STEPS, SLOW_STEPS, QUICK_STEPS = 10_000, 3_000, 1_000
"""The least length of trainings for speeds, of those with :data:`SYNCHRONOUS` on the slow network, and of all with
``--quick``."""
PACKAGES: Final = {"RLlib": "ray", "TorchRL": "torchrl"}
"""The package of each other system."""
TURNS: Final = 3
"""How often each speed is measured."""
PEER_SECONDS: Final = 1800
"""How long a training with another system may take. After an error TorchRL does not end by itself."""
ABOUT: Final = (
    "All systems train PPO with the same settings, networks and number of environments, which are divided among the "
    "processes. Steps are those in all environments, and of all actors.\n\n"
    "A return is the mean over the episodes in a tenth of the training, and the mean return that over the whole "
    "training; both are means over the seeds, ± the standard deviation between them. Of processes that exchange "
    "nothing they are those of the first.\n\n"
    "Speeds are those of short trainings. They, and their ratios within a turn, are medians; the start of the "
    "processes does not count. The last column is the return after the time that one process takes for the whole "
    "training, from the speed and the returns over steps."
)
ABOUT_PEERS: Final = (
    "RLlib and TorchRL are made for larger networks and more cores than these. RLlib runs four learners and four "
    "collectors; each learner normalizes its own advantages. TorchRL's collectors act while one process trains, so "
    "their policy is one update old. In TorchRL 0.15.0 their rollouts overwrite each other; the benchmark corrects "
    "that."
)


class Plan(Struct, frozen=True):
    """A run that is to be made."""

    part: str
    task: Task
    system: str
    seed: int

    @property
    def key(self) -> tuple[str, str, str, int]:
        return self.part, self.task.name, self.system, self.seed


def plans(*, busy: bool, quick: bool) -> Iterator[Plan]:
    """Return all runs. The systems take turns, so that disturbances of the machine affect all of them."""
    turns, steps, slow = (1, QUICK_STEPS, QUICK_STEPS) if quick else (TURNS, STEPS, SLOW_STEPS)
    for task in TASKS if not busy else ():
        for turn, system in product(range(turns), systems(SPEEDS, task)):
            yield Plan(SPEEDS, shortened(task, steps), system, turn)
    for turn, system in product(range(turns), (SYNCHRONOUS, *LOCAL)) if not busy else ():
        yield Plan(NETWORK, shortened(TASKS[0], slow if system == SYNCHRONOUS else steps), system, turn)
    for task in TASKS:
        whole, seeds = (shortened(task, steps), 1) if quick else (task, task.seeds)
        for seed, system in product(range(seeds), systems(RETURNS, task)):
            yield Plan(RETURNS, whole, system, seed)


def systems(part: str, task: Task) -> tuple[str, ...]:
    """Return the systems to measure. Local steps are for the slow network, where only the first task is trained."""
    if task == TASKS[0]:
        return SYSTEMS
    return (*([APART] if part == SPEEDS else []), ALONE, SYNCHRONOUS, EXPERIENCE, *PEERS)


def shortened(task: Task, steps: int) -> Task:
    """Return the task with at least ``steps`` steps, and whole updates."""
    update = task.environments * task.rollout * task.actors
    return msgspec.structs.replace(task, steps=-(-steps // update) * update)


def carry_out(plan: Plan, peers: str) -> Outcome:
    """Run one training."""
    case = Case(plan.task, plan.seed)
    if plan.system in PEERS:
        return train_with_peer(case, plan.system, peers)
    strategy = "" if plan.system in (ALONE, APART) else plan.system
    if plan.part != NETWORK:
        return train(case, strategy, processes=1 if plan.system == ALONE else PROCESSES)
    with Laboratory(PROCESSES, **LINKS) as lab:
        return train(case, strategy, lab=lab)


def train_with_peer(case: Case, system: str, python: str) -> Outcome:
    """Train with another system, in its own Python.

    Raises:
        ScriptFailed: it has failed.
    """
    module = f"benchmarks.rl.with_{system.lower()}"
    command = [*ISOLATED, python, "-m", module, msgspec.json.encode(case).decode()]
    with TemporaryDirectory(prefix="stretto-rl-", ignore_cleanup_errors=True) as folder:
        environ = os.environ | private_ray.variables(Path(folder))
        environ |= {"PYTHONPATH": str(Path.cwd()), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        try:
            ended = subprocess.run(
                command,
                capture_output=True,
                text=True,
                check=False,
                env=environ,
                preexec_fn=end_with_parent,
                timeout=PEER_SECONDS,
            )
        except subprocess.TimeoutExpired as e:
            raise ScriptFailed(f"{system} has not ended in {PEER_SECONDS} s: {(e.stderr or b'')[:3000]!r}") from None
    if ended.returncode:
        raise ScriptFailed(f"{system} failed: {ended.stderr[:3000]}")  # (what follows are errors of the shutdown)
    return msgspec.json.decode(ended.stdout.splitlines()[-1], type=Outcome)


def installed_peers(python: str) -> set[str]:
    """Return which other systems a Python has."""
    find = f"import importlib.util as u; print(*(k for k, m in {PACKAGES}.items() if u.find_spec(m)))"
    return set(subprocess.run([python, "-c", find], capture_output=True, text=True, check=True).stdout.split())


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument(
        "--peers", metavar="PYTHON", help="a Python with mpe2, box2d, msgspec, and torchrl or ray[rllib]"
    )
    parser.add_argument(
        "--only", nargs="+", default=[], metavar="TEXT", help="only runs whose name has all these texts"
    )
    parser.add_argument(
        "--systems", nargs="+", default=[""], metavar="TEXT", help="only systems with one of these texts"
    )
    parser.add_argument("--seeds", type=int, default=math.inf, help="at most this many seeds and turns")
    parser.add_argument("--busy", action="store_true", help="measure only returns, because other programs run")
    parser.add_argument("--minutes", type=float, default=math.inf, help="begin no run after this time")
    parser.add_argument("--page", action="store_true", help="only write the page")
    parser.add_argument("--note", default="", help="what readers should know about the machine")
    options = pages.parse(parser)
    runs = FinishedRuns(options.folder / "rl.jsonl", Run)
    finished = {run.key for run in runs.all}
    peers = installed_peers(options.peers) if options.peers else set()
    end = time.monotonic() + 60 * options.minutes
    for plan in plans(busy=options.busy, quick=options.quick):
        wanted = all(text in " ".join(map(str, plan.key)) for text in options.only)
        wanted &= plan.seed < options.seeds and any(text in plan.system for text in options.systems)
        possible = plan.system not in PEERS or plan.system in peers
        if options.page or plan.key in finished or not wanted or not possible:
            continue
        if time.monotonic() > end:
            return print("some runs are missing; the same command continues")
        outcome = carry_out(plan, options.peers)
        runs.add(Run(*plan.key, outcome))
        print(*plan.key, f"{outcome.speed:,.0f} steps a second, return {outcome.returns[-1]:.1f}", flush=True)
    where, measured = msgspec.structs.replace(machine(), load=None), {name for run in runs.all for name in run.key[1:3]}
    missing = [name for name in (*(task.name for task in TASKS), *SYSTEMS) if name not in measured]
    about = f"{ABOUT} {NOT_MEASURED}: not measured."
    about += f" Without results: {', '.join(missing)}." if missing else ""
    about += f"\n\n{ABOUT_PEERS}" if measured & PEERS.keys() else ""
    about += f"\n\n{options.note}" if options.note else ""
    pages.write(options.folder, "rl", "Reinforcement learning beside other systems", about, sections(runs.all), where)


if __name__ == "__main__":
    pages.run(main)
