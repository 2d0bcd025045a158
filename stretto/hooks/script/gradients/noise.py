"""Measures the gradient noise scale (McCandlish et al., 2018), which tells how much a larger batch is worth.

It is the variance of a batch's gradient, divided by the squared norm of the true one. Both follow from the norms of
a smaller and a larger batch at the same weights. An all-reduce has these anyway. Consecutive steps cannot stand in
for them: where an optimizer oscillates, even noiseless gradients look unrelated.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final

_LEAST_SAMPLES: Final = 8
_MEMORY: Final = 32
_RECENT_PART: Final = 0.5
"""The noise grows during a training, so only samples from this part of its steps count."""
_FRESH_PART: Final = 0.8
_LARGEST: Final = 1000.0


class NoiseScale:
    """The estimate from recent samples.

    >>> noise = NoiseScale()
    >>> for step in range(100, 108):
    ...     noise.add(step, (1, math.sqrt(1 + 6 / 1)), (4, math.sqrt(1 + 6 / 4)))
    >>> round(noise.estimate(107), 2)
    6.0
    """

    def __init__(self) -> None:
        self._samples = deque[tuple[int, float, float]](maxlen=_MEMORY)

    def add(self, step: int, small: tuple[float, float], large: tuple[float, float]) -> None:
        """Each of the two is a number of batches, and the norm of their mean gradient."""
        few, small_norm = small
        many, large_norm = large
        size = math.hypot(small_norm, large_norm)  # (so that no outlier outweighs the other samples)
        if not (0 < few < many and 0 < size < math.inf):
            return
        variance = ((small_norm / size) ** 2 - (large_norm / size) ** 2) / (1 / few - 1 / many)
        self._samples.append((step, variance, (large_norm / size) ** 2 - variance / many))
        while len(self._samples) > _LEAST_SAMPLES and self._samples[0][0] < _RECENT_PART * step:
            self._samples.popleft()

    def estimate(self, step: int) -> float | None:
        """Return it in batches; None without enough samples, or if the rank has long had no batch of its own."""
        if len(self._samples) < _LEAST_SAMPLES or self._samples[-1][0] < _FRESH_PART * step:
            return None
        _, variance, signal = map(math.fsum, zip(*self._samples, strict=True))
        return max(0.0, variance) / max(signal, variance / _LARGEST)
