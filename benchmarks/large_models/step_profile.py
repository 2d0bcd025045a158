"""Shows where a step of ``allreduce`` over tcp spends its CPU time, beside DDP. Writes results/step-profile.md.

    python -m benchmarks.large_models.step_profile

Two agents train the GPT of ``stretto bench step``. Where no core is idle, a step takes as long as all its CPU time.
"""

from __future__ import annotations

import statistics
import time
from functools import partial
from typing import Any, Final
from unittest.mock import patch

import psutil
import torch
from torch.nn.parallel import DistributedDataParallel

from benchmarks import pages
from stretto.agent.agent import Agent
from stretto.agent.components import AgentComponents
from stretto.experiments.benchmarks.contenders import Gloo
from stretto.experiments.benchmarks.processes import BenchmarkGroup, free_port, run_group
from stretto.experiments.benchmarks.tables import Section, machine, number
from stretto.experiments.benchmarks.timing import take_turns
from stretto.experiments.benchmarks.training_step import DDP, MODELS, NONE, ROUNDS, Trainer

BUCKET_BYTES: Final = {"tcp": AgentComponents.bucket_bytes, "tcp, buckets of 16 MiB": 16 << 20}


def read_cpu_seconds(agent: Agent | None) -> list[float]:
    """Return the time of this process with its threads, and that of the communicator outside and inside the kernel."""
    if agent is None or (communicator := agent._components.communicator) is None:
        return [time.process_time(), 0.0, 0.0]
    times = psutil.Process(communicator.pid).cpu_times()
    return [time.process_time(), times.user, times.system]


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    case, agents = MODELS[options["model"]], {}
    for name, nbytes in BUCKET_BYTES.items():
        with patch.object(AgentComponents, "bucket_bytes", nbytes):
            agents[name] = group.agent(name, "tcp")
    gloo = Gloo(group, options["port"])
    trainers = {
        NONE: Trainer(case, lambda model, _: model),
        DDP: Trainer(case, lambda model, _: DistributedDataParallel(model, gradient_as_bucket_view=True)),
        **{name: Trainer(case, lambda m, o, a=a: a.prepare(m, o)[0]) for name, a in agents.items()},  # type: ignore[misc]
    }
    batch = case.draw(torch.Generator().manual_seed(group.rank))
    spent = {name: list[list[float]]() for name in trainers}

    def step(name: str) -> None:
        before = read_cpu_seconds(agents.get(name))
        trainers[name].step(*batch)
        spent[name].append([b - a for a, b in zip(before, read_cpu_seconds(agents.get(name)), strict=True)])

    take_turns(group, {name: partial(step, name) for name in trainers}, ROUNDS)
    group.report({name: list(map(statistics.mean, zip(*x[-ROUNDS:], strict=True))) for name, x in spent.items()})
    for agent in agents.values():
        agent.leave()
    gloo.close()


def main() -> None:
    options, where = pages.parse(pages.make_parser(__doc__)), machine()
    torch.optim.SGD([torch.zeros(1)])  # (its imports take seconds, and the processes are forked from this one)
    settings = {"model": "cnn" if options.quick else "gpt-11m", "port": free_port()}
    (found,) = run_group(2, run_process, settings, runs=tuple(BUCKET_BYTES))
    cells = tuple(
        (name, *(number(1e3 * x) for x in (*parts, sum(parts))), number(sum(parts) / sum(found[DDP])))
        for name, parts in found.items()
    )
    about = f"CPU milliseconds of one agent for a step of {settings['model']}. Means of {ROUNDS} interleaved steps."
    headers = ("", "training process", "communicator", "communicator, in the kernel", "sum", "/ DDP")
    section = Section(title="", headers=headers, cells=cells)
    pages.write(options.folder, "step-profile", "The CPU time of a step over TCP", about, [section], where)


if __name__ == "__main__":
    pages.run(main)
