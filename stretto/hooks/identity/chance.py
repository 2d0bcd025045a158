"""Finds the samples that are random on purpose, as with an augmentation that seeds itself."""

from __future__ import annotations

import copy
import time
from contextlib import ExitStack
from itertools import islice
from typing import Any, Final

import torch
from torch.utils.data import DataLoader

from ..data.checks.probes import has_position
from ..data.random_streams import CommonState, RandomStreams
from .measures import Measure, measure_all

ALL_FIELDS: Final = frozenset(range(64))
_BATCHES: Final = 16
_LOADING_SECONDS: Final = 10.0
_CLOCK_SECONDS: Final = 1.05
"""After this pause, a seed from the clock is another one."""


def find_random_fields(loader: DataLoader[Any], streams: RandomStreams) -> frozenset[int]:
    """Load the first batches twice from the same generators, and return the positions of the tensors that differ.

    That may change a dataset's state. So call it only if the data differ from those of the first start anyway.
    """
    if has_position(loader.dataset):
        return ALL_FIELDS
    first = _load(loader, streams, _BATCHES)
    time.sleep(_CLOCK_SECONDS)
    pairs = list(zip(first, _load(loader, streams, len(first)), strict=False))
    if any(len(one) != len(other) for one, other in pairs) or (first and not pairs):
        return ALL_FIELDS
    return frozenset(at for one, other in pairs for at in range(len(one)) if one[at] != other[at])


def _load(loader: DataLoader[Any], streams: RandomStreams, count: int) -> list[list[Measure]]:
    """A copy of the loader has workers of its own."""
    twin = copy.copy(loader)
    vars(twin).update(persistent_workers=False, _iterator=None)
    found = []
    deadline = time.monotonic() + _LOADING_SECONDS
    with CommonState(streams, 0), ExitStack() as undo:
        for owner in (loader, loader.sampler, getattr(loader.batch_sampler, "sampler", None)):
            if isinstance(generator := getattr(owner, "generator", None), torch.Generator):
                undo.callback(generator.set_state, generator.get_state())
        for batch in islice(twin, count):
            found.append(measure_all(batch))
            if time.monotonic() > deadline:
                break
    return found
