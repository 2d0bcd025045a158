"""Finds a teacher or a moving average that was not given to ``prepare()``, and so differs between agents."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final
from weakref import WeakKeyDictionary

from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.agent.checks.every_step import call_before_every_step
from stretto.agent.implicit.heap import find_lookalikes
from stretto.core.logging import logger
from stretto.training.position import Position
from stretto.training.state import TrainingState

_SEARCH_INTERVAL: Final = 4
"""The heap is searched after 4, 16, 64, ... steps."""


class UnpreparedFollowers:
    """Warns once, on the first agent, if a copy of the model follows weights that only this agent has.

    Args:
        prepared: the models given to ``prepare()``, also later.
    """

    def __init__(self, position: Position, state: TrainingState, prepared: Sequence[nn.Module]) -> None:
        self._position, self._state, self._prepared = position, state, prepared
        self._steps, self._next_search, self._has_warned = 0, _SEARCH_INTERVAL, False
        self._first_weights = WeakKeyDictionary[nn.Module, Tensor]()
        call_before_every_step(self, UnpreparedFollowers._before_step)

    def _before_step(self, _: Optimizer) -> None:
        synchronizer, position = self._state.synchronizer, self._position
        if self._has_warned or synchronizer.keeps_weights_equal or position.rank or position.size == 1:
            return
        self._steps += 1
        for copy, before in [*self._first_weights.items()]:
            self._first_weights[copy] = _sample(copy)
            is_trained = any(p.grad is not None for p in copy.parameters())
            if synchronizer.weights_differ and not before.equal(self._first_weights[copy]) and not is_trained:
                self._warn(copy)
                return
        if self._steps >= self._next_search:
            self._next_search *= _SEARCH_INTERVAL
            known = [*self._prepared, *self._state.followers]
            found = [copy for copy in find_lookalikes(known) if any(True for _ in copy.parameters())]
            self._first_weights = WeakKeyDictionary({copy: _sample(copy) for copy in found})

    def _warn(self, copy: nn.Module) -> None:
        self._has_warned = True
        logger.warning(
            f"a copy of the model ({type(copy).__name__}) follows its weights, as a teacher or AveragedModel does. "
            f"With {self._state.prepared[0].strategy} these differ between agents, so it will differ too. Freeze it by "
            "requires_grad_(False), and give it to the same prepare(): then it is averaged after each epoch"
        )


def _sample(model: nn.Module) -> Tensor:
    *_, last = model.parameters()
    return last.detach().reshape(-1)[:64].to("cpu", copy=True)
