"""``text``: classification of texts, such as questions by intent, or reviews by sentiment.

One's own file is a table with a column ``text`` and a column ``label``, or others of the usual names. A folder can
instead have a subfolder of ``.txt`` files for each class. A tenth of the texts is for testing, unless there are data
for testing. The default data are 13,083 questions of bank customers with 77 intents: I. Casanueva et al., "Efficient
intent detection with dual sentence encoders", arXiv:2003.04807 (CC BY 4.0).

The default model is that of :mod:`~stretto.workloads.ngrams`. The model ``words`` reads the words of a text, their
beginnings, and pairs of words, each hashed to a number. ``--model`` also takes a pretrained model of Hugging Face, by
name or path.
"""

from __future__ import annotations

import math
import re
import unicodedata
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.workloads import baselines, ngrams
from stretto.workloads.base import Data, Examples, Row, Workload
from stretto.workloads.download import Remote, Source, locate
from stretto.workloads.held_out import hold_out, warn_of_repeated
from stretto.workloads.models import WordBag
from stretto.workloads.phases import tracked
from stretto.workloads.predictions import beside_rows, most_likely, outputs, warn_of_unknown
from stretto.workloads.readers import texts as reader
from stretto.workloads.readers.choices import CHOSEN, NONE, Choices
from stretto.workloads.readers.files import shorten
from stretto.workloads.readers.parts import subfolder
from stretto.workloads.result import Baseline
from stretto.workloads.sequences import Sequences

BANKING: Final = Source(
    "banking77",
    (
        Remote("train.csv", 839073, "b06e26ac675513959a63135f11b94ea7786ed02da65db93a5650d8838cbc664b"),
        Remote("test.csv", 239961, "d12d6e3bc4c3103966ae786dc435913c0c563dfa328f5a3646d0e62cfeeb474d"),
    ),
    ("https://raw.githubusercontent.com/PolyAI-LDN/task-specific-datasets/master/banking_data/",),
)

BUCKETS: Final = 1 << 14
"""Number of different features of the model ``words``."""
MOST_WORDS: Final = 400
"""Words at the beginning of a text that are used."""
MOST_CHARACTERS: Final = 4000
"""Characters of these words that the default model uses."""

_BATCH_SIZE: Final = 250
_BASELINE_CHARACTERS: Final = 4_000_000
"""The baseline is fitted to texts of about this size at most, as it has only one core."""
_BASELINE_WEIGHTS: Final = 1 << 24

type Encode = Callable[[Sequence[str]], Sequences]
"""Returns the inputs of a model for texts."""
_IDEOGRAPH: Final = r"[\u3040-\u30ff\u3400-\u9fff]"
_WORD: Final = re.compile(rf"{_IDEOGRAPH}|\w+|[^\w\s]")
"""A word, a sign, or a character of Chinese or Japanese, which have no spaces."""
_SEPARATES: Final = "separates_ideographs"
"""Says in the metadata that such a character also ends a word. Models of earlier versions read 5星好评 as one word."""


def _separated(texts: list[str], separates: bool) -> list[str]:
    if not separates:
        return texts
    return [re.sub(f"(?={_IDEOGRAPH})", " ", unicodedata.normalize("NFKC", text)) for text in texts]


def encode(texts: Sequence[str]) -> Sequences:
    """Returns the inputs of the default model: the code points of each text's words, with spaces around them."""
    spaced = (f" {' '.join(_words(text))[:MOST_CHARACTERS]} ".encode("utf-32-le", "surrogatepass") for text in texts)
    return Sequences.of(
        (np.frombuffer(text, "<i4") for text in tracked(spaced, "encoding texts", len(texts))), np.int32
    )


def hash_words(texts: Sequence[str]) -> Sequences:
    """Returns the inputs of the model ``words``: three hashed features for each word."""
    return Sequences.of(map(_features, tracked(texts, "encoding texts", len(texts))), np.int32)


def _words(text: str) -> list[str]:
    return _WORD.findall(unicodedata.normalize("NFKC", text).replace("\u2019", "'").casefold())[:MOST_WORDS]


def _features(text: str) -> list[int]:
    words = _words(text)
    pairs = zip(["", *words], words, strict=False)
    return [bucket for before, word in pairs for bucket in (*_hash_word(word), _hash(f"{before} {word}"))]


@lru_cache(maxsize=1 << 16)
def _hash_word(word: str) -> tuple[int, int]:
    return _hash(word), _hash(f"{word[:4]}-")


def _hash(feature: str) -> int:
    return 1 + zlib.crc32(feature.encode("utf-8", "surrogatepass")) % (BUCKETS - 1)


def find(path: Path | None) -> Path:
    """Returns the file or the folder of the texts; downloads the default data if ``path`` is None."""
    return locate(BANKING) if path is None else subfolder(path, "text", BANKING.name)


def load(path: Path | None, choices: Choices = NONE) -> Data:
    """Returns the data of :func:`load_encoded` for the default model, with its vocabulary."""
    data = load_encoded(path, encode, choices)
    assert data.inputs is not None
    vocabulary = ngrams.vocabulary(_batches(data.inputs, data.train[0], "building the vocabulary"))
    size = {"ngrams": len(vocabulary["hashes"])}
    weights = {f"tf_idf.{name}": values for name, values in vocabulary.items()}
    return replace(
        data, model_arguments={**data.model_arguments, **size}, metadata={**data.metadata, **size}, weights=weights
    )


def _batches(inputs: Sequences, indices: Tensor, purpose: str) -> Iterator[Tensor]:
    return tracked(inputs.batches(_BATCH_SIZE, indices), purpose, math.ceil(len(indices) / _BATCH_SIZE))


def load_encoded(path: Path | None, encode: Encode, choices: Choices = NONE, *, has_tokenizer: bool = False) -> Data:
    """Returns the texts as inputs of a model; the targets are the classes in the order of their names.

    Raises:
        DataError: a file cannot be read, or it has no column with texts or classes.
    """
    separates = choices.trained.get(_SEPARATES, False) if choices.trained else not has_tokenizer
    train, test, choices = reader.read(find(path), _with_former_column(choices))
    texts = _separated(train.texts + (test.texts if test else []), separates)
    labels = train.labels + (test.labels if test else [])
    if test is not None:
        _check_labels(train, test)
    classes = sorted(set(labels))
    if not 1 < len(classes) <= max(2, len(train.labels) // 2):
        found = f"{len(classes)} different labels" if len(classes) > 1 else f"only the label {shorten(classes[0])!r}"
        raise DataError(
            f"{train.name}: {len(train.labels)} texts have {found}, so there is nothing to learn; give several texts "
            "for each of at least two labels, or name a table's column of labels with --use label=COLUMN"
        )
    number = {name: i for i, name in enumerate(classes)}
    y = torch.tensor([number[name] for name in labels])
    training, testing = hold_out(len(y)) if test is None else torch.arange(len(y)).tensor_split([len(train.texts)])
    if test is None:
        logger.info("%s: a random tenth of the texts (%d) is for testing", train.name, len(testing))
    trained, tested = ([texts[i] for i in part.tolist()] for part in (training, testing))
    warn_of_repeated(trained, tested, (test or train).name, "texts")
    return Data(
        (training, y[training]),
        (testing, y[testing]),
        {"classes": len(classes)},
        metadata={"classes": classes, CHOSEN: dict(choices.saved), _SEPARATES: separates},
        inputs=encode(texts),
        baseline=partial(_baseline, trained, y[training], tested, y[testing], len(classes)),
    )


def _with_former_column(choices: Choices) -> Choices:
    """Returns the choices with the column of the texts that an earlier version has saved."""
    column = choices.trained.get("column")
    return replace(choices, trained={**choices.trained, CHOSEN: {reader.TEXT.name: column}}) if column else choices


def _check_labels(train: reader.LabeledTexts, test: reader.LabeledTexts) -> None:
    """Logs a warning if the training data lack labels of the test data.

    Raises:
        DataError: they lack all.
    """
    known = set(train.labels)
    unknown = [name for name in test.labels if name not in known]
    if len(unknown) == len(test.labels):
        raise DataError(
            f"{test.name}: the training data have none of its labels, such as {shorten(unknown[0])!r}, but "
            f"{shorten(train.labels[0])!r}; write them alike, or name other data with --use test=NAME"
        )
    if unknown:
        counts = len(unknown), len(test.labels), shorten(unknown[0])
        logger.warning("%s: the training data lack the labels of %d of %d texts, such as %r", test.name, *counts)


def _baseline(texts: list[str], labels: Tensor, tested: list[str], truth: Tensor, classes: int) -> Baseline:
    """Returns the accuracy of linear SVMs on the TF-IDF of words and characters."""
    inputs = encode(texts)
    order = torch.randperm(len(texts), generator=torch.Generator().manual_seed(0))
    some = order[inputs.bounds.diff()[order].cumsum(0) <= _BASELINE_CHARACTERS]
    vocabulary = ngrams.vocabulary(
        _batches(inputs, some, "building the baseline's vocabulary"), _BASELINE_WEIGHTS // classes
    )
    tf_idf = ngrams.TfIdf(size := len(vocabulary["hashes"]))
    tf_idf.load_state_dict(vocabulary)
    bags = list(map(tf_idf, _batches(inputs, some, "computing the baseline's features")))
    weights = baselines.linear_svm(bags, labels[some], size, classes)
    scores = torch.cat([baselines.linear_scores(tf_idf(x), weights) for x in encode(tested).batches(_BATCH_SIZE)])
    part = f", fitted to {len(some):,} of the texts" if len(some) < len(texts) else ""
    return Baseline(f"TF-IDF with a linear SVM{part}", "accuracy", float((scores.argmax(1) == truth).double().mean()))


def predict(
    model: nn.Module, path: Path, metadata: Mapping[str, Any], encode: Encode = encode, choices: Choices = NONE
) -> Iterator[Row]:
    """Yields each row of a table, line of a ``.txt`` file, or such file of a folder, with the class of its text."""
    table, text = reader.read_unlabeled(path, _with_former_column(replace(choices, trained=metadata)))
    separates = metadata.get(_SEPARATES, False)
    if isinstance(model, ngrams.NgramClassifier):  # (the other models have no list of the words that they know)
        words = (word for row in table.rows for word in _words(*_separated([row[text]], separates)))
        warn_of_unknown(table.name, words, partial(_are_known, model))

    def classify(samples: list[list[str]]) -> Iterator[Row]:
        return most_likely(
            outputs(model, encode(_separated([text for (text,) in samples], separates))), metadata["classes"]
        )

    return beside_rows(table, [text], ("prediction", "score"), classify)


def _are_known(model: ngrams.NgramClassifier, words: list[str]) -> list[bool]:
    return torch.cat([model.tf_idf.knows(x) for x in encode(words).batches(_BATCH_SIZE)]).tolist()


def pretrained(name: str) -> Workload:
    """Returns the workload for a pretrained model of Hugging Face. Training takes minutes to hours on a processor."""
    from stretto.workloads import pretrained_text  # noqa: PLC0415  imports transformers

    return pretrained_text.adapt(WORKLOAD, name, partial(load_encoded, has_tokenizer=True), predict)


WORKLOAD: Final = Workload(
    name="text",
    about="13,083 questions of bank customers with 77 intents, or your own table with texts and labels",
    find=find,
    load=load,
    models={"ngrams": ngrams.NgramClassifier, "words": partial(WordBag, buckets=BUCKETS)},
    default_model="ngrams",
    loss=partial(functional.cross_entropy, label_smoothing=0.1),
    lr=1e-2,
    batch_size=128,
    epochs=8,
    fewest_steps=200,
    decays=True,
    examples=Examples(
        "new.csv",
        "own.csv",
        "a table (CSV, JSON, xlsx, Parquet) with the columns text and label, or a folder with a subfolder of .txt "
        "files for each class",
    ),
    predict=predict,
    pretrained=pretrained,
    variants={
        "words": {
            "load": partial(load_encoded, encode=hash_words),
            "predict": partial(predict, encode=hash_words),
            "loss": functional.cross_entropy,
            "epochs": 6,
            "fewest_steps": 0,
            "decays": False,
        }
    },
    roles=reader.ROLES,
)
