"""Models that tag the words of a sentence: a BiLSTM-CRF and a transformer, both with character features.

The input of both, int16 ``[batch, length, 2 + SPELLING + PATTERNS]``, has for each word its number in the vocabulary,
its :func:`shape`, its characters, and its patterns (:func:`patterns_of`); 0 is padding. The output are the potentials
of a linear-chain conditional random field (CRF), ``[batch, length, tags, tags]``: the score of a tag after the tag of
the word before. Tag 0 is that before the first word. The length is that of the longest sentence of the batch.

G. Lample et al.: Neural architectures for named entity recognition, NAACL 2016; X. Ma, E. Hovy: End-to-end sequence
labeling via bi-directional LSTM-CNNs-CRF, ACL 2016.
"""

from __future__ import annotations

import math
import re
from typing import Final

import torch
from torch import Tensor, nn
from torch.nn import functional

from stretto.workloads.base import IGNORED

SPELLING: Final = 20
"""Characters of a word that the models read: the first ten and the last ten."""

UNKNOWN: Final = 1
"""Number of words and characters that are not in the vocabulary."""

PATTERNS: Final = 4
"""Patterns of a word; see :func:`patterns_of`."""

SHAPES: Final = 8
_PATTERN_WIDTH: Final = 25
_IMPOSSIBLE: Final = -1e4
_RARE_DROPPED: Final = 0.5
"""Share of the words that occur once in the training data and are replaced by the unknown word in a step."""
_CAPITALIZED: Final = (4, 6)
"""The shapes of words that may be names."""
_INVALID: Final = -30.0
"""Score of an ``I`` tag that continues no entity. It is finite, as a divided sentence can begin with one."""


class WordFeatures(nn.Module):
    """Embeds words, their shapes, and their characters with a convolution. Returns ``[batch, length, width]``.

    Args:
        words: size of the vocabulary; ``rare``: the first of the words that occur once.
        characters: number of characters.
        patterns: number of patterns; 0 if the input has none.
    """

    def __init__(
        self, words: int, rare: int, characters: int, word_width: int = 100, filters: int = 50, patterns: int = 0
    ) -> None:
        super().__init__()
        self.rare = rare
        if patterns:
            self.patterns = nn.Embedding(patterns, _PATTERN_WIDTH, padding_idx=0)
        self.words = nn.Embedding(words, word_width, padding_idx=0)
        self.shapes = nn.Embedding(SHAPES, 10, padding_idx=0)
        self.characters = nn.Embedding(characters, 25, padding_idx=0)
        self.filters = nn.Conv1d(25, filters, 3, padding=1)
        self.width = word_width + 10 + filters + (PATTERNS * _PATTERN_WIDTH if patterns else 0)
        for table in (self.words, self.characters, *([self.patterns] if patterns else [])):
            bound = math.sqrt(3 / table.embedding_dim)
            nn.init.uniform_(table.weight[1:].detach(), -bound, bound)

    def forward(self, x: Tensor) -> Tensor:
        words, shapes, spelling, patterns = x[..., 0], x[..., 1], x[..., 2 : 2 + SPELLING], x[..., 2 + SPELLING :]
        if self.training:
            dropped = (words >= self.rare) & (torch.rand(words.shape, device=x.device) < _RARE_DROPPED)
            words = words.masked_fill(dropped, UNKNOWN)
        present = words != 0  # (most of a batch is padding)
        found = self.filters(self.characters(spelling[present]).transpose(1, 2)).amax(2)
        characters = found.new_zeros(*words.shape, found.shape[1])
        characters[present] = found
        features = [self.words(words), self.shapes(shapes), characters]
        if patterns.shape[2]:
            features.append(self.patterns(patterns).flatten(2))
        return torch.cat(features, dim=2)


class Tagger(nn.Module):
    """The CRF on top of an encoder. Subclasses set ``features`` and map them in :meth:`encode`."""

    def __init__(self, features: WordFeatures, width: int, tags: int, dropout: float) -> None:
        super().__init__()
        self.features = features
        self.dropout = nn.Dropout(dropout)
        self.scores = nn.Linear(width, tags)
        self.transitions = nn.Parameter(torch.zeros(tags, tags))

    def encode(self, x: Tensor, lengths: Tensor) -> Tensor:
        """Maps ``[batch, length, features.width]`` to ``[batch, length, width]``."""
        raise NotImplementedError

    def forward(self, x: Tensor) -> Tensor:
        lengths = (x[..., 0] != 0).sum(1)
        x = x[:, : int(lengths.max())].long()
        encoded = self.encode(self.dropout(self.features(x)), lengths)
        return potentials(self.scores(self.dropout(encoded)), self.transition_scores(), lengths)

    def transition_scores(self) -> Tensor:
        """Returns the score of each tag after each other one, ``[before, after]``."""
        return self.transitions


def potentials(scores: Tensor, transitions: Tensor, lengths: Tensor) -> Tensor:
    """Returns the potentials of a CRF from the scores of each word's tags, ``[batch, length, tags]``."""
    # After the end of a sentence the tag stays as it is, so that padding changes neither the loss nor the tags.
    stay = torch.full_like(transitions, _IMPOSSIBLE).fill_diagonal_(0.0)
    padding = torch.arange(scores.shape[1], device=scores.device) >= lengths.unsqueeze(1)
    return torch.where(padding[..., None, None], stay, scores.unsqueeze(2) + transitions)


class BiLSTM(Tagger):
    """A bidirectional LSTM."""

    def __init__(
        self,
        words: int,
        rare: int,
        characters: int,
        tags: int,
        *,
        word_width: int = 100,
        patterns: int = 0,
        width: int = 100,
        dropout: float = 0.35,
    ) -> None:
        features = WordFeatures(words, rare, characters, word_width, patterns=patterns)
        super().__init__(features, 2 * width, tags, dropout)
        self.lstm = nn.LSTM(features.width, width, batch_first=True, bidirectional=True)

    def encode(self, x: Tensor, lengths: Tensor) -> Tensor:
        # Each direction has its own call, with the sentences reversed for one of them: on a processor, packed sequences
        # take almost twice the time.
        places, lengths = torch.arange(x.shape[1], device=x.device), lengths.unsqueeze(1)
        reversed_places = torch.where(places < lengths, lengths - 1 - places, places).unsqueeze(2)

        def reverse(x: Tensor) -> Tensor:
            return x.gather(1, reversed_places.expand(-1, -1, x.shape[2]))

        return torch.cat((self._run(x, ""), reverse(self._run(reverse(x), "_reverse"))), dim=2)

    def _run(self, x: Tensor, direction: str) -> Tensor:
        """Runs one direction of the LSTM over ``[batch, length, features]``."""
        names = ("weight_ih_l0", "weight_hh_l0", "bias_ih_l0", "bias_hh_l0")
        weights = [getattr(self.lstm, name + direction) for name in names]
        state = x.new_zeros(1, x.shape[0], self.lstm.hidden_size)
        return torch.lstm(x, (state, state), weights, True, 1, 0.0, self.training, False, True)[0]


class StrictBiLSTM(BiLSTM):
    """A :class:`BiLSTM` for text with many unseen names.

    In training it does not know half of the capitalized words, so it learns to tag them by spelling and context. And it
    allows only valid sequences of tags, which a CRF learns slowly from few sentences.
    """

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            x = x.clone()
            is_name = torch.isin(x[..., 1], x.new_tensor(_CAPITALIZED)) & (x[..., 0] < self.features.rare)
            # (the features drop the rare words)
            x[..., 0].masked_fill_(is_name & (torch.rand(is_name.shape, device=x.device) < _RARE_DROPPED), UNKNOWN)
        return super().forward(x)

    def transition_scores(self) -> Tensor:
        after = torch.arange(len(self.transitions), device=self.transitions.device)
        before, is_inside = after.unsqueeze(1), (after > 0) & (after % 2 == 0)
        return self.transitions + _INVALID * (is_inside & (before != after) & (before != after - 1))


class Transformer(Tagger):
    """A small transformer encoder with sinusoidal positions."""

    def __init__(
        self,
        words: int,
        rare: int,
        characters: int,
        tags: int,
        *,
        word_width: int = 100,
        patterns: int = 0,
        width: int = 128,
        dropout: float = 0.2,
    ) -> None:
        features = WordFeatures(words, rare, characters, word_width, patterns=patterns)
        super().__init__(features, width, tags, dropout)
        self.enter = nn.Linear(features.width, width)
        layer = nn.TransformerEncoderLayer(width, 4, 2 * width, dropout, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, nn.LayerNorm(width), enable_nested_tensor=False)

    def encode(self, x: Tensor, lengths: Tensor) -> Tensor:
        padding = torch.arange(x.shape[1], device=x.device) >= lengths.unsqueeze(1)
        x = self.enter(x)
        encoded: Tensor = self.layers(x + positions(x.shape[1], x.shape[2]).to(x), src_key_padding_mask=padding)
        return encoded


def positions(length: int, width: int) -> Tensor:
    """Returns the sinusoidal positions of Vaswani et al., Attention is all you need, 2017: ``[length, width]``."""
    rates = torch.exp(torch.arange(0, width, 2) * (-math.log(10_000) / width))
    angles = torch.arange(length).unsqueeze(1) * rates
    return torch.stack((angles.sin(), angles.cos()), dim=2).flatten(1)


def crf_loss(potentials: Tensor, tags: Tensor) -> Tensor:
    """Returns the mean negative log-likelihood of the ``tags`` of a sentence, int64 ``[batch, length]``."""
    tags = tags[:, : potentials.shape[1]]
    known = tags != IGNORED
    tags = tags.where(known, 0)
    before = functional.pad(tags, (1, -1))
    chosen = potentials.flatten(2).gather(2, (before * potentials.shape[3] + tags).unsqueeze(2)).squeeze(2)
    total = potentials[:, 0, 0]
    for step in potentials[:, 1:].unbind(1):
        total = torch.logsumexp(total.unsqueeze(2) + step, dim=1)
    return (total.logsumexp(1) - (chosen * known).sum(1)).mean()


def most_likely_tags(potentials: Tensor) -> Tensor:
    """Returns the most likely sequences of tags, int64 ``[batch, length]`` (the Viterbi algorithm)."""
    best, origins = potentials[:, 0, 0], []
    for step in potentials[:, 1:].unbind(1):
        best, origin = (best.unsqueeze(2) + step).max(1)
        origins.append(origin)
    path = [best.argmax(1)]
    for origin in reversed(origins):
        path.append(origin.gather(1, path[-1].unsqueeze(1)).squeeze(1))
    return torch.stack(path[::-1], dim=1)


def shape(word: str) -> int:
    """Returns a number from 1 for how a word is written: with capital letters, digits or signs."""
    if not any(map(str.isalnum, word)):
        return 1
    if not any(map(str.isalpha, word)):
        return 2
    if any(map(str.isdigit, word)):
        return 3
    if word.isupper():
        return 4 if len(word) > 1 else 5
    if word[:1].isupper():
        return 6
    return 7


def patterns_of(word: str) -> tuple[str, ...]:
    """Returns how a word begins, ends and is written.

    >>> patterns_of("McDonald"), patterns_of("U.S.")
    (('^mcd', 'ald$', 'ld$', '=XxXxx'), ('^u.s', '.s.$', 's.$', '=X.X.'))
    """
    key = "".join("0" if c.isdigit() else c for c in word.lower())
    kinds = ("X" if c.isupper() else "x" if c.isalpha() else "0" if c.isdigit() else c for c in word)
    written = re.sub(r"(.)\1+", r"\1\1", "".join(kinds))
    return f"^{key[:3]}", f"{key[-3:]}$", f"{key[-2:]}$", f"={written[:8]}"
