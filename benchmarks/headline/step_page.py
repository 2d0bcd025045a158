"""The runs of ``step_times.py``, and the page that shows them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from benchmarks import pages
from benchmarks.headline.step_recipes import RECIPES, count_weights
from benchmarks.headline.step_rows import ALONE, DDP_BEST, DDP_EXACT, DDP_FLOAT16, ROWS, SYSTEMS, Variant
from benchmarks.headline.train_paced import PLANNED_STEPS
from stretto.experiments.benchmarks.tables import NOT_MEASURED, Machine, Section, number

SEARCH: Final = "search"
"""Stands for the system in the runs that look for the best variant of DDP."""
_ABOUT: Final = (
    "The hosts are network namespaces of one machine. Each is pinned to one core; if there are more hosts than cores, "
    "they share them. The kernel's token bucket filter limits the links, which costs next to no CPU time and adds no "
    "latency. Many kernels lack netem, so a round trip is added by the emulator of `stretto lab`. That takes CPU time "
    "from the hosts: the notes give that of the whole command, divided by its steps.\n\n"
    f"Each script plans {PLANNED_STEPS:,} steps and stops early. A run gives the mean time of a step in its second "
    "half. All systems have the same total batch. DDP uses Gloo, without encryption. Stretto is `stretto join`, with "
    "no options or with `--strategy allreduce` and its codec. The systems of a row are interleaved.\n\n"
    "A training that names a GPU sleeps for the published step times of `gpu_pace`; the others really compute. It runs "
    "in slow motion: its steps and its links are slowed by the stated factor, so that the CPU's codec stands for the "
    "GPU's, and the time of a step is divided by that factor. What the CPU does during the backward pass overlaps the "
    "sleep, whereas a GPU would have to find time for it. Its matrices have only 64 rows, so PowerSGD sends more than "
    "for the real model."
)
_ABOUT_RATIOS: Final = (
    "Ratios of medians; a dash was not measured. The ceiling is a step with a free codec and no latency. It takes a "
    "host's part of the step alone, plus what the exchange takes beyond two thirds of that part. The exchange of N "
    "hosts takes 2 (N − 1) / N × weights × bits / rate."
)
_ABOUT_SEARCH: Final = (
    "One run each, which no other table counts. A variant is left out if its bytes alone need longer than the step of "
    "a better one. PowerSGD has rank 4. Like float16 and quantization, it changes the gradients; no loss is compared."
)


class Trial(Struct, frozen=True):
    """What one run trains, and how. Only DDP has a ``variant``."""

    row: str
    system: str
    steps: int
    variant: Variant | None = None


class Run(Struct, frozen=True):
    """The result of a trial.

    Attributes:
        milliseconds: the time of a step, divided by the factor of the slow motion.
        seconds, emulator_seconds: the time of the whole command, and the CPU time of the emulator.
        said: what ``stretto join`` has said of its choices.
        command, machine: the benchmark's command, and the machine when that began.
    """

    trial: Trial
    milliseconds: float
    seconds: float
    emulator_seconds: float
    said: tuple[str, ...]
    command: str
    machine: Machine


def select(runs: Sequence[Run], row: str, system: str) -> list[Run]:
    return [run for run in runs if (run.trial.row, run.trial.system) == (row, system)]


def _list_ratios(runs: Sequence[Run], row: str) -> Iterator[tuple[str, ...]]:
    times = {name: median(run.milliseconds for run in own) for name in SYSTEMS if (own := select(runs, row, name))}

    def divide(dividend: float | None, divisor: float | None, style: str = ".2f") -> str:
        return format(dividend / divisor, style) if dividend and divisor else NOT_MEASURED

    for name, step in times.items():
        system = SYSTEMS[name]
        if system.options is not None:
            yield (
                row,
                system.title,
                divide(step, times.get(DDP_EXACT)),
                f"{step - times[DDP_EXACT]:+.1f}" if DDP_EXACT in times else NOT_MEASURED,
                *(divide(times.get(other), step) for other in (ALONE, DDP_FLOAT16, DDP_BEST)),
                divide(system.bits and ROWS[row].time_ceiling(system.bits), step, ".0%"),
            )


def _list_times(runs: Sequence[Run], row: str) -> Iterator[tuple[str, ...]]:
    for name, system in SYSTEMS.items():
        if own := select(runs, row, name):
            times = [run.milliseconds for run in own]
            yield (
                row,
                system.title,
                f"{len(own)} × {own[0].trial.steps}",
                number(median(times)),
                f"{number(min(times))} to {number(max(times))}",
                number(median(run.seconds for run in own)),
                "; ".join(_list_notes(own)),
            )


def _list_notes(runs: Sequence[Run]) -> Iterator[str]:
    trial = runs[0].trial
    if trial.variant:
        yield str(trial.variant)
    yield from dict.fromkeys(line for run in runs for line in run.said)
    if ROWS[trial.row].round_trip_ms:
        yield f"emulator: {1000 * median(run.emulator_seconds for run in runs) / trial.steps:.1f} ms of CPU per step"


def _list_search(runs: Sequence[Run], row: str) -> Iterator[tuple[str, ...]]:
    if tries := sorted(select(runs, row, SEARCH), key=lambda run: run.milliseconds):
        yield row, "; ".join(f"{run.trial.variant}: {number(run.milliseconds)}" for run in tries)


def _list_setting(runs: Sequence[Run], name: str) -> Iterator[tuple[str, ...]]:
    row = ROWS[name]
    recipe = RECIPES[row.recipe]
    last = [run for run in runs if run.trial.row == name][-1]
    yield (
        name,
        f"{recipe.title}, {count_weights(row.recipe) / 1e6:.1f} M weights, batch of {recipe.batch_size}",
        f"{row.hosts} at {row.gigabits} Gbit/s" + f", round trip of {row.round_trip_ms} ms" * bool(row.round_trip_ms),
        f"{row.slow_motion} times" if recipe.pace else "none",
        f"`{last.command}`",
        str(last.machine.load),
    )


def make_sections(runs: Sequence[Run]) -> list[Section]:
    """Return the tables that have anything to show."""
    rows = [row for row in ROWS if any(run.trial.row == row for run in runs)]
    speedups = (f"speedup over {SYSTEMS[name].title}" for name in (ALONE, DDP_FLOAT16, DDP_BEST))
    sections = [
        Section(
            title="Ratios",
            about=_ABOUT_RATIOS,
            headers=("row", "system", "time over exact DDP's", "ms more", *speedups, "share of the ceiling"),
            cells=tuple(cells for row in rows for cells in _list_ratios(runs, row)),
        ),
        Section(
            title="Times",
            about="Medians over the runs. The seconds of a command include its startup, and any slow motion.",
            headers=("row", "system", "runs × steps", "ms per step", "range", "seconds of the command", "notes"),
            cells=tuple(cells for row in rows for cells in _list_times(runs, row)),
        ),
        Section(
            title="The variants of DDP",
            about=_ABOUT_SEARCH,
            headers=("row", "ms per step, by hook and bucket size"),
            cells=tuple(cells for row in rows for cells in _list_search(runs, row)),
        ),
        Section(
            title="The rows",
            headers=("row", "training", "hosts", "slow motion", "measured by", "load average before"),
            cells=tuple(cells for row in rows for cells in _list_setting(runs, row)),
        ),
    ]
    return [section for section in sections if section.cells]


def write(folder: Path, runs: Sequence[Run]) -> None:
    where = replace(runs[-1].machine, load=None)
    pages.write(folder, "step-times", "The time of a step on two and four hosts", _ABOUT, make_sections(runs), where)
