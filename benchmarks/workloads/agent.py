"""One agent of a training, which may be killed on the way: ``python -m benchmarks.workloads.agent JOB``."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Any, Final, cast

import msgspec
import torch

from stretto.agent.join import join
from stretto.workloads.agent_protocol import Agent
from stretto.workloads.job import run_job
from stretto.workloads.result import Job

KILLED_AT: Final = "BENCHMARK_KILLED_AT"
"""The variable with the step at which :data:`KILLED` is killed, once."""
KILLED: Final = 2


class MortalAgent:
    """An agent that gets SIGKILL after some steps, with all of its processes. Its next process lives on.

    Args:
        mark: this file says that it has been killed.
    """

    def __init__(self, agent: Agent, step: int, mark: Path) -> None:
        self._agent, self._step, self._mark = agent, step, mark

    def __getattr__(self, name: str) -> Any:
        return getattr(self._agent, name)

    def observe(self, loss: torch.Tensor) -> None:
        if self._agent.steps >= self._step and not self._mark.exists():
            self._mark.touch()
            os.kill(0, signal.SIGKILL)
        self._agent.observe(loss)


def main() -> None:
    job = msgspec.json.decode(sys.argv[1], type=Job)
    torch.set_num_threads(job.threads)
    with join(link=job.link) as joined:
        agent: Agent = joined
        if KILLED_AT in os.environ and agent.label == KILLED:
            agent = cast(Agent, MortalAgent(agent, int(os.environ[KILLED_AT]), Path(job.folder, "killed")))
        run_job(job, agent, job.strategy)


if __name__ == "__main__":
    main()
