"""Counts the entities that a tagger finds, and those that a lookup of words finds."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

import torch
from torch import Tensor

from stretto.workloads.base import IGNORED
from stretto.workloads.readers import conll
from stretto.workloads.result import Baseline
from stretto.workloads.taggers import most_likely_tags, shape

type _Tags = tuple[Sequence[int], Sequence[int]]
"""The predicted and the true tags of a sentence."""


def tag_names(types: Sequence[str]) -> list[str]:
    """Returns the tags in the order of their numbers: ``O``, then ``B`` and ``I`` of each type."""
    return [conll.OUTSIDE, *(f"{prefix}-{kind}" for kind in types for prefix in "BI")]


def is_correct(potentials: Tensor, tags: Tensor) -> Tensor:
    """Returns which words get the right tag."""
    found = torch.full_like(tags, IGNORED)
    found[:, : potentials.shape[1]] = most_likely_tags(potentials)
    return found == tags


def count_entities(potentials: Tensor, tags: Tensor) -> tuple[int, int, int]:
    """Returns the numbers of entities that are found with the right words and type, that are found, and that exist."""
    return _count_matches(_sentences(potentials, tags))


def count_entities_by_type(potentials: Tensor, tags: Tensor) -> list[list[int]]:
    """Returns the numbers of :func:`count_entities` for each type of entity."""
    counts = _count_by_type(_sentences(potentials, tags))
    return [[count[kind] for count in counts] for kind in range(potentials.shape[-1] // 2)]


def _sentences(potentials: Tensor, tags: Tensor) -> Iterator[_Tags]:
    rows = zip(most_likely_tags(potentials).tolist(), tags.tolist(), (tags != IGNORED).sum(1).tolist(), strict=True)
    return ((row[:length], truth[:length]) for row, truth, length in rows)


def _count_matches(sentences: Iterable[_Tags]) -> tuple[int, int, int]:
    correct, found, existing = _count_by_type(sentences)
    return correct.total(), found.total(), existing.total()


def _count_by_type(sentences: Iterable[_Tags]) -> tuple[Counter[int], Counter[int], Counter[int]]:
    correct, found, existing = Counter[int](), Counter[int](), Counter[int]()
    for predicted, truth in sentences:
        ours, theirs = set(entities(predicted)), set(entities(truth))
        for counter, some in ((correct, ours & theirs), (found, ours), (existing, theirs)):
            counter.update(kind for kind, _, _ in some)
    return correct, found, existing


def entities(tags: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    """Yields type, begin and end of each entity, as ``conlleval`` and seqeval count them.

    >>> list(entities([1, 2, 0, 4, 1]))
    [(0, 0, 2), (1, 3, 4), (0, 4, 5)]
    """
    begin, kind = 0, -1
    for at, tag in enumerate([*tags, 0]):
        new_kind = (tag - 1) // 2
        if kind >= 0 and (new_kind != kind or tag % 2):
            yield kind, begin, at
        if new_kind != kind or tag % 2:
            begin, kind = at, new_kind


def f1(sums: Sequence[float]) -> dict[str, float]:
    """Returns F1, precision and recall of the entities, from the sums of :func:`count_entities`."""
    correct, found, existing = sums
    return {
        "F1": 2 * correct / max(1, found + existing),
        "precision": correct / max(1, found),
        "recall": correct / max(1, existing),
    }


def lookup_baseline(train: Sequence[conll.Sentence], test: Sequence[conll.Sentence], types: Sequence[str]) -> Baseline:
    """Returns the F1 of the better of two lookups of each word's most common tag.

    In one, unseen words are no entities. In the other, they get the most common tag of rare words of their shape after
    a word of the same shape.
    """
    numbers = {tag: i for i, tag in enumerate(tag_names(types))}
    by_word, by_shapes = defaultdict[str, Counter[int]](Counter), defaultdict[tuple[int, int], Counter[int]](Counter)
    tagged = [(word, shapes, tag) for x in train for (word, shapes), tag in zip(_with_shapes(x), x.tags, strict=True)]
    for word, _, tag in tagged:
        by_word[word][numbers[tag]] += 1
    for word, shapes, tag in tagged:
        by_shapes[shapes][numbers[tag]] += by_word[word].total() == 1

    def score(unseen: Mapping[tuple[int, int], Counter[int]]) -> float:
        counts = (by_word.get(word) or +unseen.get(key, Counter()) for x in test for word, key in _with_shapes(x))
        tags = (some.most_common(1)[0][0] if some else 0 for some in counts)
        pairs = (([next(tags) for _ in x.tags], [numbers[tag] for tag in x.tags]) for x in test)
        return f1(_count_matches(pairs))["F1"]

    return Baseline("the most common tag of each word", "F1", max(score({}), score(by_shapes)))


def _with_shapes(sentence: conll.Sentence) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yields each word with the shape of the word before it, and its own."""
    return zip(sentence.words, pairwise([0, *map(shape, sentence.words)]), strict=True)
