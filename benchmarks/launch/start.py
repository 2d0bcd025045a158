"""Measures how long agents take to start, and writes results/starting.md.

    python -m benchmarks.launch.start

First the CPU time until after the first step (:mod:`benchmarks.launch.cpu_time`), then the duration of a whole run with
each launcher: four agents join, average one number and end. The launchers take turns. The Ray cluster, with two nodes,
is started before.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import psutil

from benchmarks import pages
from benchmarks.launch import cpu_time
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.processes import find_open_mpi
from stretto.experiments.benchmarks.tables import Section, machine
from tests.support import private_ray

STRETTO, TORCHRUN, MPIRUN, RAY = "`stretto run`", "torchrun", "mpirun", "`stretto run --on ray`"
AGENTS, TURNS = 4, 5
SCRIPT = "import stretto\nagent = stretto.join()\nassert agent.mean(float(agent.rank)) == 1.5\n"
PORT = 29480
_RAY_PROGRAM = Path(sys.executable).with_name("ray")


def launchers(folder: Path) -> Mapping[str, Sequence[str]]:
    """Returns the command of each launcher that is installed."""
    script = str(folder / "join.py")
    ours = [sys.executable, "-m", "stretto.cli", "run", "--agents", str(AGENTS), "--link", "tcp"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(AGENTS)]
    mpirun = find_open_mpi()
    found: dict[str, Sequence[str]] = {STRETTO: [*ours, script], TORCHRUN: [*torchrun, script]}
    if mpirun is not None:
        found[MPIRUN] = [mpirun, "--oversubscribe", "-n", str(AGENTS), sys.executable, script]
    if _RAY_PROGRAM.exists():
        found[RAY] = [*ours, "--on", f"ray://127.0.0.1:{PORT}", script]
    return found


@contextmanager
def ray_cluster(home: Path) -> Iterator[None]:
    """Runs a Ray cluster on this machine, with two nodes of two processors each, if Ray is installed."""
    if not _RAY_PROGRAM.exists():
        yield
        return
    environ = os.environ | private_ray.variables(home)
    with TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as folder:  # (sockets need a short path)
        head = ("--head", f"--port={PORT}", "--include-dashboard=false", f"--temp-dir={folder}")
        with _ray_node(head, environ), _ray_node((f"--address=127.0.0.1:{PORT}",), environ):
            yield


@contextmanager
def _ray_node(options: Sequence[str], environ: Mapping[str, str]) -> Iterator[None]:
    """Runs one node, and ends only its processes: ``ray stop`` would end every Ray on the machine."""
    command = [str(_RAY_PROGRAM), "start", "--block", "--num-cpus=2", *options]
    environ = {**environ, "PYTHONUNBUFFERED": "1"}
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environ) as node:
        assert node.stdout is not None
        try:
            output = ""
            while "Ray runtime started" not in output:
                if not (line := node.stdout.readline()):
                    raise ScriptFailed(f"Ray did not start: {output}")
                output += line
            yield
        finally:
            children = psutil.Process(node.pid).children(recursive=True)
            node.terminate()
            node.wait()
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.kill()


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    turns, where = 1 if options.quick else TURNS, machine()
    os.environ |= {"RAY_AUTH_MODE": "disabled", "OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    with TemporaryDirectory(prefix="stretto-start-") as name:
        cpu = cpu_time.section(Path(name), turns)
    with TemporaryDirectory(prefix="stretto-start-") as name, ray_cluster(Path(name)):
        Path(name, "join.py").write_text(SCRIPT)
        commands = launchers(Path(name))
        seconds: dict[str, list[float]] = {launcher: [] for launcher in commands}
        for _ in range(turns):
            for launcher, command in commands.items():
                begin = time.monotonic()
                ended = subprocess.run(command, capture_output=True, text=True, check=False)
                if ended.returncode:
                    raise ScriptFailed(f"{launcher} failed: {ended.stderr}")
                seconds[launcher].append(time.monotonic() - begin)
                print(launcher, f"{seconds[launcher][-1]:.2f} s", flush=True)
    times = {launcher: median(each) for launcher, each in seconds.items()}
    about = (
        "Duration of the whole command for a script that joins and averages one number; medians of "
        f"{turns} runs. The Ray cluster, with two nodes, ran already."
    )
    if RAY in times:
        about += f" Ray adds {times[RAY] - times[STRETTO]:.1f} s."
    missing = [name for name in (TORCHRUN, MPIRUN, RAY) if name not in times]
    if missing:
        about += f" Not installed here: {', '.join(missing)}."
    cells = tuple((launcher, f"{each:.1f}") for launcher, each in times.items())
    table = Section(title="Four agents with each launcher", about=about, headers=("launcher", "seconds"), cells=cells)
    pages.write(options.folder, "starting", "Starting agents", "", [cpu, table], where)


if __name__ == "__main__":
    pages.run(main)
