"""Times a preemption of one machine, from SIGTERM to a complete backup in a folder, beside ``torch.save``.

    python -m benchmarks.faults.last_backup

The program takes about five minutes, and 5 GB of the disk.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks import pages
from stretto.experiments.benchmarks.tables import Section, machine

_SCRIPT: Final = """
import os, sys, time, torch
weights = torch.nn.ParameterList(torch.randn(int(sys.argv[1]) // 100) for _ in range(100))
optimizer = torch.optim.Adam(weights.parameters(), fused=True)
gradients = [torch.randn_like(x) for x in weights]
for step in range(1, 1_000_000):
    if step <= 2:
        for x, gradient in zip(weights, gradients):
            x.grad = gradient
    time.sleep(0.1)
    optimizer.step()
    optimizer.zero_grad()
    print("step", step, flush=True)
    if step == 3 and sys.argv[2] == "alone":
        begun = time.monotonic()
        with open("state.pt", "wb") as file:
            torch.save((weights.state_dict(), optimizer.state_dict()), file)
            file.flush()
            os.fsync(file.fileno())
        sys.exit(print("seconds", time.monotonic() - begun))
"""
_ABOUT: Final = (
    "The script has weights with the state of Adam, and steps of 0.1 s, for which sleep stands in. It gets SIGTERM "
    "some steps after its first backup. The saved run, the backup and the file of `torch.save` are on the same disk."
)
_STEPS_AFTER_BACKUP: Final = 30


def _time_alone(count: int, environ: dict[str, str]) -> float:
    with TemporaryDirectory() as folder:
        command = [sys.executable, "-c", _SCRIPT, str(count), "alone"]
        return float(subprocess.check_output(command, cwd=folder, env=environ, text=True).split()[-1])


def _time_joined(count: int, environ: dict[str, str]) -> float:
    with TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(_SCRIPT, encoding="utf-8")
        script = [sys.executable, "train.py", str(count), "joined"]
        command = [sys.executable, "-m", "stretto", "join", f"--backup=file://{folder}/runs", "--", *script]
        environ = environ | {"XDG_STATE_HOME": f"{folder}/state"}
        with subprocess.Popen(command, cwd=folder, env=environ, stdout=subprocess.PIPE, text=True) as job:
            assert job.stdout is not None
            steps = 0
            while steps < _STEPS_AFTER_BACKUP and job.stdout.readline():
                steps += any(Path(folder).glob("runs/*/1-*.json"))
            begun = time.time()
            job.terminate()
        return next(Path(folder).glob("runs/*/2-*.json")).stat().st_mtime - begun


def main() -> None:
    options = pages.parse(pages.make_parser(__doc__))
    where = machine()
    count, runs = (2_000_000, 1) if options.quick else (100_000_000, 3)
    environ = os.environ | {"OMP_NUM_THREADS": "1"}
    pairs = [(_time_alone(count, environ), _time_joined(count, environ)) for _ in range(runs)]
    names = ("`torch.save` and `fsync`", "SIGTERM to a complete backup")
    cells = tuple(
        (name, f"{median(times):.1f}", ", ".join(f"{one:.1f}" for one in times))
        for name, times in zip(names, zip(*pairs, strict=True), strict=True)
    )
    table = Section(title="", headers=(f"{count / 1e6:g} M weights", "seconds, median", "runs"), cells=cells)
    pages.write(options.folder, "last-backup", "The last backup of a preempted machine", _ABOUT, [table], where)


if __name__ == "__main__":
    pages.run(main)
