"""Which loaders are divided. ``len()`` must be right before the first step, so the choice cannot wait for a step."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Any, Final

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Sampler, SequentialSampler

from stretto.integrations.join.data.choice import named_loaders
from stretto.integrations.join.data.digests import length_of
from stretto.integrations.join.data.orders import Order, Seeds
from stretto.integrations.join.data.random_streams import RandomStreams
from stretto.integrations.join.data.shares import is_accelerate_wrapper
from stretto.integrations.join.messages import Probe

PATIENCE: Final = 3
"""After this number of steps it is clear which loaders train."""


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
    batches: int
    """Of its first loader, undivided; 0 if that has no batch size or no length."""
    divided: bool | None = None
    """None until the first use."""
    trains: bool = False
    evaluates: bool = False
    """Whether the present training has used it only without gradients."""
    told_share: bool | None = None
    """Whether its latest ``len()`` with gradients enabled was that of a share. None if there was none."""
    split: str | None = None
    is_of_set_up: bool = False
    """Whether it was made before the first step of a training. Later data may be made by each machine's own model."""
    probe: Probe | None = None
    """From its first pass until its first step."""
    iterator: weakref.ref[Any] | None = None
    """Of the latest pass, once that has yielded a batch."""

    @property
    def is_in_order(self) -> bool:
        return not self.shuffles and not self.is_stream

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
        self.begins_training = False
        """Whether the script has created an optimizer since its last step."""
        self._has_stepped = False

    def on_optimizer(self) -> None:
        self.begins_training = True
        for source in self.all:
            source.evaluates, source.is_of_set_up = False, True

    def on_step(self, used: list[Source]) -> None:
        """A loader in order that has not fed the first step of its training was chosen wrongly."""
        if self.begins_training and self.choice == "auto":
            for source in self.all:
                if source.is_in_order and source.divided and not source.trains and source not in used:
                    source.divided = False
        self.begins_training, self._has_stepped = False, True

    def of(self, loader: DataLoader[Any]) -> Source:
        """Return the source of a loader, which is new if no earlier loader read the dataset in this way."""
        dataset, sampler = dataset_of(loader), sampler_of(loader)
        is_stream = isinstance(dataset, IterableDataset)
        way = (length_of(dataset), False) if is_stream else (_size(dataset, sampler), _shuffles(sampler))
        known = self._sources_of(dataset)
        if way not in known:
            batches = -(-(way[0] or 0) // loader.batch_size) if loader.batch_size else 0
            known[way] = Source(
                len(self.all) + 1, type(dataset).__name__, *way, is_stream, Order(Seeds(self._streams)), batches
            )
            known[way].is_of_set_up = self.begins_training or not self._has_stepped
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
            return not shuffled and not any(other.divided and (other.is_stream or other.trains) for other in self.all)
        if self.begins_training and self._leads_new_training(source):
            return True
        if any(other.divided and other.is_stream for other in self.all):
            return False
        return source.shuffles and (source.size is None or 2 * source.size > max(shuffled))

    def _leads_new_training(self, source: Source) -> bool:
        """Loaders that have trained earlier do not compete with those of a new optimizer."""
        rivals = [other for other in self.all if other is not source and not other.trains]
        if source.batches < PATIENCE or any(other.divided for other in rivals):
            return False
        if source.shuffles:
            rivals = [other for other in rivals if other.shuffles and other.divided is None]
        elif not all(other.is_in_order for other in self.all):
            return False
        return all((source.size or 0) >= (other.size or 0) for other in rivals)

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
