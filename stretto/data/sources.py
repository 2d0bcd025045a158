"""Reads samples: from tensors, map-style datasets and iterable datasets.

A source lives for one pass. Its ``batches`` method may be left at any batch and called again; samples that were read
ahead are then dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Iterator
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from stretto.core.tensor_info import derive_seed
from stretto.core.torch_internals import tree_map
from stretto.data.assignment import Ranges
from stretto.data.column_dataset import ColumnDataset, as_column_dataset
from stretto.data.ledger import Ledger
from stretto.data.loader_options import LoaderOptions
from stretto.data.plan import PlannedBatch, PlanOptions, planned_batches
from stretto.data.sample_order import SampleOrder
from stretto.data.seeded_dataset import SeededDataset, WorkerStart
from stretto.data.streams import StreamSource


class SampleRange(Protocol):
    """Positions of one epoch that form a batch."""

    @property
    def epoch(self) -> int: ...
    @property
    def positions_to_read(self) -> Ranges: ...


class SampleSource(Protocol):
    """Reads samples at given positions."""

    def batches[R: SampleRange](self, ranges: Iterator[R]) -> Generator[tuple[R, Any]]:
        """Yields each range with its batch."""
        ...


class BatchSource(Protocol):
    """Reads the batches that are planned for an agent."""

    def batches(self, ledger: Ledger, options: PlanOptions) -> Generator[tuple[PlannedBatch, Any]]:
        """Yields the planned batches from ``ledger`` on, each with its samples."""
        ...


class PlannedSource:
    """Reads the planned batches from a :class:`SampleSource`."""

    def __init__(self, source: SampleSource, order: SampleOrder) -> None:
        self._source, self._order = source, order

    def batches(self, ledger: Ledger, options: PlanOptions) -> Generator[tuple[PlannedBatch, Any]]:
        """See :meth:`BatchSource.batches`."""
        planned = planned_batches(ledger, options, self._order.find_end)
        return self._source.batches(map(self._order.describe, planned))


class ColumnSource:
    """Reads from columns. A whole batch is indexed at once."""

    def __init__(self, columns: ColumnDataset, order: SampleOrder, pin_memory: bool) -> None:
        self._columns, self._order = columns, order
        self._pin_memory = pin_memory and torch.accelerator.is_available()

    def batches[R: SampleRange](self, ranges: Iterator[R]) -> Generator[tuple[R, Any]]:
        """See :meth:`SampleSource.batches`."""
        for sample_range in ranges:
            batch = self._columns.batch(
                torch.as_tensor(self._order.read(sample_range.epoch, sample_range.positions_to_read), device="cpu")
            )
            if self._pin_memory:
                batch = tree_map(lambda x: x.pin_memory() if isinstance(x, Tensor) else x, batch)
            yield sample_range, batch


class MapDatasetSource:
    """Reads a map-style dataset through a ``DataLoader``, whose workers live as long as the source.

    Each call of :meth:`batches` restarts the iteration of the ``DataLoader``. That drops what its workers have read,
    and keeps the workers. The ``DataLoader`` has its own generator, so it does not change the global random state.
    """

    def __init__(self, dataset: Any, order: SampleOrder, options: LoaderOptions, worker_seed: int) -> None:
        self._requests = _Requests(order, worker_seed if options.num_workers else None)
        reading = dict(options.reading)
        if options.num_workers:
            dataset = SeededDataset(dataset)
            reading |= {"persistent_workers": True, "worker_init_fn": WorkerStart(reading.get("worker_init_fn"))}
        by_sampler = {"batch_size": None, "sampler": self._requests}  # (the dataset makes the batches)
        self._loader = DataLoader(
            dataset,
            **(by_sampler if options.batch_size is None else {"batch_sampler": self._requests}),
            collate_fn=options.merge_samples,
            generator=torch.Generator().manual_seed(options.seed),
            **reading,
        )

    def batches[R: SampleRange](self, ranges: Iterator[R]) -> Generator[tuple[R, Any]]:
        """See :meth:`SampleSource.batches`."""
        requested: deque[R] = deque()
        self._requests.set_ranges(ranges, requested)
        for batch in self._loader:
            yield requested.popleft(), batch


class _Requests:
    """A sampler for ``DataLoader`` that yields what to read for given ranges.

    With a ``seed``, it yields pairs of the seed of a batch and what to read, as :class:`SeededDataset` expects.
    """

    def __init__(self, order: SampleOrder, seed: int | None) -> None:
        self._order, self._seed = order, seed
        self._requests: Iterator[Any] = iter(())

    def set_ranges[R: SampleRange](self, ranges: Iterator[R], requested: deque[R]) -> None:
        """Yields ``ranges`` from now on. Each is appended to ``requested`` when the ``DataLoader`` requests it."""
        self._requests = self._make_requests(ranges, requested)

    def __iter__(self) -> Iterator[Any]:
        return self._requests

    def _make_requests[R: SampleRange](self, ranges: Iterator[R], requested: deque[R]) -> Iterator[Any]:
        for sample_range in ranges:
            requested.append(sample_range)
            keys = self._order.read(sample_range.epoch, sample_range.positions_to_read)
            keys = keys.tolist() if isinstance(keys, Tensor) else keys
            if self._seed is None:
                yield keys
            else:
                yield derive_seed(self._seed, sample_range.epoch, sample_range.positions_to_read[0][0]), keys


def open_batch_source(options: LoaderOptions) -> BatchSource:
    """Returns the source that reads the planned batches of any dataset."""
    if options.is_stream:
        return StreamSource(options)
    order = SampleOrder(options)
    return PlannedSource(open_sample_source(options, order), order)


def open_sample_source(
    options: LoaderOptions, order: SampleOrder | None = None, *, worker_seed: int | None = None
) -> SampleSource:
    """Returns the source that reads columns or a map-style dataset.

    Args:
        worker_seed: Seed of what workers draw for the samples; by default that of the loader.
    """
    order = order or SampleOrder(options)
    columns = as_column_dataset(options.dataset)
    if columns is not None and options.collate_fn is None and options.batch_size is not None:
        return ColumnSource(columns, order, bool(options.reading.get("pin_memory")))
    seed = options.seed if worker_seed is None else worker_seed
    return MapDatasetSource(options.dataset if columns is None else columns, order, options, seed)
