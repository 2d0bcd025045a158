"""Fine-tunes pretrained models of Hugging Face for the classification of texts. It needs the extra ``transformers``."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.workloads.base import Data, Row, Workload
from stretto.workloads.pretrained import SETTINGS, load_tokenizer
from stretto.workloads.sequences import Sequences

MOST_TOKENS: Final = 256
"""Tokens of a text that are used."""


def adapt(workload: Workload, name: str, load: Callable[..., Data], predict: Callable[..., Iterator[Row]]) -> Workload:
    """Returns ``workload`` with a pretrained model and the settings that are usual for fine-tuning.

    Args:
        name: see :func:`load_tokenizer`, also for the errors.
        load, predict: those of the workload, which take the argument ``encode``: a function from texts to tokens.
    """
    tokenizer = load_tokenizer(workload, name)
    encode = partial(_encode, tokenizer)
    return replace(
        workload,
        load=partial(load, encode=encode),
        predict=partial(predict, encode=encode),
        models={name: partial(PretrainedClassifier, name, padding=int(tokenizer.pad_token_id))},
        default_model=name,
        loss=functional.cross_entropy,
        batch_size=32,
        **SETTINGS,
    )


def _encode(tokenizer: Any, texts: Sequence[str]) -> Sequences:
    """Returns the tokens of texts."""
    found = tokenizer(list(texts), truncation=True, max_length=min(MOST_TOKENS, tokenizer.model_max_length))
    return Sequences.of(found["input_ids"], np.int64, int(tokenizer.pad_token_id))


class PretrainedClassifier(nn.Module):
    """A pretrained model with a new layer that returns scores of the classes.

    Args:
        name: name or folder of the model.
        padding: the token that pads shorter texts.
    """

    def __init__(self, name: str, classes: int, padding: int) -> None:
        from transformers import AutoModelForSequenceClassification  # noqa: PLC0415  an optional package

        super().__init__()
        self.padding = padding
        self.model = AutoModelForSequenceClassification.from_pretrained(
            name,
            local_files_only=Path(name).is_dir(),
            num_labels=classes,
            pad_token_id=padding,
            ignore_mismatched_sizes=True,
            dtype=torch.float32,
        )

    def forward(self, tokens: Tensor) -> Tensor:
        mask = tokens != self.padding
        longest = int(mask.sum(1).max())
        scores: Tensor = self.model(input_ids=tokens[:, :longest], attention_mask=mask[:, :longest].long()).logits
        return scores
