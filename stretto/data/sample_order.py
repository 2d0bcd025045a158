"""The order of the samples in an epoch: a permutation, or what a sampler yields.

It is the same on every agent and machine, and can be computed again for any epoch.

A *position* is usually that of a sample. With whole batches it is that of a batch: of one that a batch sampler yields,
or of ``batch_size`` samples in a row.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final
from zlib import crc32

import torch
from torch import Tensor

from stretto.core.tensor_info import derive_seed
from stretto.data.assignment import Ranges
from stretto.data.data_checksum import data_checksum
from stretto.data.loader_options import LoaderOptions, length_of
from stretto.data.own_random_state import OwnRandomState
from stretto.data.plan import PlannedBatch
from stretto.errors import DataError

_CHUNK: Final = 1024
"""How many indices are read at once from a sampler without a length."""
_MAX_KEPT: Final = 1 << 20
"""How many of its indices are kept, in case that samples of a lost agent must be read again."""


def permutation(samples: int, seed: int, epoch: int) -> Tensor:
    """Returns the shuffled order of one epoch: int64 ``[samples]``."""
    generator = torch.Generator().manual_seed(derive_seed(seed, epoch))
    return torch.randperm(samples, generator=generator, device="cpu")


class _DatasetOrder:
    """All samples of a dataset, shuffled or not. The order is computed once per epoch."""

    def __init__(self, samples: int, seed: int, shuffle: bool) -> None:
        self._samples, self._seed, self._shuffle = samples, seed, shuffle
        self._epoch, self._indices = -1, torch.empty(0, dtype=torch.int64, device="cpu")

    def read(self, epoch: int, positions: Ranges) -> Tensor:
        if self._epoch != epoch:
            self._epoch, count = epoch, self._samples
            self._indices = (
                permutation(count, self._seed, epoch) if self._shuffle else torch.arange(count, device="cpu")
            )
        pieces = [self._indices[start:stop] for start, stop in positions]
        return pieces[0] if len(pieces) == 1 else torch.cat(pieces)


class _SamplerOrder:
    """What a sampler yields. If it has a length, it is read at once, and else as far as needed: it may be endless.

    Attributes:
        checksum: A checksum of how the current epoch begins.
    """

    def __init__(self, sampler: Iterable[Any], seed: int) -> None:
        self._sampler, self._seed, self._length = sampler, seed, length_of(sampler)
        self._random_state = OwnRandomState(sampler)
        self._epoch, self._first, self.checksum = -1, 0, 0
        self._kept: list[Any] = []
        self._rest: Iterator[Any] = iter(())

    def read(self, epoch: int, positions: Ranges) -> list[Any]:
        return [key for start, stop in positions for key in self._read_range(epoch, start, stop)]

    def find_end(self, epoch: int, position: int) -> int | None:
        self._read_range(epoch, position, position + 1)
        end = self._first + len(self._kept)
        return end if end <= position else None

    def _read_range(self, epoch: int, start: int, stop: int) -> list[Any]:
        restart = epoch != self._epoch or start < self._first
        missing = stop - self._first - len(self._kept)
        if restart or missing > 0:
            with self._random_state.active():
                if restart:
                    self._restart(epoch)
                    missing = stop
                self._kept += islice(self._rest, max(missing, _CHUNK))
                self.checksum = self.checksum or _checksum(self._kept[:_CHUNK])
        found = self._kept[start - self._first : stop - self._first]
        if len(self._kept) > _MAX_KEPT and self._length is None:
            self._first += len(self._kept) // 2
            del self._kept[: len(self._kept) // 2]
        return found

    def _restart(self, epoch: int) -> None:
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(epoch)
        self._random_state.seed(self._seed, epoch)
        self._rest, self._epoch, self._first, self.checksum = iter(self._sampler), epoch, 0, 0
        self._kept = [] if self._length is None else list(islice(self._rest, self._length + 1))
        if self._length not in (None, len(self._kept)):
            found = f"only {len(self._kept)}" if len(self._kept) < self._length else "more"
            raise DataError(
                f"{type(self._sampler).__name__} has the length {self._length}, but yielded {found} in epoch {epoch}: "
                "let its __len__ return how many it yields, or remove __len__ if the number is not always the same"
            )


class SampleOrder:
    """Maps positions in an epoch to what the ``DataLoader`` reads there."""

    def __init__(self, options: LoaderOptions) -> None:
        sampler = options.sampler if options.batch_sampler is None else options.batch_sampler
        self._order: _DatasetOrder | _SamplerOrder = (
            _DatasetOrder(options.count_samples(), options.seed, options.shuffle)
            if sampler is None
            else _SamplerOrder(sampler, options.seed)
        )
        self._samples_per_position = options.batch_size if options.drop_last and options.batch_size else 1
        self._data_checksum = data_checksum(options.dataset)
        self._yields_batches, self._one_index = options.batch_sampler is not None, options.batch_size is None

    def read(self, epoch: int, positions: Ranges) -> Any:
        """Returns the sample indices at ``positions``: int64, 1-d, or a list if a sampler yields them.

        If the dataset makes the batches, returns the one index at ``positions``.
        """
        found = self._order.read(epoch, self._scale(positions))
        return found[0] if self._one_index else [*found[0]] if self._yields_batches else found

    def find_end(self, epoch: int, position: int) -> int | None:
        """Returns at which position the epoch ends, or None if that is after ``position``.

        Only for a sampler without a length.
        """
        assert isinstance(self._order, _SamplerOrder)
        end = self._order.find_end(epoch, (position + 1) * self._samples_per_position - 1)
        return None if end is None else end // self._samples_per_position

    def describe(self, batch: PlannedBatch) -> PlannedBatch:
        """Returns ``batch`` with its weight, and a checksum of the data and of what a sampler yielded for all."""
        if isinstance(self._order, _DatasetOrder):
            return batch._replace(checksum=self._data_checksum)
        assignment = batch.assignment
        all_keys = self._order.read(batch.epoch, self._scale(assignment.batch(batch.step)))
        own_keys = self._order.read(batch.epoch, self._scale(assignment.part(batch.step, batch.rank)))
        own, total = (_count_samples(keys, are_batches=self._yields_batches) for keys in (own_keys, all_keys))
        weight = own * assignment.num_agents / total
        return batch._replace(
            weight=weight, checksum=_checksum(all_keys) ^ self._data_checksum, order_checksum=self._order.checksum
        )

    def _scale(self, positions: Ranges) -> Ranges:
        size = self._samples_per_position
        return positions if size == 1 else tuple((start * size, stop * size) for start, stop in positions)


def _checksum(keys: list[Any]) -> int:
    return crc32(repr([key.tolist() if isinstance(key, Tensor) else key for key in keys]).encode())


def _count_samples(keys: list[Any], *, are_batches: bool) -> int:
    """Returns the number of samples.

    Args:
        keys: What a sampler has yielded.
        are_batches: Whether each key is a batch of indices. Otherwise it may be one or a list: the dataset decides.
    """
    return sum(len(key) if are_batches or isinstance(key, list) or getattr(key, "ndim", 0) > 0 else 1 for key in keys)
