"""Which loaders are divided. ``len()`` must be right before the first step, so the choice cannot wait for a step."""

from __future__ import annotations

import weakref
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, Sampler, SequentialSampler, Subset

from ..shared.torch_internals import own_parameters
from .backlog import Backlog
from .choice import named_loaders
from .digests import length_of
from .orders import Order, Seeds
from .random_streams import RandomStreams
from .shards import Seat, is_accelerate_wrapper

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
    is_guess: bool = False
    """Whether it is divided only because a training begins, and no step has confirmed that yet."""
    trains: bool = False
    is_named: bool = False
    """Whether a framework trains on it. A framework may load a whole pass before it computes anything."""
    evaluates: bool = False
    """Whether the present training has used it only without gradients."""
    told_shard: bool | None = None
    """Whether its latest ``len()`` with gradients enabled was that of a shard. None if there was none."""
    told_batches: int = 0
    """That length, if it was a shard of samples."""
    is_of_set_up: bool = False
    """Whether it was made before the first step of a training. Later data may be made by each machine's own model."""
    may_be_generated: bool = False
    """Whether it may hold rollouts: it was made after an optimizer, and is no split for the first training."""
    follows_indices: bool = False
    """Whether a probe has shown that a sample depends on its index, and not on the samples read before it."""
    has_state: bool = False
    iterator: weakref.ref[Any] | None = None
    """Of the latest pass, once that has yielded a batch."""
    rest: Any = None
    """The other machines' samples, while an iterator over them is made."""
    backlog: Backlog | None = None
    """From the last step of an epoch until the first step of the next one."""

    @property
    def is_in_order(self) -> bool:
        return not self.shuffles and not self.is_stream

    @property
    def is_dropped(self) -> bool:
        """Whether the script no longer has the iterator of the latest pass."""
        return self.iterator is not None and self.iterator() is None

    def __str__(self) -> str:
        size = "" if self.size is None else f" of {self.size:,} samples"
        return f"loader {self.number} ({self.kind}{size}{', shuffled' if self.shuffles else ''})"

    def begin_order(self) -> Order:
        """Return the order of a new pass. If the script has dropped the last pass, that may have been a preview."""
        if self.order.seeds and self.is_dropped:
            self.order.seeds.forget_preview()
        self.order = Order(self.order.seeds, backlog=self.backlog)
        self.iterator = None
        return self.order


class Sources:
    """Numbers the script's loaders, and applies ``--data`` to them."""

    def __init__(self, choice: str, streams: RandomStreams) -> None:
        self._streams = streams
        self.choice = choice
        self.named = named_loaders(choice)
        self.all: list[Source] = []
        self._by_dataset: dict[int, dict[tuple[int | None, bool], Source]] = {}
        self._kept: list[object] = []
        self.begins_training = False
        """Whether the script has created an optimizer since its last step."""
        self._has_stepped = False
        self._modules = weakref.WeakValueDictionary[int, nn.Module]()
        self.evaluations = 0
        """Those that frameworks have announced, and not yet ended."""

    @property
    def may_train(self) -> bool:
        """Otherwise, each loader is whole."""
        return torch.is_grad_enabled() and not self.evaluations

    def on_module(self, module: nn.Module) -> None:
        self._modules[id(module)] = module

    def on_optimizer(self) -> None:
        self.begins_training = True
        for source in self.all:
            source.evaluates = False
            source.is_of_set_up = True

    def name_training(self, loader: DataLoader[Any]) -> None:
        """A framework is about to train on this loader."""
        source = self.of(loader)
        if self.choice == "auto" or self.divides(source):
            source.divided = source.trains = source.is_named = True
            source.is_guess = source.evaluates = False

    def on_loop(self, source: Source) -> None:
        """A loop with gradients begins. After ``model.eval()`` it is no reason for a guess."""
        source.evaluates = False
        if self.divides(source) and source.is_guess and self._may_evaluate(source):
            source.divided = source.is_guess = False

    def _may_evaluate(self, source: Source) -> bool:
        """A wrong guess changes the order. That would part the features of a frozen model from their labels."""
        modules = [m for m in list(self._modules.values()) if own_parameters(m)]
        if source.is_in_order and not any(other.trains for other in self.all):
            return not all(module.training for module in modules)
        trainable = [m for m in modules if any(p is not None and p.requires_grad for p in own_parameters(m).values())]
        return bool(trainable) and not any(module.training for module in trainable)

    def on_step(self, used: list[Source]) -> list[Source]:
        """Return the wrong guesses, which are whole from now on. A right one alone feeds its training's first step."""
        guesses = [source for source in self.all if source.is_guess] if self.begins_training else []
        feeding = {source for source in used if source.divided and not source.is_dropped}
        for source in guesses:
            source.divided = feeding == {source}
            source.is_guess = False
        self.begins_training = False
        self._has_stepped = True
        return [source for source in guesses if not source.divided]

    def of(self, loader: DataLoader[Any]) -> Source:
        """Return the source of a loader, which is new if no earlier loader read the dataset in this way."""
        dataset = dataset_of(loader)
        sampler = sampler_of(loader)
        is_stream = isinstance(dataset, IterableDataset)
        way = (length_of(dataset), False) if is_stream else (_size(dataset, sampler), _shuffles(sampler))
        known = self.of_dataset(dataset)
        if way not in known:
            batches = -(-(way[0] or 0) // loader.batch_size) if loader.batch_size else 0
            known[way] = Source(
                len(self.all) + 1, type(dataset).__name__, *way, is_stream, Order(Seeds(self._streams)), batches
            )
            known[way].is_of_set_up = self.begins_training or not self._has_stepped
            is_split = isinstance(dataset, Subset)
            known[way].may_be_generated = self._has_stepped or (self.begins_training and not is_split)
            self.all.append(known[way])
        return known[way]

    def divides(self, source: Source) -> bool:
        """Return whether the source is divided. The first call decides."""
        if source.divided is None:
            is_chosen = self._choose(source)
            source.is_guess = not is_chosen and self._leads_new_training(source)
            source.divided = is_chosen or source.is_guess
        return source.divided

    def _choose(self, source: Source) -> bool:
        if self.choice != "auto":
            return self.choice == "all" or source.number in self.named
        shuffled = [other.size or 0 for other in self.all if other.shuffles]
        if source.is_stream:
            return not shuffled and not any(other.divided and (other.is_stream or other.trains) for other in self.all)
        if any(other.divided and other.is_stream for other in self.all):
            return False
        return source.shuffles and (source.size is None or 2 * source.size > max(shuffled))

    def _leads_new_training(self, source: Source) -> bool:
        """Loaders that have trained earlier do not compete with those of a new optimizer."""
        if self.choice != "auto" or not self.begins_training or source.is_stream:
            return False
        rivals = [other for other in self.all if other is not source and not other.trains]
        if source.batches < PATIENCE or any(other.divided for other in rivals):
            return False
        if source.shuffles:
            rivals = [other for other in rivals if other.shuffles and other.divided is None]
        elif not all(other.is_in_order for other in self.all) or (rivals and not _has_test_loader(source, rivals)):
            return False
        return all((source.size or 0) >= (other.size or 0) for other in rivals)

    def of_dataset(self, dataset: object) -> dict[tuple[int | None, bool], Source]:
        if id(dataset) not in self._by_dataset:  # datasets need not be hashable
            self._by_dataset[id(dataset)] = {}
            try:
                weakref.finalize(dataset, self._by_dataset.pop, id(dataset))
            except TypeError:  # a list; its id must not be used again
                self._kept.append(dataset)
        return self._by_dataset[id(dataset)]


def withholds(seat: Seat, source: Source) -> bool:
    """Return whether a divided pass over this source lacks samples."""
    return seat.has_shard or (seat.controller.division.cut is not None and source.trains)


def _has_test_loader(source: Source, others: list[Source]) -> bool:
    """Without a smaller loader that waits for its turn, a loader in order may itself be the one that evaluates."""
    return any(other.divided is None and 2 * (other.size or 0) <= (source.size or 0) for other in others)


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
