"""Makes batches of a stream, in this process or in the workers of a ``DataLoader``.

Each worker iterates its own copy of the dataset, which must yield a part of the stream for each worker: PyTorch calls
this splitting by ``get_worker_info()``. Each worker makes batches of its part, and the ``DataLoader`` yields them in
turn, always in the same order. These batches are divided among the agents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterDataPipe, get_worker_info

from stretto.core.torch_internals import tree_leaves
from stretto.data.loader_options import CollateFunction, LoaderOptions
from stretto.data.worker_signals import outlive_sigterm_to_all
from stretto.errors import UsageError


class LoadedBatch(NamedTuple):
    """A batch that a ``DataLoader`` has made of a stream.

    Attributes:
        samples: The number of samples.
        checksum: A checksum of the first and the last sample.
        batch: The batch.
    """

    samples: int
    checksum: int
    batch: Any


class LoadedStream:
    """Iterates over the batches that a ``DataLoader`` makes of a stream. Each iteration starts new workers."""

    def __init__(self, options: LoaderOptions) -> None:
        self._options = options

    def set_epoch(self, epoch: int) -> None:
        """Passes the epoch on to the dataset."""
        if hasattr(self._options.dataset, "set_epoch"):
            self._options.dataset.set_epoch(epoch)

    def __iter__(self) -> Iterator[LoadedBatch]:
        options, reading = self._options, dict(self._options.reading)
        workers = options.num_workers
        if workers:
            # Persistent workers would not know the epoch, and go on with the random state of the one before.
            reading |= {"persistent_workers": False, "worker_init_fn": _WorkerStart(reading.get("worker_init_fn"))}
        collate = _MeasuringCollate(options.merge_samples, options.batch_size is not None)
        loader: Any = DataLoader(
            options.dataset, options.batch_size, drop_last=options.drop_last, collate_fn=collate, **reading
        )
        for is_split, *loaded in loader:
            if workers > 1 and not is_split:
                name = type(options.dataset).__name__
                raise UsageError(
                    f"each of {workers} workers reads all of {name}, since it does not ask which worker it is in: let "
                    "its __iter__() yield a part of the samples, by torch.utils.data.get_worker_info(), or use one "
                    "worker"
                )
            yield LoadedBatch(*loaded)


class _MeasuringCollate:
    """Makes a batch, and counts and identifies its samples."""

    def __init__(self, collate_fn: CollateFunction, gets_samples: bool) -> None:
        self._collate_fn, self._gets_samples = collate_fn, gets_samples

    def __call__(self, data: Any) -> tuple[bool, int, int, Any]:
        samples = data if self._gets_samples else [data]
        found = checksum([samples[0], samples[-1]])
        return _WorkerStart.knows_worker, len(samples), found, self._collate_fn(data)


class _WorkerStart:
    """Is called when a worker starts, and notices from then on if the dataset asks which worker it is in."""

    knows_worker = False

    def __init__(self, worker_init_fn: Callable[[int], object] | None) -> None:
        self._worker_init_fn = worker_init_fn

    def __call__(self, worker: int) -> None:
        outlive_sigterm_to_all()
        info: Any = get_worker_info()
        _WorkerStart.knows_worker = isinstance(info.dataset, IterDataPipe)  # (PyTorch has told it)

        def get_attribute(self: Any, name: str) -> Any:
            _WorkerStart.knows_worker |= name in ("id", "num_workers")
            return object.__getattribute__(self, name)

        kind = type(type(info).__name__, (type(info),), {"__slots__": (), "__getattribute__": get_attribute})
        object.__setattr__(info, "__class__", kind)  # (it cannot be assigned to)
        if self._worker_init_fn is not None:
            self._worker_init_fn(worker)


def checksum(samples: Any) -> int:
    """Returns a CRC-32 that identifies samples.

    It covers integers and strings. Only if there are none, it covers floating-point values: these may differ between
    agents if a stream adds noise.
    """
    exact, floating = list[bytes](), list[bytes]()
    for x in tree_leaves(samples, is_leaf=lambda x: isinstance(x, LoadedBatch)):
        if isinstance(x, Tensor):
            x = x.detach().cpu().float() if x.dtype == torch.bfloat16 else x.detach().cpu()  # noqa: PLW2901  (NumPy lacks it)
        if isinstance(x, Tensor | np.ndarray | np.generic):
            array = np.asarray(x)
            (floating if array.dtype.kind in "fc" else exact).append(array.tobytes())
        elif isinstance(x, LoadedBatch):
            exact.append(str(x.checksum).encode())
        elif isinstance(x, str | bytes | int | float):
            (floating if isinstance(x, float) else exact).append(str(x).encode())
    return crc32(b"|".join(exact or floating))
