"""Fine-tunes pretrained models of Hugging Face that tag the words of a sentence. It needs the extra ``transformers``.

The model reads the tokens of all words, and each word gets the tag that follows from its first token: J. Devlin et al.,
BERT, 2019, section 5.3. A conditional random field is on top, as for the other taggers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from stretto.errors import UsageError
from stretto.workloads.base import Data, Row, Workload
from stretto.workloads.pretrained import SETTINGS, load_tokenizer
from stretto.workloads.sequences import Sequences
from stretto.workloads.taggers import potentials

MOST_TOKENS: Final = 512
_OTHER, _FIRST = 1, 2
"""Marks of tokens; 0 is padding. The first token of each word has its own."""


def adapt(workload: Workload, name: str, load: Callable[..., Data], predict: Callable[..., Iterator[Row]]) -> Workload:
    """Returns ``workload`` with a pretrained model and the settings that are usual for fine-tuning.

    Args:
        name: see :func:`load_tokenizer`, also for the errors.
        load, predict: those of the workload, which take the argument ``encode``: a function from sentences and metadata
            to the inputs of the model.
    """
    tokenizer = load_tokenizer(workload, name)
    encode = partial(encode_tokens, tokenizer)
    return replace(
        workload,
        load=partial(load, encode=encode),
        predict=partial(predict, encode=encode),
        models={name: partial(PretrainedTagger, name)},
        default_model=name,
        **SETTINGS,
    )


def encode_tokens(tokenizer: Any, sentences: Sequence[Sequence[str]], metadata: Mapping[str, Any]) -> Sequences:
    """Returns tokens and their marks, int32 ``[length, 2]`` for each sentence.

    Raises:
        UsageError: the model reads fewer tokens than the longest sentence has words.
    """
    words = list(dict.fromkeys(word for sentence in sentences for word in sentence))
    found = tokenizer([f" {word}" for word in words], add_special_tokens=False)["input_ids"]
    unknown = tokenizer.unk_token_id if tokenizer.unk_token_id is not None else tokenizer.eos_token_id
    tokens = {word: ids or [unknown] for word, ids in zip(words, found, strict=True)}
    before, after = _special_tokens(tokenizer)
    room = min(MOST_TOKENS, tokenizer.model_max_length) - len(before) - len(after)
    longest = max(map(len, sentences))
    if longest > room:
        raise UsageError(
            f"--model {tokenizer.name_or_path} reads {room} tokens, but a sentence has {longest} words; take another"
        )
    rows = []
    for sentence in sentences:
        # Most words have one or two tokens. The rest of longer ones is left out where a sentence would be too long.
        most = MOST_TOKENS if sum(len(tokens[word]) for word in sentence) <= room else room // len(sentence)
        row = [(token, _OTHER) for token in before]
        for word in sentence:
            first, *others = tokens[word][:most]
            row += [(first, _FIRST), *((token, _OTHER) for token in others)]
        rows.append([*row, *((token, _OTHER) for token in after)])
    return Sequences.of(rows, np.int32)


def _special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Returns the tokens that the model expects before and after a text."""
    whole, plain = (tokenizer("a", add_special_tokens=special)["input_ids"] for special in (True, False))
    at = next((i for i in range(len(whole)) if whole[i : i + len(plain)] == plain), 0)
    return whole[:at], whole[at + len(plain) :]


class PretrainedTagger(nn.Module):
    """A pretrained encoder with a new CRF on top. Its output is that of :class:`~.taggers.Tagger`.

    Args:
        name: name or folder of the model.
    """

    def __init__(self, name: str, tags: int) -> None:
        from transformers import AutoModel  # noqa: PLC0415  an optional package

        super().__init__()
        self.model = AutoModel.from_pretrained(name, local_files_only=Path(name).is_dir(), dtype=torch.float32)
        self.dropout = nn.Dropout(0.1)
        self.scores = nn.Linear(self.model.config.hidden_size, tags)
        self.transitions = nn.Parameter(torch.zeros(tags, tags))

    def forward(self, x: Tensor) -> Tensor:
        x = x[:, : int((x[..., 1] != 0).sum(1).max())].long()
        tokens, marks = x.unbind(2)
        states = self.model(input_ids=tokens, attention_mask=(marks != 0).long()).last_hidden_state
        is_first = marks == _FIRST
        lengths = is_first.sum(1)
        places = (~is_first).int().argsort(dim=1, stable=True)[:, : int(lengths.max())]
        words = states.gather(1, places.unsqueeze(2).expand(-1, -1, states.shape[2]))
        return potentials(self.scores(self.dropout(words)), self.transitions, lengths)
