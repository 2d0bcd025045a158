"""Compares Stretto with DDP, torchft and a script's own checkpoints, on one training that loses a machine.

    python -m benchmarks.peers.compare --peers PYTHON      needs root

That Python has PyTorch and torchft. torchft 0.2.0 also needs an older opentelemetry-sdk, such as 1.39.
The program takes about twelve minutes.
"""

from __future__ import annotations

import difflib
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import psutil

from benchmarks import pages
from benchmarks.isolation import ISOLATED
from benchmarks.peers import task
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine

_HERE: Final = Path(__file__).parent
_MACHINES: Final = 3
_STEPS: Final = task.EPOCHS * task.SAMPLES // task.BATCH
_KILL_AFTER_STEP: Final = 45
_PATIENCE_SECONDS: Final = 300
_TORCHRUN: Final = "$PYTHON -m torch.distributed.run --standalone"
_NEW_STORE: Final = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1"
"""Restarted ranks would otherwise find the addresses of their predecessors, and hang."""
_LIGHTHOUSE: Final = "$(dirname $PEERS)/torchft_lighthouse"


class System(NamedTuple):
    """A script, and the shell command that runs and restarts it. The process to kill has the variable ``victim``."""

    script: str
    command: str
    victim: str = ""


SYSTEMS: Final = {
    "Own checkpoints, one machine": System("with_checkpoints.py", "$PYTHON $SCRIPT || $PYTHON $SCRIPT"),
    "Stretto, one machine": System("plain.py", "$PYTHON -m stretto join -- $PYTHON $SCRIPT"),
    "DDP with checkpoints": System(
        "with_ddp.py", f"{_NEW_STORE} {_TORCHRUN} --nproc-per-node={_MACHINES} --max-restarts=3 $SCRIPT", "RANK=1"
    ),
    "torchft": System(
        "with_torchft.py",
        f"{_LIGHTHOUSE} --min_replicas=2 --quorum_tick_ms=100 --join_timeout_ms=10000 &\n"
        "export PYTHON=$PEERS TORCHFT_LIGHTHOUSE=http://localhost:29510\n"
        f"group() {{ GROUP=$1 {_TORCHRUN} --max-restarts=3 $SCRIPT $1 {_MACHINES}; }}\n"
        f"for n in $(seq 1 {_MACHINES - 1}); do group $n >&2 & done; group 0",
        "GROUP=1",
    ),
    "Stretto": System(
        "plain.py",
        f"$PYTHON -m stretto join --local={_MACHINES} -- env GROUP={{machine}} $PYTHON $SCRIPT",
        "GROUP=1",
    ),
}
_ABOUT: Final = (
    f"{_MACHINES} processes on one host stand in for the machines, and sleep for their GPUs: {task.STEP_SECONDS} s for "
    f"a whole batch. The training has {_STEPS} steps and {task.EPOCHS * task.SAMPLES:,} samples in all. After step "
    f"{_KILL_AFTER_STEP}, in the middle of an epoch, the script of one machine is killed and restarted at once. "
    "The pause is the longest time in which the run got no further. A sample is lost if the final model lacks its "
    "gradient of an epoch. Changed lines are those that a script adds to `plain.py` or alters, without empty ones. "
    "torchft has the lighthouse of its README, and its default timeouts. Stretto has no options."
)


class Outcome(NamedTuple):
    """The figures of one run. Times are seconds."""

    lost: int
    pause: float
    step: float
    total: float


def count_changed_lines(script: str) -> int:
    plain, changed = ((_HERE / name).read_text("utf-8").splitlines()[1:] for name in ("plain.py", script))
    return sum(line.startswith("+ ") and len(line) > 2 for line in difflib.ndiff(plain, changed))


def _kill_script(root: psutil.Process, system: System) -> None:
    name, _, value = system.victim.partition("=")
    for process in root.children(recursive=True):
        is_script = str(_HERE / system.script) in process.cmdline()[1:3]
        if is_script and process.environ().get(name, "") == value:
            process.kill()
            return
    raise ScriptFailed(f"no process runs {system.script}")


def _run(system: System, peers: str) -> Outcome:
    begun = time.monotonic()
    reached: dict[int, float] = {}
    output = ""
    command = ["timeout", "--signal=KILL", str(_PATIENCE_SECONDS), *ISOLATED, "sh", "-c", system.command]
    with TemporaryDirectory() as folder, Path(folder, "errors").open("w") as log:
        environ = os.environ | {"PYTHON": sys.executable, "PEERS": peers, "SCRIPT": str(_HERE / system.script)}
        environ |= {"XDG_STATE_HOME": folder, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(_HERE.parents[1])}
        with subprocess.Popen(command, cwd=folder, env=environ, stdout=subprocess.PIPE, stderr=log, text=True) as job:
            for line in job.stdout or ():
                output += line
                found = re.fullmatch(r"(?:0\| )?step (\d+)\n", line)
                if found and (step := int(found[1])) not in reached:
                    reached[step] = time.monotonic()
                    if step == _KILL_AFTER_STEP:
                        _kill_script(psutil.Process(job.pid), system)
        if job.returncode or not (lost := re.search(r"untrained (\d+)", output)):
            raise ScriptFailed(f"{system.script} has failed:\n{output}{Path(log.name).read_text('utf-8')}")
    gaps = [reached[step + 1] - reached[step] for step in range(1, _STEPS)]
    return Outcome(int(lost[1]), max(gaps[_KILL_AFTER_STEP - 1 :]), median(gaps), time.monotonic() - begun)


def _show(outcomes: Sequence[Outcome], form: Callable[[Outcome], float], digits: int) -> str:
    values = sorted(map(form, outcomes))
    return f"{median(values):,.{digits}f} ({values[0]:,.{digits}f} to {values[-1]:,.{digits}f})"


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--peers", default=sys.executable, metavar="PYTHON", help="a Python that has torchft")
    options = pages.parse(parser)
    where = machine()
    count = 1 if options.quick else 3
    rounds = [{name: _run(system, options.peers) for name, system in SYSTEMS.items()} for _ in range(count)]
    cells = []
    for name, system in SYSTEMS.items():
        runs = [outcomes[name] for outcomes in rounds]
        lost = _show(runs, lambda run: run.lost, 0)
        pause = _show(runs, lambda run: run.pause, 1)
        step = _show(runs, lambda run: 1000 * run.step, 0)
        total = _show(runs, lambda run: run.total, 0)
        cells.append((name, str(count_changed_lines(system.script)), lost, pause, step, total))
    headers = "system", "changed lines", "lost samples", "pause, s", "step, ms", "whole command, s"
    table = Section(title="", about="Medians and ranges of interleaved runs.", headers=headers, cells=tuple(cells))
    pages.write(options.folder, "peers", "One lost machine", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
