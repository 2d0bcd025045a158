"""Divides fastai's shuffled loaders, which are not PyTorch's. A ``DataLoader`` stands in for each."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

from torch.utils.data import DataLoader

from ..intercept.patch import Function, replace
from .loaders import Loaders
from .random_streams import RandomStreams


class _FastaiBatches:
    """The batch sampler of a fastai loader."""

    def __init__(self, loader: Any, length: int, streams: RandomStreams) -> None:
        self._streams = streams
        self._loader = loader
        self._length = length
        self.batch_size = loader.bs

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Any]:
        """Tuples are not sliced. fastai would fill its batches up again."""
        if self._streams.common_is_active:
            self._loader.rng = random.Random(random.getrandbits(32))
        indices = list(self._loader.get_idxs())
        size = self.batch_size
        return (tuple(indices[number * size : (number + 1) * size]) for number in range(self._length))


def patch_fastai(loaders: Loaders, module: Any) -> None:
    own_length = module.DataLoader.__len__

    def find_stand_in(loader: Any) -> Any:
        """Each batch of a language model continues the one before it, so machines cannot take turns in those."""
        is_plain = type(loader).__len__ is module.DataLoader.__len__ and "seq_len" not in vars(loader)
        if loaders.are_followed() and is_plain and loader.shuffle and loader.bs and loader.n:
            batches = _FastaiBatches(loader, own_length(loader), loaders.seat.streams)
            return DataLoader(loader.dataset, batch_sampler=batches)
        return None

    def length(_: object, loader: Any) -> Any:
        return own_length(loader) if (stand_in := find_stand_in(loader)) is None else len(stand_in)

    def iterate(own_iterator: Function, loader: Any) -> Any:
        if (stand_in := find_stand_in(loader)) is None:
            return own_iterator(loader)
        batches = loaders.index_sampler(stand_in, stand_in.batch_sampler)
        return loaders.iterate(stand_in, lambda: _load(loader, own_iterator, batches))

    replace(module.DataLoader, "__len__", length)
    replace(module.DataLoader, "__iter__", iterate)


def _load(loader: Any, iterate: Callable[[Any], Iterator[Any]], batches: Iterable[list[int]]) -> Iterator[Any]:
    """Let the loader's next call of ``get_idxs()`` return these batches."""
    given = vars(loader).get("get_idxs")

    def get_indices() -> list[int]:
        del loader.get_idxs
        if given is not None:
            loader.get_idxs = given
        return list(chain.from_iterable(batches))

    loader.get_idxs = get_indices
    yield from iterate(loader)
