"""``shakespeare``: prediction of the next character in 1,115,394 characters of plays, or in a text of one's own.

The first nine tenths of the text are for training, the rest for testing. The text is divided into consecutive windows,
so an epoch predicts every character once.

Source: A. Karpathy, char-rnn, ``data/tinyshakespeare``; the text is in the public domain.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.errors import DataError
from stretto.workloads.base import Data, Examples, Row, Split, Workload
from stretto.workloads.download import Remote, Source, locate
from stretto.workloads.models import GPT
from stretto.workloads.readers.choices import log_use
from stretto.workloads.readers.files import read_text
from stretto.workloads.readers.parts import TRAIN, find_files, subfolder

CONTEXT = 64
VOCABULARY = 65
TRAINING = 15_685
TRAINED_SHARE = 0.9

SHAKESPEARE = Source(
    "shakespeare",
    (Remote("input.txt", 1115394, "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"),),
    ("https://raw.githubusercontent.com/karpathy/char-rnn/master/data/tinyshakespeare/",),
)


def find(path: Path | None) -> Path:
    """Returns the file with the text: ``path``, or the text file in this folder, or the downloaded plays."""
    if path is None:
        return locate(SHAKESPEARE) / "input.txt"
    folder = subfolder(path, "shakespeare")
    if (folder / "input.txt").is_file():
        return folder / "input.txt"
    first, *others = find_files(folder, (".txt", ".md", ".text"), roles=(TRAIN,)).train
    if others:
        raise DataError(f"{first} and {others[0].name} are both for training; join them, or name one file")
    return first


def load(path: Path | None = None) -> Data:
    """Returns windows of the text: 15,685 for training and 1,742 for testing, if it is Shakespeare's.

    A character is represented by its position among all characters that occur.

    Raises:
        DataError: the text cannot be read, or is too short.
    """
    path = find(path)
    text = unicodedata.normalize("NFC", read_text(path).replace("\r\n", "\n").replace("\r", "\n"))
    points, tokens = np.unique(np.frombuffer(text.encode("utf-32-le"), np.uint32), return_inverse=True)
    content = torch.from_numpy(tokens.astype(np.int64))
    at = int(TRAINED_SHARE * len(content))
    if len(content) - at <= CONTEXT:
        raise DataError(f"{path} has {len(content)} characters; give a text of at least {10 * (CONTEXT + 2)}")
    log_use(path, f"{len(content):,} characters, of which the last tenth is for testing")
    characters = "".join(map(chr, points.tolist()))
    return Data(
        windows(content[:at]),
        windows(content[at:]),
        {"vocabulary": len(characters)},
        metadata={"characters": characters},
    )


def windows(text: Tensor, context: int = CONTEXT) -> Split:
    """Returns inputs and targets, both ``[windows, context]``; the targets are one character ahead.

    >>> windows(torch.arange(8), context=3)
    (tensor([[0, 1, 2],
            [3, 4, 5]]), tensor([[1, 2, 3],
            [4, 5, 6]]))
    """
    whole = (len(text) - 1) // context * context
    return text[:whole].view(-1, context), text[1 : whole + 1].view(-1, context)


def loss(scores: Tensor, tokens: Tensor) -> Tensor:
    """Returns the mean cross entropy per character, for ``[batch, context, vocabulary]`` and ``[batch, context]``."""
    return functional.cross_entropy(scores.flatten(0, 1), tokens.flatten())


CONTINUED: Final = 100
"""Number of characters that are predicted for a text."""


def predict(model: nn.Module, path: Path, metadata: Mapping[str, Any]) -> Iterator[Row]:
    """Yields a continuation of each line of a text file, always the same.

    Characters that were not trained are skipped. A line without other characters gets no prediction.
    """
    characters = metadata["characters"]
    number = {character: i for i, character in enumerate(characters)}
    for line in unicodedata.normalize("NFC", read_text(path)).splitlines():
        given = [number[character] for character in line if character in number]
        if given:
            tokens = continue_text(model, torch.tensor([given]))[0, len(given) :]
            yield {"text": line, "prediction": "".join(characters[i] for i in tokens.tolist())}
        else:
            yield {"text": line, "prediction": None}


@torch.no_grad()
def continue_text(model: nn.Module, tokens: Tensor, count: int = CONTINUED) -> Tensor:
    """Returns ``[1, length]`` tokens with ``count`` more, drawn with the probabilities that the model predicts."""
    draw = torch.Generator().manual_seed(0)
    for _ in range(count):
        scores = model(tokens[:, -CONTEXT:])[:, -1]
        tokens = torch.cat([tokens, torch.multinomial(scores.softmax(-1), 1, generator=draw)], dim=1)
    return tokens


WORKLOAD: Final = Workload(
    name="shakespeare",
    about="1,115,394 characters of Shakespeare's plays, or your own text; the model predicts the next character",
    find=find,
    load=load,
    models={"gpt": partial(GPT, vocabulary=VOCABULARY, context=CONTEXT)},
    default_model="gpt",
    loss=loss,
    lr=1e-3,
    batch_size=64,
    epochs=2,
    fewest_steps=100,
    examples=Examples("begin.txt", "own.txt", "a text; the model learns to continue it"),
    predict=predict,
)
