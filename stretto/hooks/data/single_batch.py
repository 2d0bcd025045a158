"""Loads one batch beside the script's own passes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from torch.utils.data import DataLoader

_TIMEOUT_SECONDS: Final = 120


def load_batch(loader: DataLoader[Any], indices: Any, collate: Callable[[Any], Any], *, in_worker: bool) -> Any:
    """Call it inside a ``CommonState``, where no loader is divided."""
    is_batched = loader.batch_sampler is not None
    options: dict[str, Any] = {"batch_sampler": [indices]} if is_batched else {"sampler": [0], "batch_size": None}
    if in_worker:
        options |= {
            "num_workers": 1,
            "worker_init_fn": loader.worker_init_fn if loader.num_workers else None,
            "multiprocessing_context": loader.multiprocessing_context if loader.num_workers else "fork",
            "timeout": _TIMEOUT_SECONDS,
        }
    (batch,) = DataLoader(loader.dataset, collate_fn=collate, **options)
    return batch
