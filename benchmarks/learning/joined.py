"""Measures what each way of ``stretto join`` costs a training whose learning rate is tuned for one machine.

    python -m benchmarks.learning.joined --data FOLDER

The folder holds fashion-mnist/, shakespeare/ and banking77/. It takes about three hours. Each finished training
is a line of joined.jsonl, and is not repeated. Delete that file after a change.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from msgspec import Struct

from benchmarks import pages
from benchmarks.finished_runs import FinishedRuns
from stretto.errors import ScriptFailed
from stretto.experiments.benchmarks.tables import Section, machine


class Recipe(NamedTuple):
    """A function of ``recipes.py``, with factors on its learning rate and on its epochs."""

    name: str
    rate: float
    epochs: int = 1


class Way(NamedTuple):
    """``script``: a key of ``WAYS`` in ``tuned.py``. ``options``: those of ``stretto join``, if that runs it."""

    script: str = "plain"
    options: tuple[str, ...] = ()


class Result(Struct, frozen=True):
    recipe: Recipe
    way: str
    seed: int
    loss: float


ALONE: Final = "alone"
WAYS: Final = {
    ALONE: Way(),
    "rounded": Way("rounded"),
    "DDP": Way("ddp"),
    "epochs": Way(options=("--local=4", "--divide=epochs")),
    "local steps": Way("own_gradients", ("--local=4", "--divide=steps")),
    "8 bits": Way(options=("--local=4", "--strategy=allreduce(codec=scaled_int8)")),
    "4 bits": Way(options=("--local=4", "--strategy=allreduce(codec=scaled_int4)")),
    "4 turns": Way("turns"),
    "8 turns": Way("eight_turns"),
    "4 early turns": Way("early_turns"),
    "4 times the rate": Way("linear_turns"),
    "joined turns": Way(options=("--local=4", "--divide=turns")),
}
_MUON_REGRESSION: Final = Recipe("muon_regression", 8)
SHORT: Final = (
    Recipe("bert", 2),
    Recipe("lora", 30),
    Recipe("gpt", 8),
    Recipe("muon", 1),
    _MUON_REGRESSION,
    Recipe("lstm", 8),
    Recipe("post_norm", 1),
    Recipe("batch_norm", 10),
    Recipe("vae", 3),
    Recipe("policy", 10),
    Recipe("sparse_tables", 0.5),
    Recipe("dense_tables", 0.7),
    Recipe("word2vec", 2),
    Recipe("bag", 2),
    Recipe("tabular", 8),
)
LONG: Final = (Recipe("gpt", 8, 8), Recipe("lstm", 4, 11), Recipe("vae", 2, 11))
_WITH_ALL_WAYS: Final = ("lstm", "post_norm", "sparse_tables")
"""Only these also run with local steps, which take the most time."""
_WITH_THREE_SEEDS: Final = {
    Recipe("bert", 2): ("rounded",),
    Recipe("lora", 30): ("rounded",),
    _MUON_REGRESSION: ("8 bits", "4 bits"),
}
"""The recipes that rounding seems to harm, with the ways that are repeated."""
_ABOUT: Final = (
    "Held-out losses of the tiny models in `recipes.py`, and their change against the script alone with the same seed. "
    "`rate` is the factor on the recipe's learning rate. The last table shows that it suits the script alone. "
    "All schedules fall at the end.\n\n"
    "There are four machines. `rounded`: replicas in one process compute a slice of each "
    "batch, and round their gradients and the sum to 4 bits, or to 8 with Muon. `DDP`: ranks in one process have a "
    "batch each, and Adam has twice its rate. `epochs`: `stretto join --local 4 --divide epochs`. `local steps`: the "
    "same with `--divide steps`, for a script whose gradients cannot be all-reduced. A slow network would lengthen the "
    "interval of these two ways, which costs quality. `8 bits` and `4 bits`: `stretto join --local 4` with that codec."
)


def _train(data: Path, recipe: Recipe, way: Way, seed: int) -> float:
    launcher = [sys.executable, "-m", "stretto", "join", *way.options, "--"] if way.options else []
    script = [sys.executable, "-m", f"{__package__}.tuned", str(data), *map(str, recipe), str(seed), way.script]
    environ = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
    with TemporaryDirectory() as folder:
        done = subprocess.run(launcher + script, cwd=folder, env=environ, capture_output=True, text=True, check=False)
    if done.returncode or (found := re.search(r"held-out loss (\S+)", done.stdout)) is None:
        raise ScriptFailed(f"{recipe} has failed with {way}:\n{done.stderr}")
    print(recipe, way, seed, found[0], *re.findall(r"(?m)^0\| stretto: (.*cheaper.*)", done.stderr), flush=True)
    return float(found[1])


class Losses:
    """Makes the trainings that a file lacks."""

    def __init__(self, data: Path, file: Path) -> None:
        self._data = data
        self._finished = FinishedRuns(file, Result)

    def of(self, recipe: Recipe, way: str, seed: int = 0) -> float:
        known = {(one.recipe, one.way, one.seed): one.loss for one in self._finished.all}
        if (loss := known.get((recipe, way, seed))) is None:
            loss = _train(self._data, recipe, WAYS[way], seed)
            self._finished.add(Result(recipe, way, seed, loss))
        return loss


def _is_measured(recipe: Recipe, way: str) -> bool:
    if way == "rounded":
        # Slices of the first would have other statistics. The matrices of the second are too small to be rounded.
        return recipe.name not in ("batch_norm", "tabular")
    return way in ("DDP", "epochs") or recipe.name in _WITH_ALL_WAYS


def _make_table(title: str, recipes: Sequence[Recipe], ways: Sequence[str], losses: Losses) -> Section:
    rows = []
    for recipe in recipes:
        alone = losses.of(recipe, ALONE)
        changes = (f"{losses.of(recipe, x) / alone - 1:+.1%}" if _is_measured(recipe, x) else "" for x in ways)
        rows.append((recipe.name, f"{recipe.rate:g}", f"{alone:.4g}", *changes))
    return Section(title=title, headers=("recipe", "rate", ALONE, *ways), cells=tuple(rows))


def _compare_seeds(losses: Losses) -> Section:
    rows = []
    for recipe, ways in _WITH_THREE_SEEDS.items():
        alone = [losses.of(recipe, ALONE, seed) for seed in range(3)]
        rows.append((recipe.name, ALONE, *(f"{loss:.4g}" for loss in alone)))
        for way in ways:
            changes = (f"{losses.of(recipe, way, seed) / loss - 1:+.1%}" for seed, loss in enumerate(alone))
            rows.append((recipe.name, way, *changes))
    return Section(title="Rounding, by seed", headers=("recipe", "way", "0", "1", "2"), cells=tuple(rows))


def _compare_rates(losses: Losses) -> Section:
    rows = []
    for recipe in (*SHORT, *LONG):
        others = (losses.of(recipe._replace(rate=factor * recipe.rate), ALONE) for factor in (0.5, 2))
        changes = (f"{loss / losses.of(recipe, ALONE) - 1:+.1%}" for loss in others)
        rows.append((f"{recipe.name}, long" if recipe in LONG else recipe.name, f"{recipe.rate:g}", *changes))
    headers = ("recipe", "rate", "half the rate", "twice the rate")
    return Section(title="The script alone at other rates", headers=headers, cells=tuple(rows))


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options, where = pages.parse(parser), machine()
    if options.data is None:
        parser.error("name the folder of the data with --data")
    losses = Losses(options.data.resolve(), options.folder / "joined.jsonl")
    if options.quick:
        tables = [_make_table("", [Recipe("dense_tables", 0.7)], ["epochs"], losses)]
    else:
        tables = [
            _make_table("Short trainings", SHORT, ["rounded", "DDP", "epochs", "local steps"], losses),
            _make_table("20,000 steps or more", LONG, ["DDP", "epochs"], losses),
            _compare_seeds(losses),
            _compare_rates(losses),
        ]
    pages.write(options.folder, "joined", "What joined machines learn", _ABOUT, tables, where)


if __name__ == "__main__":
    pages.run(main)
