"""Lets the learning rate decay on time in a script that leaves out trained batches, and so makes fewer steps.

A copy of the script's scheduler runs ahead by the steps that were left out. The script's own scheduler is not changed.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..shared.torch_internals import INNER_SCHEDULERS

_WATCHED_STEPS: Final = 8
"""These show whether a scheduler counts steps. One that counts epochs needs no help, since short epochs count too."""


@dataclass
class _Clock:
    """Compares the count of a scheduler with the steps of the script.

    Attributes:
        left_out: the steps that were left out before this scheduler's training.
        epoch, count: the script's epoch, and the scheduler's ``last_epoch``, at the latest step.
        steps, ticks: of the script and of the scheduler, inside epochs.
        ahead: the copy.
    """

    left_out: int
    epoch: int
    count: int
    steps: int = 0
    ticks: int = 0
    ahead: Any = None


class Schedules:
    """Follows the script's schedulers. Of several with one optimizer, the last one is taken to contain the others."""

    def __init__(self) -> None:
        self._clocks = WeakKeyDictionary[Any, _Clock | None]()
        self._left_out = 0

    def add(self, scheduler: LRScheduler) -> None:
        if type(scheduler).__module__ == LRScheduler.__module__:
            self._clocks[scheduler] = None

    def on_step(self, epoch: int, left_out: int) -> None:
        """Note a step. ``left_out``: the steps that the script has left out since its start."""
        self._left_out = left_out
        for scheduler, known in list(self._clocks.items()):
            count = scheduler.last_epoch
            clock = self._clocks[scheduler] = known or _Clock(left_out, epoch, count)
            if known is not None and epoch == clock.epoch:
                clock.steps, clock.ticks = clock.steps + 1, clock.ticks + count - clock.count
            clock.epoch, clock.count = epoch, count

    def find_limits(self, optimizer: Optimizer) -> list[float]:
        """Return the rate that each parameter group would have after all steps; nothing if that is not known."""
        if not self._left_out:
            return []
        own = [one for one in self._clocks if one.optimizer.param_groups is optimizer.param_groups]
        if not own or (clock := self._clocks[own[-1]]) is None or clock.steps < _WATCHED_STEPS:
            return []
        lead = (self._left_out - clock.left_out) * round(clock.ticks / clock.steps)
        if lead <= 0 or any(isinstance(group["lr"], Tensor) for group in optimizer.param_groups):
            return []
        clock.ahead = clock.ahead or _copy(own[-1], _stand_in(own[-1].optimizer))
        goal = own[-1].last_epoch + lead
        try:
            for _ in range(min(goal, getattr(clock.ahead, "total_steps", goal + 1) - 1) - clock.ahead.last_epoch):
                clock.ahead.step()
            return [max(0.0, float(group["lr"])) for group in clock.ahead.optimizer.param_groups]
        except Exception:  # the script's function may refuse a step beyond its plan
            return []


def _stand_in(optimizer: Optimizer) -> SimpleNamespace:
    groups = [dict(group) for group in optimizer.param_groups]
    return SimpleNamespace(**vars(optimizer) | {"param_groups": groups})


def _copy(scheduler: Any, optimizer: SimpleNamespace) -> Any:
    twin = copy.copy(scheduler)
    twin.optimizer = optimizer
    if inner := vars(scheduler).get(INNER_SCHEDULERS):
        vars(twin)[INNER_SCHEDULERS] = [_copy(one, optimizer) for one in inner]
    return twin
