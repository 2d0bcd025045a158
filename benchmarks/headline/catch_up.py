"""Times how soon a replacement helps in a long training, whose samples are slow to load.

    python -m benchmarks.headline.catch_up

The program takes about two minutes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import pages
from stretto.experiments.benchmarks.tables import Section, machine


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    where = machine()
    step = 100 if options.quick else 10_000
    script = [sys.executable, str(Path(__file__).with_name("replaced.py")), "{machine}", str(step)]
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "stretto", "join", "--local=2", "--strategy=allreduce", "--", *script]
        subprocess.run(command, cwd=folder, env=os.environ | {"OMP_NUM_THREADS": "1"}, check=True)
        seconds = float(Path(folder, "helped").read_text())
    about = (
        "A `Trainer` with a tiny model accumulates four batches on two local machines. One script fails, and begins "
        "again without a checkpoint when the other is at the stated step. From then on, a sample takes 0.1 s to load. "
        "The seconds run from its `train()` until it computes for the run."
    )
    table = Section(title="", headers=("step", "seconds"), cells=((f"{step:,}", f"{seconds:.1f}"),))
    pages.write(options.folder, "catch-up", "How soon a replacement helps", about, [table], where)


if __name__ == "__main__":
    pages.run(main)
