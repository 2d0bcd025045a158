"""Detects scripts that accumulate gradients over batches without ``agent.accumulate()``, in runs with checkpoints.

Each such batch counts as a step, so a checkpoint can follow it. A checkpoint holds no gradients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from torch.optim import Optimizer

from stretto.agent.checks.every_step import call_before_every_step
from stretto.core.logging import logger
from stretto.training.position import Position
from stretto.training.state import TrainingState

_OPTIMIZER_STEPS: Final = 4
"""This many steps in a row must have equally many batches. A script or a ``GradScaler`` skips steps less regularly."""


class UnmarkedAccumulation:
    """Warns once, on the first agent.

    Args:
        applies: returns whether the loader decides when checkpoints are saved.
    """

    def __init__(self, position: Position, state: TrainingState, applies: Callable[[], bool]) -> None:
        self._position, self._state, self._applies = position, state, applies
        self._steps, self._has_warned = 0, False
        self._batches = deque[int](maxlen=_OPTIMIZER_STEPS)
        """The number of batches of each of the latest optimizer steps."""
        call_before_every_step(self, UnmarkedAccumulation._before_step)

    def _before_step(self, optimizer: Optimizer) -> None:
        position, state = self._position, self._state
        if self._has_warned or position.rank or not self._applies() or optimizer not in state.optimizers:
            return
        before, self._steps = self._steps, position.run_steps
        if self._steps > before and not state.synchronizer.uses_servers:
            self._batches.append(self._steps - before)
        if len(self._batches) == _OPTIMIZER_STEPS and min(self._batches) == max(self._batches) > 1:
            self._has_warned = True
            logger.warning(
                f"the optimizer makes one step in {self._batches[0]} batches. If the script accumulates gradients, put "
                "the backward passes before the last one under `with agent.accumulate():`. Otherwise a checkpoint can "
                "fall between them, and a resumed run loses these gradients"
            )
