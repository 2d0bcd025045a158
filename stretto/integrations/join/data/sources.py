"""Which loaders are divided. ``len()`` must be right before the first step, so the choice cannot wait for a step."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Sampler, SequentialSampler

from stretto.integrations.join.data.choice import named_loaders
from stretto.integrations.join.data.digests import length_of
from stretto.integrations.join.data.orders import Order, Seeds
from stretto.integrations.join.data.random_streams import RandomStreams
from stretto.integrations.join.data.shares import is_accelerate_wrapper


@dataclass(eq=False)
class Source:
    """The loaders that read one dataset in one way. Frameworks rebuild loaders, and some scripts do for each epoch."""

    number: int
    kind: str
    size: int | None
    shuffles: bool
    is_stream: bool
    order: Order
    """Of the latest pass."""
    divided: bool | None = None
    """None until the first use."""
    trains: bool = False
    split: str | None = None
    iterator: weakref.ref[Any] | None = None
    """Of the latest pass, once that has yielded a batch."""

    def __str__(self) -> str:
        size = "" if self.size is None else f" of {self.size:,} samples"
        return f"loader {self.number} ({self.kind}{size}{', shuffled' if self.shuffles else ''})"

    def begin_order(self) -> Order:
        """Return the order of a new pass. If the script has dropped the last pass, that may have been a preview."""
        if self.order.seeds and self.iterator is not None and self.iterator() is None:
            self.order.seeds.forget_preview()
        self.order, self.iterator = Order(self.order.seeds), None
        return self.order


class Sources:
    """Numbers the script's loaders, and applies ``--data`` to them."""

    def __init__(self, choice: str, streams: RandomStreams) -> None:
        self._streams = streams
        self.choice, self._named = choice, named_loaders(choice)
        self.all: list[Source] = []
        self._by_dataset: dict[int, dict[tuple[int | None, bool], Source]] = {}
        self._kept: list[object] = []

    def of(self, loader: DataLoader[Any]) -> Source:
        """Return the source of a loader, which is new if no earlier loader read the dataset in this way."""
        dataset, sampler = dataset_of(loader), sampler_of(loader)
        is_stream = isinstance(dataset, IterableDataset)
        way = (length_of(dataset), False) if is_stream else (_size(dataset, sampler), _shuffles(sampler))
        known = self._sources_of(dataset)
        if way not in known:
            known[way] = Source(len(self.all) + 1, type(dataset).__name__, *way, is_stream, Order(Seeds(self._streams)))
            self.all.append(known[way])
        return known[way]

    def divides(self, source: Source) -> bool:
        """Return whether the source is divided. The first call decides."""
        if source.divided is None:
            source.divided = self._choose(source)
        return source.divided

    def _choose(self, source: Source) -> bool:
        if self.choice != "auto":
            return self.choice == "all" or source.number in self._named
        shuffled = [other.size or 0 for other in self.all if other.shuffles]
        if source.is_stream:
            return not shuffled and not any(other.divided for other in self.all)
        if any(other.divided and other.is_stream for other in self.all):
            return False
        return source.shuffles and (source.size is None or 2 * source.size > max(shuffled))

    def _sources_of(self, dataset: object) -> dict[tuple[int | None, bool], Source]:
        if id(dataset) not in self._by_dataset:  # datasets need not be hashable
            self._by_dataset[id(dataset)] = {}
            try:
                weakref.finalize(dataset, self._by_dataset.pop, id(dataset))
            except TypeError:  # a list; its id must not be used again
                self._kept.append(dataset)
        return self._by_dataset[id(dataset)]


def dataset_of(loader: DataLoader[Any]) -> Any:
    """Return the script's dataset, without Accelerate's wrapper."""
    dataset: Any = loader.dataset
    return dataset.dataset if type(dataset).__module__ == "accelerate.data_loader" else dataset


def batch_samplers_of(loader: DataLoader[Any]) -> list[Any]:
    """Return Accelerate's wrappers from the outside in, and then the script's batch sampler or sampler."""
    layers: list[Any] = [loader.sampler if loader.batch_sampler is None else loader.batch_sampler]
    while is_accelerate_wrapper(layers[-1]):
        layers.append(layers[-1].batch_sampler)
    return layers


def sampler_of(loader: DataLoader[Any]) -> Any:
    """Return the sampler that determines the order."""
    batches = batch_samplers_of(loader)[-1]
    return getattr(batches, "sampler", batches)


def _shuffles(sampler: object) -> bool:
    """An unknown sampler is taken to shuffle."""
    return not isinstance(sampler, SequentialSampler | range) and getattr(sampler, "shuffle", True) is not False


def _size(dataset: object, sampler: object) -> int | None:
    """Return the number of samples in an epoch of all ranks. Samplers may split one dataset into several parts."""
    if isinstance(sampler, DistributedSampler):
        return length_of(sampler.dataset)
    is_pytorchs = type(sampler).__module__ == Sampler.__module__
    return length_of(sampler if is_pytorchs else dataset)
