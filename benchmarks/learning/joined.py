"""Trains unchanged scripts alone and under ``stretto join --local N``, and compares their held-out losses.

    python -m benchmarks.learning.joined --data FOLDER

The folder holds fashion-mnist/, shakespeare/ and banking77/. The scripts are in ``recipes.py`` and ``finetunings.py``.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from benchmarks import pages
from benchmarks.learning import recipes
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine

_SEEDS_ALONE: Final = 3
_FINETUNINGS: Final = ("smollm", "dpo")
_RESULT: Final = re.compile(r"^(?:0\| )?trained for (\S+) s to the held-out loss (\S+)", re.MULTILINE)


def _train(data: Path, recipe: str, machines: int, seed: int, divide: str) -> tuple[float, float, float]:
    """Return the held-out loss, the seconds of the first machine's loop, and the steps that have summed gradients."""
    launcher = (
        [sys.executable, "-m", "stretto", "join", f"--local={machines}", f"--divide={divide}", "--"]
        if machines > 1
        else []
    )
    module = f"{__package__}.{'finetunings' if recipe in _FINETUNINGS else 'recipes'}"
    command = [*launcher, sys.executable, "-m", module, str(data.resolve()), recipe, str(seed)]
    if recipe in _FINETUNINGS:
        command.append("{machine}" if launcher else "0")
    with TemporaryDirectory() as folder:
        environ = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
        done = subprocess.run(command, cwd=folder, env=environ, capture_output=True, text=True, check=False)
    if done.returncode or (found := _RESULT.search(done.stdout)) is None:
        raise ScriptFailed(f"{recipe} has failed on {machines} machines:\n{done.stderr}")
    print(*re.findall(r"(?m)^0\| stretto: (.*can use.*|.*cheaper.*)", done.stderr), sep="\n")
    print(f"{recipe}, {machines} machines, seed {seed}: loss {found[2]} in {found[1]} s", flush=True)
    summed = re.search(r"made local steps after step ([\d,]+)|shared ([\d,]+) steps.*all-reduced", done.stderr)
    return float(found[2]), float(found[1]), int((summed[1] or summed[2]).replace(",", "")) if summed else 0


def _compare(
    train: Callable[[str, int, int], Sequence[float]], recipe: str, counts: list[int], seeds: int
) -> list[str]:
    runs = [[train(recipe, count, seed) for count in (1, *counts)] for seed in range(seeds)]
    (alone, seconds, _), *joined = ([*map(median, zip(*column, strict=True))] for column in zip(*runs, strict=True))
    spread = [
        train(recipe, 1, seed)[0] for seed in range(seeds if recipe in _FINETUNINGS else max(seeds, _SEEDS_ALONE))
    ]
    cells = (
        f"{loss:.4g} ({loss / alone - 1:+.1%}), {taken:.0f} s" + f", {summed:.0f} summed" * bool(summed)
        for loss, taken, summed in joined
    )
    return [recipe, f"{alone:.4g}, {seconds:.0f} s", f"{min(spread):.4g} to {max(spread):.4g}", *cells]


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--recipes", nargs="+", choices=[*recipes.RECIPES, *_FINETUNINGS], default=[*recipes.RECIPES])
    parser.add_argument("--divide", choices=["epochs", "steps"], default="epochs")
    parser.add_argument("--machines", nargs="+", type=int, default=[2, 4, 8])
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    parser.add_argument("--resume", type=Path, help="a folder that keeps each result, so that none is measured twice")
    options, where = pages.parse(parser), machine()
    if options.data is None:
        parser.error("name the folder of the data with --data")
    names, counts, seeds = (["policy"], [2], 1) if options.quick else (options.recipes, options.machines, options.seeds)

    @cache
    def train(recipe: str, machines: int, seed: int) -> Sequence[float]:
        if options.resume is None:
            return _train(options.data, recipe, machines, seed, options.divide)
        if not (kept := options.resume / f"{options.divide}-{recipe}-{machines}-{seed}.json").exists():
            kept.write_text(json.dumps(_train(options.data, recipe, machines, seed, options.divide)))
        return list(json.loads(kept.read_text()))

    table = Section(
        title="Held-out loss and time, in the same epochs",
        about=f"Medians; seeds: {seeds}, and at least {_SEEDS_ALONE} for the range of a plain loop. "
        "The copies share the cores, so the times show no speedup. "
        "Shared steps sum their gradients for the stated number of steps, and are local steps after that.",
        headers=("recipe", "alone", "alone, all seeds", *(f"{count} machines" for count in counts)),
        cells=tuple(tuple(_compare(train, name, counts, seeds)) for name in names),
    )
    name = "joined" if options.divide == "epochs" else "joined-steps"
    pages.write(options.folder, name, "What joined machines learn", "", [table], where)


if __name__ == "__main__":
    pages.run(main)
