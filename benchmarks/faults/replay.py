"""Times the replay of one machine that starts again.

    python -m benchmarks.faults.replay

The program takes about ten minutes.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks import pages
from stretto.experiments.benchmarks.tables import Section, machine

_KINDS: Final = {
    "plain": "plain loop, 6 parameter tensors",
    "deep": "plain loop, 160 parameter tensors",
    "trainer": "`Trainer`",
    "lightning": "Lightning",
}
_ABOUT: Final = (
    "A tiny model that counts its calls trains on batches of eight samples of varying length. The script dies after "
    "its last step, and replays. The times of `Trainer` and Lightning include their setup."
)


def _time_step(kind: str, steps: int) -> float:
    with TemporaryDirectory() as folder:
        script = [sys.executable, str(Path(__file__).with_name("replayed.py")), kind, str(steps), "has-died"]
        variables = os.environ | {"OMP_NUM_THREADS": "1", "XDG_STATE_HOME": f"{folder}/state"}
        command = [sys.executable, "-m", "stretto", "join", "--", *script]
        printed = subprocess.check_output(command, cwd=folder, env=variables, text=True)
    return float(re.findall(r"seconds (\S+)", printed)[-1])


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    where = machine()
    steps, runs = (100, 1) if options.quick else (2000, 3)
    times = [{kind: _time_step(kind, steps) for kind in _KINDS} for _ in range(runs)]
    cells = tuple((name, f"{median(one[kind] for one in times) * 1000:.2f}") for kind, name in _KINDS.items())
    table = Section(title="", headers=("script", f"ms for each of {steps:,} steps, median of {runs}"), cells=cells)
    pages.write(options.folder, "replay", "The replay of one machine", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
