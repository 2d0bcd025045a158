"""Measures how many times as fast joined machines are as one, on an emulated network. Needs root.

    python -m benchmarks.rounds.speed

The script is ``busy.py``. Only the first host can be reached by the others. The case ``0.5B-bfloat16`` needs
about 25 GB of memory, and runs only if ``--cases`` names it.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks import pages
from benchmarks.rounds import busy, hosts
from stretto.experiments.benchmarks.tables import Section, machine
from stretto.lab import Laboratory


class Case(NamedTuple):
    """``seconds``: of a step on each host. ``steps``: of the script alone."""

    model: str
    seconds: tuple[float, ...]
    steps: int
    rate: str = "100mbit"
    delay: str = "20ms"


CASES: Final = {
    "30M": Case("30", (0.2, 0.2), 640),
    "100M": Case("100", (0.3, 0.3), 400),
    "30M-fast-link": Case("30", (0.2, 0.2), 320, "10gbit", "50us"),
    "3M-one-slow": Case("3", (0.1, 0.3), 240),
    "3M-eight": Case("3", (0.2,) * 8, 1280),
    "30M-eight": Case("30", (1.0,) * 8, 640),
    "LoRA-7B": Case("LoRA-7B", (0.5, 0.5), 320),
    "ResNet-50": Case("ResNet-50", (0.2, 0.2), 640),
    "0.5B-bfloat16": Case("0.5B-bfloat16", (2.0, 2.0), 320, "1gbit"),
}
_STEPS_ALONE: Final = 32


def _memory_of_stretto(lab: Laboratory, host: int) -> float:
    """Return the MB of all processes of a host but the script, without files."""
    total = 0
    for pid in lab.processes(host):
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8").split("\0")[1:2] != [busy.__file__]:
                sizes = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="ascii")
                total += sum(map(int, re.findall(r"Pss_(?:Anon|Shmem): +(\d+)", sizes)))
    return total * 1024 / 1e6


def _read_time(output: str) -> tuple[int, float]:
    steps, seconds = re.findall(r"(\d+) steps took (\S+) s", output)[0]
    return int(steps), float(seconds)


def _measure_alone(case: Case) -> float:
    """Return the seconds of a step of the first host's script, without Stretto."""
    command = [sys.executable, busy.__file__, case.model, str(case.seconds[0]), str(_STEPS_ALONE)]
    steps, seconds = _read_time(subprocess.check_output(command, env=os.environ | {"OMP_NUM_THREADS": "1"}, text=True))
    return seconds / steps


def _measure(case: Case) -> tuple[float, float, float]:
    """Return the part of its time that the first script computes, the speedup, and the peak memory."""
    arguments = [
        [f"--share={1 / seconds}", "--", sys.executable, busy.__file__, *map(str, (case.model, seconds, case.steps))]
        for seconds in case.seconds
    ]
    arguments[0].insert(0, "--divide=epochs")
    memory: list[float] = []
    with Laboratory(len(arguments), rate=case.rate, delay=case.delay) as lab:
        for pair in combinations(range(1, lab.hosts), 2):
            lab.cut(*pair)
        output = hosts.join(lab, arguments, lambda: memory.append(_memory_of_stretto(lab, 0)))
    print(output, flush=True)
    (steps, total), step = _read_time(output), _measure_alone(case)
    return steps * step / total, case.steps * step / total, max(memory)


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument(
        "--cases", nargs="+", choices=CASES, default=[name for name in CASES if name != "0.5B-bfloat16"]
    )
    parser.add_argument("--runs", type=int, default=3)
    options, where = pages.parse(parser), machine()
    cases = [Case("1", (0.05, 0.05), 64)] if options.quick else [CASES[name] for name in options.cases]
    runs, rows = [[*map(_measure, cases)] for _ in range(1 if options.quick else options.runs)], []
    for case, results in zip(cases, zip(*runs, strict=True), strict=True):
        computes, speedup, memory = map(median, zip(*results, strict=True))
        step = " and ".join(map(str, dict.fromkeys(case.seconds)))
        setting = (
            case.model if case.model in busy.MODELS else f"{case.model} M",
            str(len(case.seconds)),
            f"{case.rate}, {case.delay}",
            f"{case.steps} of {step} s",
        )
        rows.append((*setting, f"{computes:.0%}", f"{speedup:.2f}", f"{memory:,.0f}"))
    table = Section(
        title="From the first step to the final model",
        about=(
            f"Medians; runs: {len(runs)}. Steps sleep, and all hosts share the cores. The time alone is computed from "
            f"{_STEPS_ALONE} steps without Stretto. The memory is the peak of Stretto's processes on the first host."
        ),
        headers=("weights", "hosts", "link", "steps alone", "computing", "times as fast", "memory, MB"),
        cells=tuple(rows),
    )
    pages.write(options.folder, "speed", "The speed of joined machines", "", [table], where)


if __name__ == "__main__":
    pages.run(main)
