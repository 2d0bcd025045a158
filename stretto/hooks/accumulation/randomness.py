"""The random numbers of forward passes. The script's generators must not show which ones a machine has computed.

So each micro-batch has generators of its own. But loaders shuffle with PyTorch's CPU generator, and keep their order
only if that advances as it does alone. A call that draws a fixed, small count of numbers from it therefore gets the
script's own numbers, and a machine that defers the call skips as many.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

_COUNTED_CALLS: Final = 2
"""No machine defers these first ones, so all find the same count."""
_MOST_DRAWS: Final = 1 << 16
_MOST_KEYS: Final = 100_000
_COMPARED: Final = 4


class DrawCounts:
    """How many numbers each call draws from PyTorch's CPU generator, by its key."""

    def __init__(self) -> None:
        self._counts: dict[int, list[int]] = {}

    def find_start(self, key: int) -> Tensor | None:
        """Return the state of the script's generator, if this call draws from that."""
        counts = self._counts.get(key, [])
        if not counts and len(self._counts) >= _MOST_KEYS:
            return None
        return torch.get_rng_state() if len(counts) < _COUNTED_CALLS or min(counts) == max(counts) > 0 else None

    @property
    def has_any(self) -> bool:
        return any(min(counts) == max(counts) > 0 for counts in self._counts.values())

    def may_draw(self, key: int) -> bool:
        return self._counts.get(key) != [0] * _COUNTED_CALLS

    def advance(self, key: int, start: Tensor | None, end: Tensor | None = None) -> None:
        """Move the script's generator past a call. If that was made, it has ended with the state ``end``."""
        if start is None:
            return
        counts = self._counts.get(key, [])
        if end is None or len(counts) == _COUNTED_CALLS:
            _draw(torch.default_generator, max([0, *counts]))
        else:
            self._counts[key] = [*counts, _count_draws(start, end)]
            torch.set_rng_state(end)


def _draw(generator: torch.Generator, count: int) -> Tensor:
    return torch.empty(count, dtype=torch.int32, device="cpu").random_(generator=generator)


def _count_draws(start: Tensor, end: Tensor) -> int:
    """Return -1 if they are too many."""
    if start.equal(end):
        return 0
    windows = _draw(torch.Generator().set_state(start), _MOST_DRAWS).unfold(0, _COMPARED, 1)
    return int((windows == _draw(torch.Generator().set_state(end), _COMPARED)).all(1).int().argmax()) or -1


@contextmanager
def drawing_from(start: Tensor | None) -> Iterator[None]:
    """Inside, the CPU generator continues from this state, if there is one."""
    with torch.random.fork_rng([], enabled=start is not None, device_type="cpu"):
        if start is not None:
            torch.set_rng_state(start)
        yield
