"""Detects scripts that join a run, and then train a model that was not given to ``agent.prepare()``.

Each agent would train by itself, without a word. The usual reason is a framework that makes its own training loop.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import nn
from torch.optim import Optimizer

from stretto.agent.checks.every_step import call_before_every_step
from stretto.core.logging import logger
from stretto.training.guesses import Guesses
from stretto.training.position import Position


class UnpreparedTraining:
    """Warns at the first step of an optimizer if no model is prepared by then. Only the first agent warns.

    Args:
        prepared: the models given to ``prepare()``, also later.
    """

    def __init__(self, position: Position, prepared: Sequence[nn.Module], guesses: Guesses) -> None:
        self._position, self._prepared, self._guesses = position, prepared, guesses
        self._is_checked = False
        call_before_every_step(self, UnpreparedTraining._before_step)

    def _before_step(self, optimizer: Optimizer) -> None:
        if self._is_checked:
            return
        self._is_checked = True
        rank, size = self._position.rank, self._position.size
        if not self._prepared and rank == 0 and size > 1:
            advice = self._guesses.find_replacement() or "`agent.prepare(model, optimizer)` before the training loop"
            logger.warning(
                f"{type(optimizer).__name__} makes a step, and nothing was given to agent.prepare(): each of {size} "
                f"agents trains a model of its own. To train one together, use {advice}"
            )
