"""``stretto predict RUN_OR_CHECKPOINT FILE``: writes the predictions of a model that ``stretto train`` has trained."""

from __future__ import annotations

import csv
import io
import json
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

import click

from stretto.cli import _event_logs
from stretto.cli._workload_help import encoding_option, use_option
from stretto.errors import DataError, UsageError

if TYPE_CHECKING:
    from stretto.workloads.base import Row
    from stretto.workloads.saved_model import SavedModel

FORMATS: Final = ("csv", "jsonl")
_FORMULA: Final = re.compile(r"\s*[-+=@].", re.DOTALL)
_NUMBER: Final = re.compile(r"[-+][\d.,]+([eE][-+]?\d+)?%?")


@click.command()
@click.argument("source", metavar="RUN_OR_CHECKPOINT")
@click.argument("file", metavar="FILE")
@click.option(
    "--output", "-o", metavar="PATH", default="-", help="File for the predictions. [default: standard output]"
)
@click.option(
    "--format",
    "form",
    type=click.Choice(FORMATS),
    help="CSV or JSON Lines. [default: from the extension of --output, or csv]",
)
@use_option
@encoding_option
def predict(source: str, file: str, output: str, form: str | None, use: Mapping[str, str]) -> None:
    """Write a trained model's predictions for the samples in FILE.

    RUN_OR_CHECKPOINT is a model file, a checkpoint directory of stretto train, or part of a run's name. For example,
    text means the newest run of that workload.

    FILE is like the training data, without labels: a table with a column text, or user and item; a text file; an image,
    an IDX file or a folder of images. The output keeps the rows and columns of FILE, and adds a prediction column. In
    CSV, text that looks like a spreadsheet formula is prefixed with '.

    \b
    stretto predict text new.csv -o predictions.csv
    stretto predict images holiday/ --format jsonl
    stretto predict checkpoints/reviews new.jsonl
    """
    path = Path(file)
    if not path.exists():
        raise DataError(f"{file} does not exist; name the file with the samples to predict")
    if output != "-" and (Path(output).is_dir() or not Path(output).absolute().parent.is_dir()):
        raise UsageError(f"--output {output}: give a file in a folder that exists")
    if Path(output).suffix.lower() in (".xlsx", ".xls", ".parquet"):
        raise UsageError(f"--output {output}: predictions are CSV or JSON Lines; give a name that ends with .csv")
    rows = _predict(_read_model(source), path, use)
    first = next(rows, None)
    if first is None:
        raise DataError(f"{file} has no samples to predict")
    form = form or ("jsonl" if Path(output).suffix.lower() in (".jsonl", ".ndjson", ".json") else "csv")
    with _open(output) as target:
        if form == "csv":
            writer = csv.writer(target, lineterminator="\n")
            writer.writerow(map(_cell, first))
            writer.writerows(map(_cell, row.values()) for row in chain([first], rows))
        else:
            for row in chain([first], rows):
                target.write(json.dumps(row, ensure_ascii=False, default=str) + "\n")


def _cell(value: Any) -> Any:
    """Returns a value for CSV, so that a spreadsheet keeps text as text.

    >>> [_cell(value) for value in ("=1+1", "-5 stars", "-5", -5, ["a"])]
    ["'=1+1", "'-5 stars", '-5', -5, '["a"]']
    """
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, default=str)
    if not isinstance(value, str):
        return value
    text = re.sub(r"\r\n?", "\n", value)  # the writer would not quote a carriage return, which ends a row
    return f"'{text}" if _FORMULA.match(text) and not _NUMBER.fullmatch(text) else text


def _read_model(source: str) -> SavedModel:
    from stretto.workloads import saved_model  # noqa: PLC0415  imports torch

    if "://" in source or (Path(source).is_dir() and not _is_only_a_run(source)):
        return saved_model.read_checkpoint(source)
    path = Path(source) if Path(source).is_file() else _event_logs.find_model(source)
    if path.suffix == _event_logs.POLICY:
        raise UsageError(f"a policy makes no predictions for files; load it with stable_baselines3.PPO.load('{path}')")
    return saved_model.read(path)


def _is_only_a_run(folder: str) -> bool:
    """Returns whether a folder without a checkpoint has the name of a workload that was trained, such as ``images``."""
    from stretto.checkpoint import CheckpointStorage  # noqa: PLC0415  imports torch

    return CheckpointStorage(folder).latest() is None and _event_logs.has_model(folder)


def _predict(saved: SavedModel, path: Path, use: Mapping[str, str]) -> Iterator[Row]:
    """Yields the rows of predictions."""
    from stretto import workloads  # noqa: PLC0415  imports torch
    from stretto.workloads.readers.choices import Choices  # noqa: PLC0415

    about = saved.description
    workload = workloads.get(about.workload).with_model(about.model).using(Choices(use))
    if workload.predict is None:
        raise UsageError(f"the workload {workload.name} makes no predictions for files")
    model = workload.model(about.model, **about.arguments)
    model.load_state_dict(saved.weights)
    model.eval()
    yield from workload.predict(model, path, about.metadata)


@contextmanager
def _open(output: str) -> Iterator[IO[str]]:
    if output == "-":
        if isinstance(sys.stdout, io.TextIOWrapper):  # the encoding of the locale may lack characters of the file
            sys.stdout.reconfigure(encoding="utf-8", errors="backslashreplace")
        yield sys.stdout
        sys.stdout.flush()
        return
    try:
        with Path(output).open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
            yield file
    except OSError as e:
        raise UsageError(f"--output {output}: {e.strerror}") from e
