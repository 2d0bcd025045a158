"""Carries out the planned runs, and keeps the finished ones."""

from __future__ import annotations

import contextlib
from pathlib import Path

from benchmarks.finished_runs import FinishedRuns
from benchmarks.local_steps.plan import TUNING_SEED, Network, Plan, Run, Task
from benchmarks.trainings import AGENTS, Tester, Training, train
from stretto.errors import ScriptFailed
from stretto.lab import Laboratory


class Runs:
    """The finished runs by plan."""

    def __init__(self, path: Path) -> None:
        self._file = FinishedRuns(path, Run)
        self.found = {run.plan: run for run in self._file.all}
        self.measured = False

    def has(self, plan: Plan) -> bool:
        """Returns whether a run is finished. A failed run counts only in tuning, where a learning rate may diverge."""
        return plan in self.found and bool(self.found[plan].marks or plan.seed == TUNING_SEED)

    def add(self, run: Run) -> None:
        self.found[run.plan], self.measured = run, True
        self._file.add(run)

    def tester(self, task: Task, data: Path | None) -> Tester:
        """Returns a tester that knows the results of earlier runs."""
        marks = (mark for plan, run in self.found.items() if plan.task == task.name for mark in run.marks)
        return Tester(task.workload, task.model, data, {mark.digest: (mark.accuracy, mark.loss) for mark in marks})


def carry_out(plan: Plan, task: Task, network: Network, data: Path | None, tester: Tester, congestion: str = "") -> Run:
    """Trains and tests the models. The result of a failed training has the error."""
    training = Training(
        workload=task.workload,
        model=task.model,
        data=str(data) if data else None,
        strategy=plan.strategy,
        batch_size=task.batch_size,
        steps=plan.steps,
        seed=plan.seed,
        lr=plan.lr,
    )
    link = {"rate": network.rate, "delay": network.delay, "loss": network.loss}
    with Laboratory(AGENTS, **link, congestion=congestion or None) if network.rate else contextlib.nullcontext() as lab:
        try:
            return Run(plan=plan, marks=train(training, tester, lab=lab, only_end=plan.seed == TUNING_SEED))
        except ScriptFailed as error:
            return Run(plan=plan, marks=[], error=str(error))
