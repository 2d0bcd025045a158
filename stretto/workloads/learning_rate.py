"""The learning rate during a training: a linear warm-up, and a linear decay to zero.

It follows the number of trained samples, so it is equal on all agents, and does not depend on how many there are.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from torch.optim import Optimizer

WARM_UP: Final = 0.05
"""The share of the training in which the learning rate rises."""
_FIRST: Final = 0.1
"""The least factor during the warm-up, so that the first step changes something."""


def factor(share: float) -> float:
    """Returns the factor of the learning rate after a ``share`` of the training.

    >>> [factor(share) for share in (0.0, 0.025, 0.05, 0.525, 1.0)]
    [0.1, 0.5, 1.0, 0.5, 0.0]
    """
    return max(_FIRST, share / WARM_UP) if share < WARM_UP else max(0.0, (1 - share) / (1 - WARM_UP))


def schedule(optimizer: Optimizer, lr: float, samples: int | None) -> Callable[[int], None]:
    """Returns a function that sets the learning rate after some trained samples.

    Args:
        samples: those of the whole training; None for a constant rate.
    """

    def set_rate(trained: int) -> None:
        if samples is not None:
            for group in optimizer.param_groups:
                group["lr"] = lr * factor(trained / samples)

    return set_rate
