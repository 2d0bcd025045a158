"""Tests whether a ``collate_fn`` makes the same batch of the same samples, whatever it has collated before."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch.utils.data import DataLoader, default_collate, default_convert

from ..random_streams import CommonState, RandomStreams
from .probes import list_fields, seed_globally

_CALLS: Final = 8
_SAMPLES: Final = 4
_TIMEOUT_SECONDS: Final = 120


def find_dependence(loader: DataLoader[Any], streams: RandomStreams) -> str:
    """Return why the collator must get all batches; nothing if it need not.

    A worker makes the test, so the script's own collator keeps its state.
    """
    if loader.collate_fn in (default_collate, default_convert):
        return ""
    size = len(loader.dataset)  # type: ignore[arg-type]
    indices = list(range(min(size, loader.batch_size or _SAMPLES)))
    is_batched = loader.batch_sampler is not None
    sampling: dict[str, Any] = {"batch_sampler": [indices]} if is_batched else {"sampler": [0], "batch_size": None}
    try:
        with CommonState(streams, 0):
            (repeats,) = DataLoader(
                loader.dataset,
                collate_fn=partial(_repeats, loader.collate_fn),
                num_workers=1,
                worker_init_fn=loader.worker_init_fn if loader.num_workers else None,
                multiprocessing_context=loader.multiprocessing_context if loader.num_workers else "fork",
                timeout=_TIMEOUT_SECONDS,
                **sampling,
            )
    except Exception as e:  # (it may need the GPU, or other samples)
        return f"a test of the collate_fn in a worker raises {type(e).__name__}"
    return "" if repeats else "the collate_fn makes different batches of the same samples, as with its own generator"


def _repeats(collate: Callable[[Any], Any], samples: Any) -> bool:
    def read() -> list[Any]:
        seed_globally(0)
        return [copy.deepcopy(value) for _, value in list_fields(collate(copy.deepcopy(samples)), "batch")]

    first = read()
    later = (read() for _ in range(_CALLS - 1))
    return all(len(first) == len(other) and all(map(_is_equal, first, other)) for other in later)


def _is_equal(one: Any, other: Any) -> bool:
    if isinstance(one, str):
        return bool(one == other)
    return torch.equal(torch.as_tensor(one).nan_to_num(), torch.as_tensor(other).nan_to_num())
