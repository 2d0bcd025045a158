"""Lets a rank without an all-reduce measure the gradient noise, by making one update for two batches now and then."""

from __future__ import annotations

import math
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from ...calls.parking import can_park
from ...data.rank_data import RankData
from ...shared.shortcuts import TURN_TAKING
from ...shared.torch_internals import multiply_all
from .exchange import GradientExchange, has_closure
from .parameters import TrainedParameters, parameters_of

_LEAST_PAUSE: Final = 8
_PAUSE_GROWTH: Final = 16
"""The pause between two pairs is the steps so far divided by this. So 100,000 steps have about 120 pairs."""
_QUIET_SCALE: Final = 0.5
_QUIET_PAUSE_GROWTH: Final = 5
"""Below that noise scale, turns are far off, and each pair costs most of a step."""


class BatchPairs:
    """The first batch of a pair gets no update, so that the second one has the same weights."""

    def __init__(self, data: RankData, gradients: GradientExchange) -> None:
        self._data = data
        self._controller = data.controller
        self._gradients = gradients
        self._firsts = WeakKeyDictionary[Optimizer, tuple[float, dict[Tensor, Tensor]]]()
        """The norm and the gradients of a first batch."""
        self._first_step = 0
        self._pause_growth = _PAUSE_GROWTH

    def before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        """Call it for a step that may update. Return its arguments, if they are to change."""
        controller = self._controller
        if not controller.orders.latest.measures_noise or controller.all_reduce.is_needed:
            self._firsts.clear()
            return None
        if optimizer in self._firsts:
            return self._gradients.after_gradients(optimizer, args, kwargs, self._combine)
        step = controller.counter.current_step
        is_due = step >= self._first_step + max(_LEAST_PAUSE, step // self._pause_growth)
        if is_due and self._has_next_step(step) and TURN_TAKING not in self._data.shortcuts.disabled:
            self._first_step = step
        elif not self._firsts or step != self._first_step:  # (a further optimizer)
            return None
        if has_closure(args, kwargs):  # SAM would begin with the gradients so far, and then find none to go back by.
            self._gradients.withhold(optimizer)
        return self._gradients.after_gradients(optimizer, args, kwargs, self._keep)

    def _has_next_step(self, step: int) -> bool:
        """A save or the end of the training would lack the first batch."""
        controller = self._controller
        is_before_sync = controller.syncs.steps_since_sync + 1 >= (controller.orders.latest.steps or 0)
        return not (is_before_sync or self._data.progress.ends_epoch or 0 < controller.training.last_step <= step)

    @torch.no_grad()
    def _keep(self, optimizer: Optimizer) -> None:
        if not 0 < (norm := _measure(optimizer)) < math.inf:
            return
        kept = {p: p.grad for p in parameters_of([optimizer]) if p.grad is not None}
        self._firsts[optimizer] = norm, {p: x.cpu() if can_park(x) else x.clone() for p, x in kept.items()}
        self._gradients.withhold(optimizer)
        self._data.shortcuts.begin(TURN_TAKING)

    @torch.no_grad()
    def _combine(self, optimizer: Optimizer) -> None:
        """As in AdaScale, noisy gradients are added up, and equal ones count once. So no update is unusually long."""
        first_norm, first = self._firsts.pop(optimizer)
        single = math.hypot(first_norm, _measure(optimizer)) / math.sqrt(2)
        for p, gradient in first.items():
            p.grad = gradient.to(p.device) if p.grad is None else p.grad + gradient.to(p.device)
        mean = _measure(optimizer) / 2
        self._gradients.noise.add(self._first_step, (1, single), (2, mean))
        scale = self._gradients.noise.estimate(self._first_step)
        self._pause_growth = _QUIET_PAUSE_GROWTH if scale is not None and scale < _QUIET_SCALE else _PAUSE_GROWTH
        if single < math.sqrt(2) * mean:
            multiply_all([p.grad for p in parameters_of([optimizer]) if p.grad is not None], (single / mean) ** 2 / 2)
        if not (self._firsts or self._controller.training.has_taken_turns):
            self._data.shortcuts.end(TURN_TAKING)


def _measure(optimizer: Optimizer) -> float:
    return TrainedParameters([optimizer]).measure_norm()
