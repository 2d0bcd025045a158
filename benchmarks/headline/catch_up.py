"""Times how soon a replacement helps in a long training, whose samples are slow to load.

    python -m benchmarks.headline.catch_up

The program takes about five minutes.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks import pages
from stretto.experiments.benchmarks.tables import Section, machine

_ABOUT: Final = (
    "A tiny model trains on two local machines. One script fails, and begins again without a checkpoint when the other "
    "is at the stated step. The seconds run from the start of its training until it computes for the run. The "
    "`Trainer` accumulates four batches, and from that step on a sample takes 0.1 s to load. The plain loop has "
    "batches of eight samples, and evaluates every 500 steps. From that step on, its samples take 0.01 s "
    "and its forward passes 0.1 s."
)


def _join(name: str, step: int, folder: str) -> str:
    """Returns what the run has said."""
    script = [sys.executable, str(Path(__file__).with_name(name)), "{machine}", str(step)]
    command = [sys.executable, "-m", "stretto", "join", "--local=2", "--strategy=allreduce", "--", *script]
    variables = os.environ | {"OMP_NUM_THREADS": "1"}
    ended = subprocess.run(command, cwd=folder, env=variables, check=False, stderr=subprocess.PIPE, text=True)
    print(ended.stderr, file=sys.stderr)
    ended.check_returncode()
    return ended.stderr


def _time_trainer(step: int) -> float:
    with TemporaryDirectory() as folder:
        _join("replaced.py", step, folder)
        return float(Path(folder, "helped").read_text())


def _time_loop(step: int) -> float:
    with TemporaryDirectory() as folder:
        admitted_at, *_ = re.findall(r"shares the steps after step ([\d,]+)", _join("replaced_loop.py", step, folder))
        return float(Path(folder, "seconds-1").read_text().split()[int(admitted_at.replace(",", ""))])


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    where = machine()
    step = 100 if options.quick else 10_000
    seconds = {"plain loop": _time_loop(step), "`Trainer`": _time_trainer(step)}
    cells = tuple((name, f"{step:,}", f"{value:.1f}") for name, value in seconds.items())
    table = Section(title="", headers=("script", "step", "seconds"), cells=cells)
    pages.write(options.folder, "catch-up", "How soon a replacement helps", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
