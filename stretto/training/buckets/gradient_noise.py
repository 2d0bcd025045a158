"""Sums from which the gradient noise scale is computed, and how far the weights of agents are apart.

They compare what each agent sends with the mean over agents. This is done only now and then, since it reads every
element once more.
"""

from __future__ import annotations

from typing import Final

from torch import Tensor, linalg

_INTERVAL: Final = 32
"""The number of exchanges of a bucket from one measurement to the next."""


class GradientNoise:
    """The sums of one agent.

    Attributes:
        local_squares: squares of all elements that this agent sent.
        mean_squares: squares of the same elements of the mean over agents.
    """

    def __init__(self) -> None:
        self.local_squares = 0.0
        self.mean_squares = 0.0

    def record_local(self, x: Tensor, times_sent: int) -> bool:
        """Add ``x``, which is about to be sent, if it is time to measure.

        Args:
            times_sent: how often its bucket has been sent before.

        Returns:
            Whether :meth:`record_mean` is to be called with the mean.
        """
        measures = times_sent % _INTERVAL == 0 and bool(x.numel())
        if measures:
            self.local_squares += _sum_of_squares(x)
        return measures

    def record_mean(self, mean: Tensor) -> None:
        """Add the mean of the tensors that all agents sent."""
        self.mean_squares += _sum_of_squares(mean)


def _sum_of_squares(x: Tensor) -> float:
    return float(linalg.vector_norm(x.float())) ** 2
