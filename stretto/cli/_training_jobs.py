"""Starts the agents of a training job, shows their progress, and collects their results."""

from __future__ import annotations

import math
import os
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from stretto.cli import INTERRUPTED
from stretto.core.decoding import decode_json
from stretto.errors import ScriptFailed
from stretto.lab.fleet import EmulatedCluster
from stretto.lab.inject import wait_for_end
from stretto.lab.trial import LabOptions
from stretto.launch.local import DEFAULT_OPTIONS, LaunchOptions, run_agents
from stretto.workloads.result import PROGRESS_FIFO, Job, Progress, Result, combine, read_outcomes


def launch(
    job: Job,
    agents: int,
    on_progress: Callable[[Progress], None],
    on_line: Callable[[str], None],
    care: LaunchOptions = DEFAULT_OPTIONS,
    *,
    servers: int = 0,
    environ: Mapping[str, str] | None = None,
    program: str = "stretto.workloads.job",
    lab: LabOptions | None = None,
) -> Result:
    """Trains a job in several processes on this machine and returns the combined result.

    The result covers the agents that finished; a message to ``on_line`` names the others.

    Args:
        on_progress: called with each progress message of an agent.
        on_line: called with each line that an agent prints.
        servers: number of parameter servers to start.
        environ: environment variables for the agents, in addition to those of this process.
        program: the module that runs one agent.
        lab: run the agents on the hosts of an emulated network with these settings.

    Raises:
        KeyboardInterrupt, SystemExit: a signal ended the agents.
        ScriptFailed: an agent failed (its error has been printed), or no agent left a result.
    """
    with tempfile.TemporaryDirectory(prefix="stretto-") as name:
        folder = Path(name)
        job = msgspec.structs.replace(job, folder=name)
        command = [sys.executable, "-m", program, msgspec.json.encode(job).decode()]
        with _read_progress(folder, on_progress):
            if lab is not None:
                code = _run_in_lab(lab, command, folder, environ)
            else:
                code = run_agents(
                    command, agents, servers=servers, link=job.link, options=care, environ=environ, on_line=on_line
                )
        if code == INTERRUPTED:
            raise KeyboardInterrupt
        if code:
            sys.exit(code)
        finished = list(read_outcomes(folder, agents))
    if not finished:
        raise ScriptFailed(
            f"all {agents} agents ended without a result; run again, and report a bug if it happens again"
        )
    missing = sorted(set(range(agents)) - {outcome.rank for outcome in finished})
    if missing:
        who = f"agent{'s' if len(missing) > 1 else ''} {', '.join(map(str, missing))}"
        on_line(f"stretto: the result covers {len(finished)} of {agents} agents: {who} did not finish")
    return combine(job, finished)


def _run_in_lab(options: LabOptions, command: Sequence[str], folder: Path, environ: Mapping[str, str] | None) -> int:
    with (
        options.lab() as lab,
        EmulatedCluster(lab, command, folder, per_host=options.agents_per_host, environ=environ) as cluster,
    ):
        wait_for_end(cluster, math.inf)
    return 0


@contextmanager
def _read_progress(folder: Path, on_progress: Callable[[Progress], None]) -> Iterator[None]:
    """Creates the FIFO for progress messages and reads it in a thread while the context is open.

    This process keeps the FIFO open for writing too. So the reader never sees the end of the file when no agent has it
    open, and it stops at the line ``end``, which is written here.
    """
    os.mkfifo(folder / PROGRESS_FIFO, 0o600)
    pipe = os.open(folder / PROGRESS_FIFO, os.O_RDWR | os.O_CLOEXEC)
    reader = threading.Thread(target=_read, args=(pipe, on_progress), name="progress", daemon=True)
    reader.start()
    try:
        yield
    finally:
        os.write(pipe, b"end\n")
        reader.join()
        os.close(pipe)


def _read(pipe: int, on_progress: Callable[[Progress], None]) -> None:
    rest = b""
    while True:
        *lines, rest = (rest + os.read(pipe, 65536)).split(b"\n")
        for line in lines:
            if line == b"end":
                return
            with suppress(msgspec.DecodeError):
                on_progress(decode_json(line, Progress))
