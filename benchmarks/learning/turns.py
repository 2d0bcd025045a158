"""Measures what turns cost a training whose learning rate is tuned for one machine.

    python -m benchmarks.learning.turns --data FOLDER

The folder holds fashion-mnist/, shakespeare/ and banking77/. It takes about 40 minutes. Each finished training is a
line of joined.jsonl, which learning.joined shares, and is not repeated. Delete the lines of turns after a change.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks import pages
from benchmarks.learning.joined import ALONE, LONG, SHORT, Losses, Recipe
from stretto.experiments.benchmarks.tables import Section, machine


class _Row(NamedTuple):
    recipe: Recipe
    ways: Sequence[str]
    seed: int = 0


_FOUR, _EIGHT, _EARLY = "4 turns", "8 turns", "4 early turns"
_LONG_ROWS: Final = (
    _Row(Recipe("long_cnn", 1), (_FOUR, _EIGHT, _EARLY, "joined turns")),
    _Row(Recipe("long_cnn", 1), (_FOUR,), seed=1),
    _Row(Recipe("plain_sgd", 1), (_FOUR, _EIGHT, "4 times the rate")),
    *(_Row(recipe, (_FOUR, _EIGHT) if recipe.name == "vae" else (_FOUR,)) for recipe in LONG),
)
_ABOUT: Final = (
    "Held-out losses of the tiny models in `recipes.py`, and their change against the script alone with the same seed."
    "\n\n`4 turns` and `8 turns`: one process emulates so many machines, which take turns after 2,000 steps and "
    "average their gradients without rounding. The optimizers get Stretto's settings. `4 early turns`: the same from "
    "the third step. `4 times the rate`: as `4 turns`, but SGD gets that rate and keeps its momentum. `joined turns`: "
    "`stretto join --local 4 --divide turns`. `epochs`: the same with `--divide epochs`."
)


def _make_table(title: str, rows: Sequence[_Row], losses: Losses) -> Section:
    columns = dict.fromkeys(way for row in rows for way in row.ways)
    cells = []
    for recipe, ways, seed in rows:
        alone = losses.of(recipe, ALONE, seed)
        changes = (f"{losses.of(recipe, way, seed) / alone - 1:+.1%}" if way in ways else "" for way in columns)
        cells.append((recipe.name, str(seed), f"{alone:.4g}", *changes))
    return Section(title=title, headers=("recipe", "seed", ALONE, *columns), cells=tuple(cells))


def main() -> None:
    parser = pages.make_parser(__doc__)
    parser.add_argument("--data", type=Path, default=os.environ.get("STRETTO_DATA"))
    options, where = pages.parse(parser), machine()
    if options.data is None:
        parser.error("name the folder of the data with --data")
    losses = Losses(options.data.resolve(), options.folder / "joined.jsonl")
    if options.quick:
        tables = [_make_table("", [_Row(Recipe("dense_tables", 0.7), [_EARLY])], losses)]
    else:
        tables = [
            _make_table("Long trainings", _LONG_ROWS, losses),
            _make_table("Short trainings", [_Row(recipe, (_EARLY, "epochs")) for recipe in SHORT], losses),
        ]
    pages.write(options.folder, "turns", "What machines learn in turns", _ABOUT, tables, where)


if __name__ == "__main__":
    pages.run(main)
