"""Reads pretrained word vectors in the text format of GloVe, word2vec and fastText: a word and its values in each line.

J. Pennington, R. Socher, C. Manning: GloVe: global vectors for word representation, EMNLP 2014.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from stretto.errors import DataError
from stretto.workloads.phases import phase

PATTERNS: Final = ("glove*.txt", "*.vec")
"""Usual names of files with word vectors."""


def find(folder: Path) -> Path | None:
    """Returns the first file in ``folder`` that is named like word vectors, ``glove*.txt`` or ``*.vec``."""
    return next((path for pattern in PATTERNS for path in sorted(folder.glob(pattern))), None)


def read(path: Path, words: Collection[str], most: int, key: Callable[[str], str]) -> dict[str, NDArray[np.float32]]:
    """Returns the vectors of ``words``, and of the first other words in the file until there are ``most``.

    Args:
        key: returns a word of the file as it is in ``words``. The first of several equal ones counts.

    Raises:
        DataError: the file cannot be read, or a line has another number of values than the first.
    """
    found, others = dict[str, NDArray[np.float32]](), dict[str, NDArray[np.float32]]()
    width = 0
    try:
        with path.open("rb") as file, phase(f"reading {path}", path.stat().st_size) as progress:
            for number, line in enumerate(file, 1):
                progress.done += len(line)
                fields = line.split() if not width else line.rstrip().rsplit(b" ", width)  # a word can contain spaces
                if number == 1 and len(fields) == 2:
                    continue  # the size of the table
                width = width or len(fields) - 1
                word = key(fields[0].decode("utf-8", "replace"))
                target = found if word in words else others
                if word not in target and (target is found or len(others) < most):
                    target[word] = _parse(fields[1:], width, f"{path}, line {number}")
    except OSError as e:
        raise DataError(f"cannot read {path}: {e.strerror}") from e
    if not width:
        raise DataError(f"{path} has no word vectors; get it again, or remove it")
    for word in list(others)[: max(0, most - len(found))]:
        found[word] = others[word]
    return found


def _parse(values: list[bytes], width: int, where: str) -> NDArray[np.float32]:
    try:
        vector = np.array([float(value) for value in values], np.float32)
    except ValueError:
        vector = np.empty(0, np.float32)
    if len(vector) != width or not width or not np.isfinite(vector).all():
        raise DataError(f"{where}: expected a word and {width} numbers separated by spaces")
    return vector
