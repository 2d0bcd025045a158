"""Reads iterables that shuffle: always in the same order for the same epoch, without an effect on the training script.

An agent may then join or resume in the middle of an epoch, and reads what the others have read.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from zlib import crc32

import numpy as np
import torch

from stretto.core import random_state
from stretto.core.tensor_info import derive_seed

_MAX_DEPTH: Final = 3
"""How deep samplers may be nested for their generators to be found."""


def seed_global_generators(seed: int) -> None:
    """Seeds the global random generators of PyTorch (on the CPU), NumPy and Python."""
    random.seed(seed)
    np.random.seed(seed % (1 << 32))
    torch.default_generator.manual_seed(seed)


class OwnRandomState:
    """The state that random generators have while an iterable is read.

    It covers the global generators, and those that the iterable holds in its attributes.
    """

    def __init__(self, iterable: Any) -> None:
        self._generators = list(_find_generators(iterable))
        self._seeds = [_seed_of(generator) for generator in self._generators]
        self._state: Any = None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Gives the generators this state, and restores theirs at the end."""
        before = self._capture()
        if self._state is not None:
            self._restore(self._state)
        try:
            yield
        finally:
            self._state = self._capture()
            self._restore(before)

    def seed(self, seed: int, epoch: int) -> None:
        """Seeds all generators for an epoch. Call it while this state is active."""
        seed_global_generators(derive_seed(seed, epoch) % (1 << 32))
        for generator, own_seed in zip(self._generators, self._seeds, strict=True):
            epoch_seed = derive_seed(own_seed, epoch)
            if isinstance(generator, torch.Generator):
                generator.manual_seed(epoch_seed)
            elif isinstance(generator, random.Random):
                generator.seed(epoch_seed)
            elif isinstance(generator, np.random.RandomState):
                generator.seed(epoch_seed % (1 << 32))
            else:
                generator.bit_generator.state = type(generator.bit_generator)(epoch_seed).state

    def _capture(self) -> Any:
        return random_state.capture(), [_get_state(generator) for generator in self._generators]

    def _restore(self, state: Any) -> None:
        global_state, states = state
        random_state.restore(global_state)
        for generator, own_state in zip(self._generators, states, strict=True):
            if isinstance(generator, torch.Generator):
                generator.set_state(own_state)
            elif isinstance(generator, random.Random):
                generator.setstate(own_state)
            elif isinstance(generator, np.random.RandomState):
                generator.set_state(own_state)
            else:
                generator.bit_generator.state = own_state


def _find_generators(value: Any, depth: int = _MAX_DEPTH) -> Iterator[Any]:
    """Yields the random generators among the attributes of an iterable, and of iterables in it."""
    if isinstance(value, torch.Generator | np.random.Generator | np.random.RandomState | random.Random):
        yield value
    elif depth and hasattr(value, "__iter__"):
        for attribute in getattr(value, "__dict__", {}).values():
            yield from _find_generators(attribute, depth - 1)


def _get_state(generator: Any) -> Any:
    if isinstance(generator, torch.Generator | np.random.RandomState):
        return generator.get_state()
    return generator.getstate() if isinstance(generator, random.Random) else generator.bit_generator.state


def _seed_of(generator: Any) -> int:
    if isinstance(generator, torch.Generator):
        return generator.initial_seed()
    return crc32(repr(_get_state(generator)).encode())
