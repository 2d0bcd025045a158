"""Describes a ``DataLoader``: which samples to read, in which order, and how.

``agent.shard(dataset, batch_size=64, ...)`` and ``agent.shard(loader)`` lead to the same :class:`LoaderOptions`.

The agents usually divide the samples of each step evenly. But some settings determine whole batches, which are then
divided: each agent gets one in each step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from numbers import Integral
from types import EllipsisType
from typing import Any, Final, TypedDict

import torch
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
    default_convert,
)
from torch.utils.data.distributed import DistributedSampler

from stretto.core.logging import logger
from stretto.core.torch_internals import has_num_samples
from stretto.data.column_dataset import as_column_dataset
from stretto.data.dataset_equality import datasets_equal
from stretto.errors import UsageError

type CollateFunction = Callable[[list[Any]], Any]

_READING_SETTINGS: Final = (
    "num_workers",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
    "pin_memory_device",
)
"""Arguments of ``DataLoader`` that change how samples are read, and not which."""
_WORKER_SETTINGS: Final = ("multiprocessing_context", "prefetch_factor", "persistent_workers", "timeout")
"""Those that ``DataLoader`` accepts only if there are workers."""


class LoaderSettings(TypedDict, total=False):
    """Keyword arguments that ``agent.shard()`` has in common with ``DataLoader``."""

    sampler: Iterable[Any] | None
    batch_sampler: Iterable[Sequence[Any]] | None
    num_workers: int
    pin_memory: bool
    drop_last: bool
    timeout: float
    worker_init_fn: Callable[[int], object] | None
    multiprocessing_context: Any
    generator: torch.Generator | None
    prefetch_factor: int | None
    persistent_workers: bool
    pin_memory_device: str
    in_order: bool


@dataclass(frozen=True, slots=True)
class LoaderOptions:
    """What to read, in which order, and how.

    Attributes:
        dataset: The dataset.
        batch_size: Samples per agent and step; None if the dataset yields batches.
        seed: Seed of the random orders.
        shuffle: Whether each epoch has a new random order. Ignored if there is a sampler.
        sampler: Yields the indices of the samples of an epoch.
        batch_sampler: Yields lists of indices. Each of them is a batch of one agent.
        drop_last: Whether all batches have exactly ``batch_size`` samples, and the rest of an epoch is left out.
        collate_fn: Merges a list of samples to a batch; None for that of ``DataLoader``.
        reading: Further arguments of ``DataLoader``, which do not change the batches.
        loader: The ``DataLoader`` that these options were taken from, if any.
        asks_for_shuffle: Whether ``shuffle`` is the script's choice, and not the default. Only then does an evaluation
            shuffle.

    Raises:
        UsageError: The options are invalid, or do not go together.
    """

    dataset: Any
    batch_size: int | None = 1
    seed: int = 0
    shuffle: bool = True
    sampler: Iterable[Any] | None = None
    batch_sampler: Iterable[Sequence[Any]] | None = None
    drop_last: bool = False
    collate_fn: CollateFunction | None = None
    reading: Mapping[str, Any] = field(default_factory=dict)
    loader: DataLoader[Any] | None = None
    asks_for_shuffle: bool = False

    def __post_init__(self) -> None:
        size: Any = self.batch_size
        if size is not None and not isinstance(size, Integral):
            raise UsageError(
                f"batch_size must be an integer, got {type(size).__name__}; pass samples and labels together as one "
                "argument: shard((x, y), batch_size=64)"
            )
        if size is not None:
            object.__setattr__(self, "batch_size", int(size))  # (NumPy's integers cannot be written to checkpoints)
        if self.num_workers < 0 or (size is not None and size < 1):
            raise UsageError(f"batch_size must be at least 1 and workers at least 0; got {size} and {self.num_workers}")
        if self.batch_sampler is not None and (self.sampler is not None or self.drop_last or size != 1):
            raise UsageError(
                "a batch_sampler determines the batches: pass it without batch_size, sampler and drop_last"
            )
        if size is None and self.drop_last:
            raise UsageError("with batch_size=None the dataset makes the batches: pass it without drop_last")
        if self.is_stream and (self.sampler is not None or self.batch_sampler is not None):
            raise UsageError(
                f"{type(self.dataset).__name__} is an iterable dataset and determines the order itself: pass it "
                "without sampler and batch_sampler"
            )
        if self.reading:
            DataLoader([], **self.reading)  # type: ignore[arg-type]  # (raises errors for invalid arguments)

    @property
    def num_workers(self) -> int:
        """Number of processes that load samples."""
        return int(self.reading.get("num_workers", 0))

    @property
    def is_stream(self) -> bool:
        """Whether this is an ``IterableDataset``."""
        return isinstance(self.dataset, IterableDataset)

    @property
    def whole_batches(self) -> bool:
        """Whether batches are divided among the agents, and not samples.

        The workers that read an ``IterableDataset`` make batches each of its own part.
        """
        by_workers = self.is_stream and self.num_workers > 0
        return self.batch_size is None or self.batch_sampler is not None or self.drop_last or by_workers

    @property
    def samples_per_batch(self) -> int:
        """About how many samples a whole batch has, as far as is known; 0 if samples are divided."""
        if not self.whole_batches:
            return 0
        size = self.batch_size if self.batch_sampler is None else getattr(self.batch_sampler, "batch_size", 1)
        return size if isinstance(size, int) else 1

    @property
    def part_size(self) -> int:
        """How many positions an agent gets in each step: samples, or one whole batch."""
        return 1 if self.whole_batches or self.batch_size is None else self.batch_size

    @property
    def merge_samples(self) -> CollateFunction:
        """Makes a batch of what the dataset yields."""
        return self.collate_fn or (default_convert if self.batch_size is None else _merge_equal_samples)

    @property
    def order_name(self) -> str:
        """The name of what determines the order: an iterable dataset or a sampler."""
        sampler = self.sampler if self.batch_sampler is None else self.batch_sampler
        return type(self.dataset if self.is_stream else sampler).__name__

    @property
    def missing_length(self) -> str:
        """Says why :meth:`count_positions` returns None."""
        return f"{self.order_name} is {'an iterable dataset' if self.is_stream else 'a sampler without a length'}"

    def count_samples(self) -> int:
        """Returns the number of samples in a dataset that is not an ``IterableDataset``.

        Raises:
            UsageError: This is not a dataset.
        """
        columns = as_column_dataset(self.dataset)
        if columns is not None:
            return len(columns)
        name = type(self.dataset).__name__
        if isinstance(self.dataset, Mapping) and self.dataset and all(isinstance(key, str) for key in self.dataset):
            names = ", ".join(list(self.dataset)[:5])
            raise UsageError(f"{name} is not a dataset, but has {names}: pass one of them, or a dict of tensors")
        if not hasattr(self.dataset, "__len__") or not hasattr(self.dataset, "__getitem__"):
            raise UsageError(f"{name} is not a dataset: use a tensor, or an object with __getitem__ and __len__")
        return len(self.dataset)

    def count_positions(self) -> int | None:
        """Returns how many samples, or whole batches, are divided among the agents in an epoch.

        With a sampler, a sample counts as often as the sampler yields it. Returns None if the number is not known: for
        an ``IterableDataset``, and for a sampler without a length.

        Raises:
            UsageError: This is not a dataset, or there is no batch.
        """
        if self.is_stream:
            return None
        sampler = self.sampler if self.batch_sampler is None else self.batch_sampler
        samples = self.count_samples()
        count = samples if sampler is None else length_of(sampler)
        if not self.drop_last or count is None or self.batch_size is None:
            return count
        if 0 < count < self.batch_size:
            raise UsageError(
                f"there are {count} samples, and drop_last leaves out batches with less than {self.batch_size}: use a "
                "smaller batch_size, or drop_last=False"
            )
        return count // self.batch_size

    def estimate_positions(self) -> int | None:
        """Returns what :meth:`count_positions` would for an ``IterableDataset`` that has a length, else None."""
        samples = length_of(self.dataset) if self.is_stream else None
        if samples is None or not self.whole_batches or self.batch_size is None:
            return samples
        return samples // self.batch_size if self.drop_last else -(-samples // self.batch_size)

    def matches(self, other: LoaderOptions) -> bool:
        """Returns whether both read the same samples in the same order, so that one can continue the other."""
        own, others = (
            (options.batch_size, options.seed, options.shuffle, options.drop_last, options.num_workers)
            for options in (self, other)
        )
        return (
            own == others
            and datasets_equal(self.dataset, other.dataset)
            and datasets_equal(self.sampler, other.sampler)
            and datasets_equal(self.batch_sampler, other.batch_sampler)
        )


def _merge_equal_samples(samples: list[Any]) -> Any:
    """Merges samples as ``DataLoader`` does by default, and says what to do if that fails."""
    try:
        return default_collate(samples)
    except (RuntimeError, TypeError) as e:
        e.add_note(
            "These samples cannot be merged to a batch: pass agent.shard() a collate_fn that pads them, or "
            "collate_fn=list to get them as a list"
        )
        raise


def length_of(iterable: Any) -> int | None:
    """Returns the length of a sampler or a stream, or None if it has none."""
    try:
        return len(iterable)
    except TypeError, NotImplementedError:
        return None


def describe_loader(
    dataset: Any,
    batch_size: int | EllipsisType | None = ...,
    *,
    seed: int | None = None,
    shuffle: bool | None = None,
    workers: int | None = None,
    collate_fn: CollateFunction | None = None,
    **settings: Any,
) -> LoaderOptions:
    """Returns the options for a dataset, or those of a ``DataLoader`` with changes.

    Args:
        dataset: A dataset, a ``DataLoader``, or :class:`LoaderOptions`.
        batch_size: Samples per agent and step; 1 by default, as for a ``DataLoader``.
        seed: Seed of the random orders; by default that of the generator, or 0.
        shuffle: Whether each epoch has a new random order; true by default.
        workers: The same as ``num_workers``.
        collate_fn: Merges a list of samples to a batch.
        settings: See :class:`LoaderSettings`.
    """
    given = {"seed": seed, "shuffle": shuffle, "collate_fn": collate_fn}
    changes: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    if shuffle is not None:
        changes["asks_for_shuffle"] = shuffle
    if batch_size is not ...:
        changes["batch_size"] = batch_size
    if workers is not None:
        settings["num_workers"] = workers
    generator = settings.pop("generator", None)
    if generator is not None:
        changes.setdefault("seed", _seed_of(generator))
    settings.pop("in_order", None)  # (the order is always kept)
    reading: dict[str, Any] = {name: settings.pop(name) for name in _READING_SETTINGS if name in settings}
    unknown = settings.keys() - LoaderSettings.__annotations__.keys()
    if unknown:
        raise TypeError(f"shard() got an unexpected keyword argument {unknown.pop()!r}")
    changes |= settings
    if isinstance(dataset, LoaderOptions):
        options = dataset
    else:
        options = _take_over(dataset) if isinstance(dataset, DataLoader) else LoaderOptions(dataset)
    inherited = dict(options.reading)
    if reading.get("num_workers") == 0:
        inherited = {name: value for name, value in inherited.items() if name not in _WORKER_SETTINGS}
    options = replace(options, **changes, reading={**inherited, **reading})
    sampler = options.sampler
    if shuffle and (sampler is not None or options.batch_sampler is not None):
        raise UsageError(f"shuffle=True and {options.order_name} both determine the order: leave one of them out")
    if shuffle and options.is_stream:
        logger.warning(f"{options.order_name} is an iterable dataset, and shuffle=True has no effect: let it shuffle")
    return _with_sampler(replace(options, sampler=None), sampler) if _is_distributed(sampler) else options


def _take_over(loader: DataLoader[Any]) -> LoaderOptions:
    """Returns the options of an existing ``DataLoader``."""
    kind = type(loader)
    if kind.__iter__ is not DataLoader.__iter__ and not _is_of_pytorch(loader, "StatefulDataLoader"):
        raise UsageError(
            f"{kind.__name__} has an __iter__() of its own, whose effect would be lost: pass a plain DataLoader, or "
            "the dataset"
        )
    batches: Any = loader.batch_sampler
    options = LoaderOptions(
        loader.dataset,
        loader.batch_size,
        0 if loader.generator is None else _seed_of(loader.generator),
        drop_last=loader.drop_last,
        collate_fn=None if loader.collate_fn in (default_collate, default_convert) else loader.collate_fn,
        reading={name: getattr(loader, name) for name in _READING_SETTINGS},
        loader=loader,
    )
    if options.is_stream:
        return options
    if batches is not None and not _is_of_pytorch(batches, "BatchSampler"):
        return replace(options, batch_size=1, drop_last=False, batch_sampler=batches)
    if batches is not None:
        options = replace(options, batch_size=batches.batch_size, drop_last=batches.drop_last)
    return _with_sampler(options, loader.sampler if batches is None else batches.sampler)


def _with_sampler(options: LoaderOptions, sampler: Any) -> LoaderOptions:
    """Returns ``options`` with a sampler. If that yields all samples once, ``shuffle`` says the same.

    A ``DistributedSampler`` would yield a part of the samples, and the agents divide all of them.
    """
    if _is_distributed(sampler):
        shuffle, sampler = sampler.shuffle, SequentialSampler(sampler.dataset)
        sampler = RandomSampler(sampler.data_source) if shuffle else sampler
    shuffle = _is_of_pytorch(sampler, "RandomSampler")
    all_once = not (sampler.replacement or has_num_samples(sampler)) if shuffle else type(sampler) is SequentialSampler
    if not all_once or len(sampler) != options.count_samples():
        return replace(options, sampler=sampler)
    generator = getattr(sampler, "generator", None)
    seed = options.seed if generator is None else _seed_of(generator)
    return replace(options, shuffle=shuffle, asks_for_shuffle=shuffle, seed=seed)


def _is_distributed(sampler: Any) -> bool:
    """Returns whether this is a ``DistributedSampler``.

    Raises:
        UsageError: It is a subclass with an order of its own.
    """
    if not isinstance(sampler, DistributedSampler):
        return False
    if type(sampler).__iter__ is not DistributedSampler.__iter__:
        raise UsageError(
            f"{type(sampler).__name__} yields a part of the samples for each process, in an order of its own, and the "
            "agents divide all samples themselves: pass a sampler that yields the indices of all processes"
        )
    return True


def _is_of_pytorch(part: Any, name: str) -> bool:
    """Returns whether this is an object of that class, not of a subclass, of PyTorch or torchdata."""
    return type(part).__name__ == name and type(part).__module__.split(".")[0] in ("torch", "torchdata")


def _seed_of(generator: torch.Generator) -> int:
    return generator.initial_seed() % (1 << 63)
