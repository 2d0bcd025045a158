"""Detects scripts without ``agent.shard()`` in which all agents draw the same batches, or the same noise."""

from __future__ import annotations

import math
from typing import Final

import torch
from torch import Tensor
from torch.optim import Optimizer

from stretto.agent.checks.every_step import call_before_every_step
from stretto.core.logging import logger
from stretto.training.position import Position
from stretto.training.state import TrainingState

_STEPS_FOR_SEEDS: Final = 8
_STEPS_FOR_GRADIENTS: Final = 40
"""By then the gradients of two steps are measured (:mod:`stretto.training.buckets.gradient_noise`)."""
_ADVICE: Final = (
    "Get the batches from agent.shard(), or give each agent its own seed after prepare(), as in "
    "torch.manual_seed(seed + agent.label), also for NumPy and environments"
)


class SameSamples:
    """Warns once, on the second agent: the first one keeps its seed after ``manual_seed(seed + agent.label)``.

    Attributes:
        common_seed: the seed of PyTorch that all agents had in ``prepare()``; None if they had different ones.
    """

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self.common_seed: int | None = None
        self._steps, self._is_checked = 0, False
        self._generator_state: Tensor | None = None
        call_before_every_step(self, SameSamples._before_step)

    def _before_step(self, optimizer: Optimizer) -> None:
        position, prepared = self._position, self._state.prepared
        if self._is_checked or not prepared or optimizer not in prepared[0].optimizers[-1:]:
            return
        self._is_checked = position.batches_drawn is not None or position.rank != 1 or position.is_waiting
        self._steps += 1
        found = "" if self._is_checked else self._check_seed() or self._check_gradients()
        if found:
            self._is_checked = True
            logger.warning(f"{found}. {_ADVICE}")

    def _check_seed(self) -> str:
        if self.common_seed is None:
            return ""
        before, self._generator_state = self._generator_state, torch.get_rng_state()
        has_drawn = before is None or not torch.equal(before, self._generator_state)
        if not (has_drawn and self._state.own_random and torch.initial_seed() == self.common_seed):
            self.common_seed = None
        elif self._steps == _STEPS_FOR_SEEDS:
            return "all agents have the same seed, so they draw the same random batches, dropout or noise in each step"
        return ""

    def _check_gradients(self) -> str:
        """The squares of what this agent sends are those of the mean only if all agents send the same."""
        noise = self._state.gradient_noise
        self._is_checked = self._steps >= _STEPS_FOR_GRADIENTS and noise.mean_squares > 0
        if self._is_checked and math.isclose(noise.local_squares, noise.mean_squares, rel_tol=1e-6):
            return "the gradients of all agents are identical step after step, so more agents gain nothing"
        return ""
