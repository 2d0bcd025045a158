"""Detects scripts whose agents would end with different models, because they make local steps."""

from __future__ import annotations

from typing import Final

from torch import Tensor
from torch.utils.hooks import RemovableHandle

from stretto.agent.fingerprint import fingerprint
from stretto.errors import UsageError
from stretto.training.clock import Clock
from stretto.training.position import Position
from stretto.training.state import TrainingState

_UPDATES: Final = 3
"""After this many updates by hand it is certain that a script trains in this way."""


class UpdatesByHand:
    """Refuses a script that trains without a prepared optimizer and without ``agent.shard()``.

    Local steps are counted by one of these, so the agents would never exchange anything.
    """

    def __init__(self, position: Position, state: TrainingState) -> None:
        self._position, self._state = position, state
        self._hooks: list[RemovableHandle] = []
        self._seen: list[int] = []

    def watch(self) -> None:
        """``prepare()`` has ended. With a ``Clock``, no gradient would ever come to remove the hook."""
        has_clock = any(isinstance(optimizer, Clock) for optimizer in self._state.optimizers)
        if self._state.synchronizer.trains_locally and self._position.size > 1 and not has_clock:
            parameters = [*self._state.prepared[0].models.exchanged.values()]
            self._hooks = [p.register_post_accumulate_grad_hook(self._on_gradient) for p in parameters[-1:]]

    def _on_gradient(self, _: Tensor) -> None:
        if self._position.optimizer_steps or self._position.batches_drawn is not None:
            while self._hooks:
                self._hooks.pop().remove()
            return
        weights = fingerprint(self._state.models)
        self._seen += [weights] if weights not in self._seen else []
        if len(self._seen) > _UPDATES:
            raise UsageError(
                f"{self._state.prepared[0].strategy} has never exchanged anything: it counts the steps of a prepared "
                "optimizer, or the batches of agent.shard(), and this script changes weights without either. Give its "
                "optimizer to prepare(), take the batches from agent.shard(), or use allreduce"
            )
