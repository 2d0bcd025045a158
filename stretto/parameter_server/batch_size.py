"""Batch sizes of slow agents: an agent that makes the others wait trains fewer samples a step."""

from __future__ import annotations

from typing import Final

_DECREASE, _INCREASE, _MIN_FRACTION = 0.9, 1.02, 1 / 64
"""Factors by which the fraction changes after a push, and the smallest fraction."""
_MIN_SAMPLES: Final = 3.0
"""The smallest batch size, unless the script asks for less. With 2, the last batch of an epoch could have one sample,
which batch normalization refuses."""


class BatchSizer:
    """Chooses the batch size of one agent from its distance to the others.

    Args:
        bound: the staleness limit in steps. With 0 or None no agent waits for a slow one, and all batches are full.
    """

    def __init__(self, bound: int | None) -> None:
        self._bound, self._fraction = bound, 1.0

    def record_push(self, clock: int, slowest: int, fastest: int) -> None:
        """Update the fraction after this agent's push number ``clock``.

        The fraction shrinks while this agent is the slowest and the fastest one waits for it. Otherwise all agents
        would train at its speed. It grows again when this agent is the fastest.

        Args:
            slowest: pushes of the slowest agent.
            fastest: pushes of the fastest agent.
        """
        if self._bound and clock <= slowest and fastest - clock >= self._bound:
            self._fraction = max(_MIN_FRACTION, self._fraction * _DECREASE)
        elif self._bound and clock >= fastest:
            self._fraction = min(1.0, self._fraction * _INCREASE)

    def batch_size(self, wanted: float) -> float:
        """Return the number of samples to ask for, where the script wants ``wanted`` samples a step."""
        return max(min(_MIN_SAMPLES, wanted), wanted * self._fraction)
