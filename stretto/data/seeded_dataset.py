"""Makes random augmentation reproducible when worker processes load the samples.

The random generators are seeded before each batch is read. So the samples do not depend on which worker reads them, nor
on whether the run was interrupted before.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.utils.data import Dataset, get_worker_info

from stretto.data.own_random_state import seed_global_generators
from stretto.data.worker_signals import outlive_sigterm_to_all


class SeededDataset(Dataset[Any]):
    """Wraps a map-style dataset. What to read is requested as a pair of a seed and an index, or a list of indices."""

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset

    def __getitem__(self, seed_and_index: tuple[int, Any]) -> Any:
        seed, index = seed_and_index
        seed_global_generators(seed)
        return self.dataset[index]

    def __getitems__(self, seed_and_indices: tuple[int, list[Any]]) -> list[Any]:
        seed, indices = seed_and_indices
        seed_global_generators(seed)
        get_batch = getattr(self.dataset, "__getitems__", None)
        if get_batch is not None:
            samples: list[Any] = get_batch(indices)
            return samples
        return [self.dataset[index] for index in indices]


class WorkerStart:
    """Is called when a worker starts: ``get_worker_info().dataset`` is to be the dataset that the script knows."""

    def __init__(self, worker_init_fn: Callable[[int], object] | None) -> None:
        self._worker_init_fn = worker_init_fn

    def __call__(self, worker: int) -> None:
        outlive_sigterm_to_all()
        info: Any = get_worker_info()
        object.__setattr__(info, "dataset", info.dataset.dataset)  # (it cannot be assigned to)
        if self._worker_init_fn is not None:
            self._worker_init_fn(worker)
