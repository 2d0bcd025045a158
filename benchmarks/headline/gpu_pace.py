"""Times steps at the pace of real GPUs: alone, on two copies of ``stretto join --local``, and on two ranks of DDP.

    python -m benchmarks.headline.gpu_pace

It needs an idle machine for 15 minutes.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from benchmarks import pages
from benchmarks.headline import train_paced
from benchmarks.headline.settings import ALONE, DDP, JOINED
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine

_STEPS: Final = {"small": 300, "resnet18": 64, "resnet50": 40, "resnet50x8": 14, "bert": 16}
_LAUNCHERS: Final = {
    ALONE: (),
    JOINED: ("-m", "stretto", "join", "--local=2", "--", sys.executable),
    DDP: ("-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"),
}
_HEADERS: Final = ("training", "steps", *_LAUNCHERS, "speedup", "time over DDP's", "idle, joined", "idle, DDP")
_ABOUT: Final = (
    "Each loop has the size of a real model, and sleeps for its published step time. The times are from the traces of "
    "[AdaptDL](https://github.com/petuum/adaptdl) (ResNet-18), [Lucid](https://github.com/S-Lab-System-Group/Lucid) "
    "(ResNet-50) and [Zeus](https://github.com/ml-energy/zeus) (BERT). Those of the smallest model are made up."
)


class _Pace(NamedTuple):
    """The time of a step, and the fraction of it in which the cores were idle."""

    milliseconds: float
    idle: float


def _measure(system: str, recipe: str, steps: int) -> _Pace:
    command = [sys.executable, *_LAUNCHERS[system], train_paced.__file__, recipe, str(steps)]
    with TemporaryDirectory() as folder:
        environ = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": folder, "GLOO_SOCKET_IFNAME": "lo"}
        done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)
    output = done.stdout + done.stderr
    found = re.search(r"([\d.]+) ms per step, ([\d.]+) idle", output)
    if done.returncode or found is None or (system == JOINED and "It matches" not in output):
        raise ScriptFailed(f"{system} has not trained the model of {recipe}:\n{output}")
    print(f"{recipe}, {system}: {found[0]}", flush=True)
    return _Pace(*map(float, found.groups()))


def _compare(recipe: str, steps: int, repetitions: int) -> tuple[str, ...]:
    runs = [{system: _measure(system, recipe, steps) for system in _LAUNCHERS} for _ in range(repetitions)]
    times = {system: [run[system].milliseconds for run in runs] for system in _LAUNCHERS}
    return (
        train_paced.RECIPES[recipe].title,
        str(steps),
        *(f"{median(own):,.0f}" for own in times.values()),
        f"{median(times[ALONE]) / median(times[JOINED]):.2f}",
        f"{median(times[JOINED]) / median(times[DDP]):.2f}",
        *(f"{median(run[system].idle for run in runs):.0%}" for system in (JOINED, DDP)),
    )


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--repetitions", type=int, default=3)
    options, where = pages.parse(parser), machine()
    steps, repetitions = ({"small": 20}, 1) if options.quick else (_STEPS, options.repetitions)
    table = Section(
        title="Two copies on one host",
        about=f"Milliseconds per step in the second half of a run; medians of interleaved runs, {repetitions} each.",
        headers=_HEADERS,
        cells=tuple(_compare(recipe, count, repetitions) for recipe, count in steps.items()),
    )
    pages.write(options.folder, "gpu-pace", "Steps at the pace of a GPU", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
