"""The default model for texts: TF-IDF of words, pairs of words and groups of characters, and a hidden layer.

The input, int32 ``[batch, length]``, has the code points of a text with a space before and after each word; 0 is
padding. The model finds the n-grams of each batch itself: stored for all texts, they would take six times the memory.

G. Salton, C. Buckley: Term-weighting approaches in automatic text retrieval, 1988; A. Joulin et al.: Bag of tricks for
efficient text classification, arXiv:1607.01759.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import torch
from torch import Tensor, nn

MOST_NGRAMS: Final = 1 << 15
"""Size of the vocabulary: the n-grams that are in the most texts."""

_LONGEST: Final = 5
"""Characters of an n-gram."""
_MOST_COUNTED: Final = 1 << 21
"""While the vocabulary is built, the rarest n-grams beyond this number are forgotten."""
_PRIME: Final = (1 << 31) - 1


class Bags(NamedTuple):
    """The n-grams of a batch as ``embedding_bag`` takes them: their numbers, where each text begins, their weights."""

    indices: Tensor
    offsets: Tensor
    weights: Tensor


class TfIdf(nn.Module):
    """Maps texts to the weights of their n-grams. Those of words and those of characters each have the norm 1.

    Its buffers come from :func:`vocabulary`. They are integers, so that no strategy averages or compresses them.
    """

    hashes: Tensor
    texts_with: Tensor
    texts: Tensor

    def __init__(self, ngrams: int) -> None:
        super().__init__()
        for name, size in (("hashes", ngrams), ("texts_with", ngrams), ("texts", 1)):
            self.register_buffer(name, torch.zeros(size, dtype=torch.int64))

    def forward(self, x: Tensor) -> Bags:
        rows, hashes, counts = _count_ngrams(x)
        indices = torch.searchsorted(self.hashes, hashes).clamp(max=len(self.hashes) - 1)
        known = self.hashes[indices] == hashes
        rows, hashes, counts, indices = (column[known] for column in (rows, hashes, counts, indices))
        weights = (1 + counts.log()) * (1 + ((1 + self.texts) / (1 + self.texts_with[indices])).log())
        groups = 2 * rows + hashes % 2
        norms = weights.new_zeros(2 * len(x)).index_add_(0, groups, weights.square()).sqrt()
        return Bags(indices, torch.searchsorted(rows, torch.arange(len(x), device=x.device)), weights / norms[groups])

    def knows(self, x: Tensor) -> Tensor:
        """Returns for each text whether the vocabulary has one of its words."""
        rows, hashes, _ = _count_ngrams(x)
        return rows[(hashes % 2 == 1) & torch.isin(hashes, self.hashes)].bincount(minlength=len(x)) > 0


class NgramClassifier(nn.Module):
    """Maps texts to scores of the classes. In each step most n-grams of a text are dropped, which makes it robust.

    Args:
        ngrams: size of the vocabulary.
    """

    def __init__(self, classes: int, ngrams: int, width: int = 96) -> None:
        super().__init__()
        self.tf_idf = TfIdf(ngrams)
        self.drop_ngrams = nn.Dropout(0.6)
        self.embeddings = nn.EmbeddingBag(ngrams, width, mode="sum")
        self.head = nn.Sequential(nn.ReLU(), nn.Dropout(0.2), nn.Linear(width, classes))
        nn.init.normal_(self.embeddings.weight, std=0.05)

    def forward(self, x: Tensor) -> Tensor:
        indices, offsets, weights = self.tf_idf(x)
        scores: Tensor = self.head(self.embeddings(indices, offsets, self.drop_ngrams(weights)))
        return scores


def vocabulary(batches: Iterable[Tensor], most: int = MOST_NGRAMS) -> Mapping[str, Tensor]:
    """Returns the state dict of :class:`TfIdf` for the texts in ``batches``."""
    found, texts = [(torch.zeros(0, dtype=torch.int64),) * 2], 0
    for batch in batches:
        found.append(_count_ngrams(batch)[1].unique(return_counts=True))
        texts += len(batch)
        if sum(len(hashes) for hashes, _ in found) > 2 * _MOST_COUNTED:
            found = [_most_common(found, _MOST_COUNTED)]
    hashes, texts_with = _most_common(found, most)
    return {"hashes": hashes, "texts_with": texts_with, "texts": torch.tensor([texts])}


def _most_common(parts: Iterable[tuple[Tensor, ...]], most: int) -> tuple[Tensor, Tensor]:
    """Adds up hashes with their counts, and returns the most common ones in ascending order."""
    every, counts = map(torch.cat, zip(*parts, strict=True))
    hashes, places = every.unique(return_inverse=True)
    totals = torch.zeros_like(hashes).index_add_(0, places, counts)
    kept = totals.argsort(descending=True, stable=True)[:most].sort().values
    return hashes[kept], totals[kept]


def _count_ngrams(x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Returns the text, the hash and the count of each n-gram, ordered by text. Those of words have odd hashes."""
    rows, characters = x.nonzero()[:, 0], x[x != 0].long()
    keys, hashes = list[Tensor](), characters
    for length in range(2, _LONGEST + 1):
        hashes = _combine(hashes[:-1], characters[length - 1 :])
        first = rows[: len(hashes)]
        keys.append((first << 32 | 2 * hashes)[first == rows[length - 1 :]])
    rows, words = _hash_words(rows, characters)
    for hashes in (words[:-1], _combine(words[:-1], words[1:])):
        keys.append((rows[:-1] << 32 | 2 * hashes + 1)[rows[:-1] == rows[1:]])  # no word follows a text's last space
    unique, counts = torch.cat(keys).unique(return_counts=True)
    return unique >> 32, unique & 0xFFFFFFFF, counts


def _hash_words(rows: Tensor, characters: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the text and the hash of the word after each space: a sum over its characters and their places."""
    is_space = characters == ord(" ")
    begins, words = is_space.nonzero()[:, 0], is_space.cumsum(0) - 1
    terms = _combine(_combine(characters, torch.arange(len(characters), device=rows.device) - begins[words]), 0)
    terms ^= terms >> 15  # otherwise the sum would be a simple polynomial, which is equal for some anagrams
    return rows[begins], torch.zeros_like(begins).index_add_(0, words, terms * terms % _PRIME) % _PRIME


def _combine(first: Tensor, second: Tensor | int) -> Tensor:
    return (first * 1_000_003 + second) % _PRIME
