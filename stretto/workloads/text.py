"""``text``: classification of texts, such as questions by intent, or reviews by sentiment.

One's own file is CSV or JSON Lines with a column ``text`` and a column ``label``, or others of the usual names. A tenth
of the rows is for testing, unless a folder with a training and a test file is given. The default data are 13,083
questions of bank customers with 77 intents: I. Casanueva et al., "Efficient intent detection with dual sentence
encoders", arXiv:2003.04807 (CC BY 4.0).

The default model reads the words of a text, their beginnings, and pairs of words, each hashed to a number. So it needs
no vocabulary. ``--model`` also takes a pretrained model of Hugging Face, by name or path.
"""

from __future__ import annotations

import re
import unicodedata
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads.base import Data, Examples, Row, Workload
from stretto.workloads.download import Remote, Source, locate
from stretto.workloads.files import (
    Table,
    find_parts,
    hold_out,
    read_table,
    read_text,
    shorten,
    subfolder,
    warn_of_repeated,
)
from stretto.workloads.models import WordBag
from stretto.workloads.predictions import most_likely, outputs

BANKING: Final = Source(
    "banking77",
    (
        Remote("train.csv", 839073, "b06e26ac675513959a63135f11b94ea7786ed02da65db93a5650d8838cbc664b"),
        Remote("test.csv", 239961, "d12d6e3bc4c3103966ae786dc435913c0c563dfa328f5a3646d0e62cfeeb474d"),
    ),
    ("https://raw.githubusercontent.com/PolyAI-LDN/task-specific-datasets/master/banking_data/",),
)
SUFFIXES: Final = (".csv", ".tsv", ".jsonl", ".ndjson", ".json", ".txt")
TEXTS: Final = (
    *("text", "sentence", "question", "review", "comment", "message", "utterance", "content", "body", "tweet"),
    *("query", "document", "description", "phrase", "input"),
)
"""Usual names of the column with the texts."""
TITLES: Final = ("title", "headline")
"""Names of a column that has the texts if no other one does."""
NO_TEXTS: Final = ("id", "index", "number", "date", "time", "count", "length", "language", "author", "url", "link")
"""Words in the names of other columns, such as ``document_id``."""
LABELS: Final = (
    *("label", "category", "class", "intent", "target", "sentiment", "topic", "tag", "type", "polarity"),
    *("stars", "rating", "score", "overall", "output"),
)
"""Usual names of the column with the classes."""

BUCKETS: Final = 1 << 14
"""Number of different features of the default model."""
MOST_FEATURES: Final = 1200
"""Features of a text that are used: those of its first 400 words."""

Encode: TypeAlias = Callable[[Sequence[str]], Tensor]
"""Returns the inputs of a model for texts."""
_WORD: Final = re.compile(r"[\u3040-\u30ff\u3400-\u9fff]|\w+|[^\w\s]")
"""A word, a sign, or a character of Chinese or Japanese, which have no spaces."""


def encode(texts: Sequence[str]) -> Tensor:
    """Returns the hashed features of texts, int32 ``[n, length]``, with zeros at the end of shorter ones."""
    found = [_features(text) for text in texts]
    result = np.zeros((len(found), max(map(len, found), default=1)), np.int32)
    for row, features in zip(result, found, strict=True):
        row[: len(features)] = features
    return torch.from_numpy(result)


def _features(text: str) -> list[int]:
    words = _WORD.findall(unicodedata.normalize("NFKC", text).replace("\u2019", "'").casefold())[: MOST_FEATURES // 3]
    pairs = zip(["", *words], words, strict=False)
    return [bucket for before, word in pairs for bucket in (*_hash_word(word), _hash(f"{before} {word}"))]


@lru_cache(maxsize=1 << 16)
def _hash_word(word: str) -> tuple[int, int]:
    return _hash(word), _hash(f"{word[:4]}-")


def _hash(feature: str) -> int:
    return 1 + zlib.crc32(feature.encode("utf-8", "surrogatepass")) % (BUCKETS - 1)


def find(path: Path | None) -> Path:
    """Returns the file or the folder of the texts; downloads the default data if ``path`` is None."""
    if path is None:
        return locate(BANKING)
    found = subfolder(path, "text", BANKING.name)
    find_parts(found, SUFFIXES)
    return found


def load(path: Path | None, encode: Encode = encode) -> Data:
    """Returns the texts as inputs of a model; the targets are the classes in the order of their names.

    Raises:
        DataError: a file cannot be read, or it has no column with texts or classes.
    """
    train, test = find_parts(find(path), SUFFIXES)
    texts, labels, column = read(train)
    tested = read(test) if test is not None else None
    if tested is not None:
        _check_labels(labels, tested[1], test)
    classes = sorted(set(labels).union(tested[1] if tested else ()))
    if not 1 < len(classes) <= max(2, len(labels) // 2):
        raise DataError(
            f"{train}: {len(labels)} texts have {len(classes)} different labels, so there is nothing to learn; check "
            "the column of the labels"
        )
    number = {name: i for i, name in enumerate(classes)}
    x, y = encode(texts), torch.tensor([number[name] for name in labels])
    if tested is None:
        training, testing = hold_out(len(y))
        tested_texts, trained_texts = ([texts[i] for i in part.tolist()] for part in (testing, training))
        data = (x[training], y[training]), (x[testing], y[testing])
    else:
        tested_texts, trained_texts = tested[0], texts
        data = (x, y), (encode(tested[0]), torch.tensor([number[name] for name in tested[1]]))
    warn_of_repeated(trained_texts, tested_texts, test or train, "texts")
    return Data(*data, {"classes": len(classes)}, metadata={"classes": classes, "column": column})


def _check_labels(trained: Collection[str], tested: Sequence[str], path: Path | None) -> None:
    """Logs a warning if the training data lack labels of the test data.

    Raises:
        DataError: they lack all.
    """
    known = set(trained)
    unknown = [name for name in tested if name not in known]
    if unknown and len(unknown) == len(tested):
        raise DataError(
            f"{path}: the training data have none of its labels, such as {shorten(unknown[0])!r}, but "
            f"{shorten(next(iter(trained), ''))!r}; write them alike"
        )
    if unknown:
        logger.warning(
            "%s: the training data lack the labels of %d of %d texts, such as %r",
            path,
            len(unknown),
            len(tested),
            shorten(unknown[0]),
        )


def read(path: Path) -> tuple[list[str], list[str], str]:
    """Returns the texts and their labels, and the name of the column with the texts, which is empty without names.

    Rows without a text or a label are left out, and a message says so.
    """
    table = read_table(path)
    rows, text, label = _find_columns(table)
    complete = [row for row in rows if row[text] and row[label]]
    if len(complete) < len(rows):
        logger.warning("%s: %d rows without a text or a label are left out", path, len(rows) - len(complete))
    return (
        [row[text] for row in complete],
        [unicodedata.normalize("NFC", row[label]) for row in complete],
        table.header[text] if len(rows) == len(table.rows) else "",
    )


def _find_columns(table: Table) -> tuple[list[list[str]], int, int]:
    """Returns the rows with data, and the indices of the columns with texts and labels.

    If two columns have other names or none, the one with fewer different values has the labels.
    """
    label = table.find(LABELS)
    candidates = [table.find(names, NO_TEXTS) for names in (TEXTS, TITLES)]
    text = next((column for column in candidates if column not in (None, label)), None)
    if text is not None and label is not None:
        if len(table.header) > 2:
            logger.info("%s: texts are in column %r, labels in %r", table.name, table.header[text], table.header[label])
        return table.rows, text, label
    if len(table.header) != 2:
        if text is None:
            table.column("text", ())
        table.column("label", LABELS)
    first, second = (len({row[i] for row in table.rows}) for i in range(2))
    label = 0 if first < second else 1
    unnamed = table.header[label] in {row[label] for row in table.rows}
    logger.warning("%s: the labels are taken from column %d, the texts from the other one", table.name, label + 1)
    return ([list(table.header)] if unnamed else []) + table.rows, 1 - label, label


def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any], encode: Encode = encode) -> Iterator[Row]:
    """Yields the predicted class of each text in a table, or of each line of a ``.txt`` file."""
    if path.suffix.lower() == ".txt":
        texts = [line.strip() for line in read_text(path).splitlines() if line.strip()]
    else:
        table = read_table(path, needs_rows=False)
        names = (metadata["column"], *TEXTS, *TITLES)
        if len(table.header) > 1:
            texts = table.column("text", names, NO_TEXTS)
        else:  # a list of texts, perhaps below the name of the column
            is_named = table.header[0].casefold() in map(str.casefold, names)
            texts = [row[0] for row in (table.rows if is_named else table.all_rows())]
    for begin in range(0, len(texts), _CHUNK):
        some = texts[begin : begin + _CHUNK]
        rows = most_likely(outputs(model, encode(some)), metadata["classes"])
        yield from ({"text": text, **row} for text, row in zip(some, rows, strict=True))


_CHUNK: Final = 10_000
"""Texts that are encoded at once for predictions."""


def pretrained(name: str) -> Workload:
    """Returns the workload for a pretrained model of Hugging Face. Training takes minutes to hours on a processor."""
    from stretto.workloads import pretrained_text  # noqa: PLC0415  imports transformers

    return pretrained_text.adapt(WORKLOAD, name, load, predict)


WORKLOAD: Final = Workload(
    name="text",
    about="13,083 questions of bank customers with 77 intents, or your own CSV or JSON Lines with texts and labels",
    find=find,
    load=load,
    models={"words": partial(WordBag, buckets=BUCKETS)},
    default_model="words",
    loss=functional.cross_entropy,
    lr=1e-2,
    batch_size=128,
    epochs=6,
    examples=Examples("new.csv", "own.csv", "CSV or JSON Lines with the columns text and label"),
    predict=predict,
    pretrained=pretrained,
)
