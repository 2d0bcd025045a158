"""One agent of ``stretto train``: ``python -m stretto.workloads.job JOB``, with the job as JSON."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path

import torch

from stretto import workloads
from stretto.agent.join import join
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.errors import DataError, Diverged
from stretto.workloads import prepared_data
from stretto.workloads.agent_protocol import Agent
from stretto.workloads.phases import reporting
from stretto.workloads.result import Job, ProgressPipe, write_outcome
from stretto.workloads.train import train


def run(job: Job) -> None:
    """Joins the other agents and runs the job."""
    torch.set_num_threads(job.threads)
    sys.argv[:] = [job.workload, "--model", job.model, "--seed", str(job.seed)]  # (how pages and trackers name the run)
    with join(link=job.link) as agent, reporting() if agent.label == 0 else nullcontext():
        run_job(job, agent, job.strategy, agent.loop.count_shared_bytes)


def run_job(job: Job, agent: Agent, strategy: str, shared_bytes: Callable[[], int] = int) -> None:
    """Trains, sends progress messages to the launcher, and writes the outcome to the folder of the job."""
    progress_pipe = ProgressPipe(Path(job.folder))
    workload = replace(workloads.get(job.workload).with_model(job.model), **job.settings)
    if job.prepared is not None:
        workload = replace(workload, load=lambda _: prepared_data.read(Path(job.prepared or "")))
    outcome = train(
        agent,
        workload,
        job.model,
        strategy=strategy,
        epochs=job.epochs,
        seconds=job.seconds,
        target=job.target,
        tests=job.tests,
        has_curve=job.has_curve,
        shared_bytes=shared_bytes,
        batch_size=job.batch_size,
        seed=job.seed,
        data=Path(job.data) if job.data else None,
        progress=progress_pipe.send,
        saved_model=Path(job.saved_model) if job.saved_model else None,
    )
    write_outcome(Path(job.folder), outcome)
    progress_pipe.close()


if __name__ == "__main__":
    try:
        run(decode_json(sys.argv[1], Job))
    except (DataError, Diverged) as e:  # of the files or rates that were asked for, not of this script
        logger.error(e)
        sys.exit(e.exit_code)
