"""Copies finished buckets of gradients into shared memory inside the backward pass, while they are in the cache.

That serves a granted sum on the CPU, where a thread would only take a core from the pass. The all-reduce must follow
the pass at once, since only autograd's own writes are noticed.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from ...messages.gradients import Grant
from .tiled import TiledGradients


class EarlyCopies:
    """The hooks of one backward pass, which write the gradients times ``weight`` into ``memory``."""

    def __init__(self, tiled: TiledGradients, grant: Grant, memory: Tensor, weight: float) -> None:
        self._tiled = tiled
        self._grant = grant
        self._memory = memory
        self._weight = weight
        self._copied: dict[int, tuple[list[object], float]] = {}
        # The first parameter of a bucket usually gets its gradient last.
        self._hooks = [
            tiled.parameters_in(bucket)[0].register_post_accumulate_grad_hook(partial(self._copy, bucket))
            for bucket in range(1, len(tiled.tiles))
        ]

    def _copy(self, bucket: int, _: Tensor) -> None:
        if (squares := self._tiled.copy_bucket(self._memory, bucket, self._weight)) is not None:
            self._copied[bucket] = self._tiled.count_writes(bucket), squares

    def stop(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def confirm(self, final: TiledGradients, grant: Grant, weight: float) -> dict[int, float]:
        """Return the buckets that are still up to date, each with the sum of its squares."""
        if (grant, weight) != (self._grant, self._weight):
            return {}
        return {bucket: x for bucket, (writes, x) in self._copied.items() if writes == final.count_writes(bucket)}
