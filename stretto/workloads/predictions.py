"""What the predictions of several workloads have in common."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final

import torch
from torch import Tensor, nn

from stretto.core.logging import logger
from stretto.workloads.base import Row
from stretto.workloads.readers.files import counted, shorten
from stretto.workloads.readers.table import Table
from stretto.workloads.sequences import Sequences

_BATCH_SIZE: Final = 250
_CHUNK: Final = 10_000
"""Rows of a table that are encoded at once."""
_CHECKED_WORDS: Final = 5000


@torch.no_grad()
def outputs(model: nn.Module, inputs: Tensor | Sequences) -> Tensor:
    """Returns the output of the model for all inputs, computed in batches."""
    batches = inputs.split(_BATCH_SIZE) if isinstance(inputs, Tensor) else inputs.batches(_BATCH_SIZE)
    return torch.cat([model(batch) for batch in batches])


def most_likely(scores: Tensor, classes: Sequence[str]) -> Iterator[Row]:
    """Yields the name of the class with the highest score for each sample, and its share of the softmax.

    >>> list(most_likely(torch.tensor([[0.0, 0.0]]), ["cat", "dog"]))
    [{'prediction': 'cat', 'score': 0.5}]
    """
    best = scores.softmax(-1).max(-1)
    for score, index in zip(best.values.tolist(), best.indices.tolist(), strict=True):
        yield {"prediction": classes[index], "score": round(score, 4)}


def warn_of_unknown(name: str, words: Iterable[str], are_known: Callable[[list[str]], list[bool]]) -> None:
    """Logs a warning if the model knows hardly any of the first words of a file. Numbers and signs do not count."""
    some = list(islice((word for word in words if any(map(str.isalpha, word))), _CHECKED_WORDS))
    if not some:
        return
    known = are_known(some)
    if 10 * sum(known) <= len(some):
        logger.warning(
            f"{name}: the model does not know {known.count(False):,} of the first {counted(len(some), 'word')}, such "
            f"as {shorten(some[known.index(False)])!r}, so its predictions are guesses; check that the file has the "
            "language and the columns of the training data"
        )


def beside_rows(
    table: Table, columns: Sequence[int], names: Sequence[str], predict: Callable[[list[list[str]]], Iterable[Row]]
) -> Iterator[Row]:
    """Yields each row of a table with its prediction, which is empty if one of the ``columns`` is.

    Args:
        names: of the columns that a prediction has.
        predict: returns the predictions for the fields in ``columns`` of some rows.
    """
    samples = [[row[i] for i in columns] for row in table.rows]
    complete = list(filter(all, samples))
    if len(complete) < len(samples):
        logger.warning(
            "%s: no prediction for %s with empty input", table.name, counted(len(samples) - len(complete), "row")
        )
    found = (row for at in range(0, len(complete), _CHUNK) for row in predict(complete[at : at + _CHUNK]))
    for row, sample in zip(table.named_rows(names), samples, strict=True):
        yield {**row, **(next(found) if all(sample) else dict.fromkeys(names))}
