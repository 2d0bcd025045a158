"""Batches of a client's own data, in the order that the seed of a round gives."""

from __future__ import annotations

from collections.abc import Iterator, Sized
from functools import cached_property
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from stretto.data.column_dataset import ColumnDataset, as_column_dataset
from stretto.errors import UsageError


class LocalData:
    """The data of one client.

    Args:
        dataset: a tensor, a tuple of tensors, a map-style dataset, or a ``DataLoader``, which keeps its own order.
        batch_size: samples in a batch.
        shuffle: whether each pass has another order.
        options: further arguments of ``DataLoader``.

    Raises:
        UsageError: there are no samples, or the arguments do not go together.
    """

    def __init__(self, dataset: Any, batch_size: int, shuffle: bool, options: dict[str, Any]) -> None:
        if batch_size < 1:
            raise UsageError(f"batch_size={batch_size}: give 1 or more")
        self._batch_size, self._shuffle = batch_size, shuffle
        self._has_own_loader = not isinstance(dataset, DataLoader)
        self._loader: DataLoader[Any] | None = None
        self._columns: ColumnDataset | None = None
        if isinstance(dataset, DataLoader):
            if options:
                raise UsageError(f"{', '.join(options)}: set these in the DataLoader itself")
            self._loader = dataset
        elif (columns := as_column_dataset(dataset)) is None or options:
            data: Any = dataset if columns is None else columns
            if not hasattr(data, "__len__") or len(data):  # (a DataLoader refuses to shuffle nothing)
                shuffle = shuffle and not isinstance(data, IterableDataset)
                self._loader = DataLoader(data, batch_size, shuffle=shuffle, generator=torch.Generator(), **options)
        else:
            self._columns = columns
        if self.num_batches == 0 and self.samples:
            raise UsageError(f"drop_last leaves no batch of this client's {self.samples} samples: take smaller batches")
        if self.num_batches == 0:
            raise UsageError("this client has no samples: its dataset is empty")

    @cached_property
    def samples(self) -> int | None:
        """How many samples a pass chooses from; None if that cannot be known."""
        return len(self._columns or ()) if self._loader is None else _count_samples(self._loader)

    @property
    def num_batches(self) -> int | None:
        """How many batches a pass has; None if a sampler does not know it."""
        if self._loader is not None:
            return _length(self._loader)
        return -(-len(self._columns or ()) // self._batch_size)

    def batches(self, seed: int, epochs: int, *, seed_any_loader: bool = False) -> Iterator[Any]:
        """Yield the batches of ``epochs`` passes.

        Args:
            seed_any_loader: also seed the generator of the script's own ``DataLoader``. Only simulations do that: the
                script's privacy may rest on that generator.
        """
        generator = torch.Generator().manual_seed(seed)
        for _ in range(epochs):
            if self._columns is None:
                assert self._loader is not None
                if self._loader.generator is not None and (self._has_own_loader or seed_any_loader):
                    self._loader.generator.manual_seed(int(torch.randint(2**62, (), generator=generator)))
                yield from self._loader
                continue
            count = len(self._columns)
            order = torch.randperm(count, generator=generator) if self._shuffle else torch.arange(count)
            yield from (self._columns.batch(indices) for indices in order.split(self._batch_size))


def _count_samples(loader: DataLoader[Any]) -> int | None:
    """Return how many samples a loader chooses, which may be a part of its dataset."""
    sampler: Any = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if isinstance(loader.dataset, IterableDataset) or hasattr(sampler, "sample_rate"):  # (Opacus' Poisson sampling)
        return _length(loader.dataset)
    if type(sampler) is BatchSampler:
        if isinstance(sampler.sampler, Sized):
            return len(sampler.sampler)
        sampler = sampler.sampler
    if isinstance(sampler, Iterator):  # (counting would use it up)
        return None
    with torch.random.fork_rng(devices=[]):
        return sum(1 if isinstance(indices, str) or (size := _length(indices)) is None else size for indices in sampler)


def _length(data: Any) -> int | None:
    """Return the length of a dataset, sampler or loader; None if it has none."""
    try:
        return len(data)
    except TypeError:
        return None
