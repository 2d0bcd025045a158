"""Lets the learning rate decay on time in a script that leaves out trained batches, and so makes fewer steps.

A copy of the script's scheduler runs ahead by the steps that were left out. The script's own scheduler is not changed.
A second copy stays level with the script, and shows whether anything else sets the rates, such as a warm-up by hand.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingWarmRestarts, CyclicLR, LRScheduler

from ..shared.torch_internals import INNER_SCHEDULERS

_CYCLIC: Final = (CyclicLR, CosineAnnealingWarmRestarts)
_WATCHED_STEPS: Final = 8
"""These show whether a scheduler counts steps. One that counts epochs needs no help, since short epochs count too."""


@dataclass
class _Clock:
    """Compares the count of a scheduler with the steps of the script.

    Attributes:
        left_out: the steps that were left out before this scheduler's training.
        epoch, count: the script's epoch, and the scheduler's ``last_epoch``, at the latest step.
        steps, ticks: of the script and of the scheduler, inside epochs.
        level, ahead: the copies.
    """

    left_out: int
    epoch: int
    count: int
    steps: int = 0
    ticks: int = 0
    level: Any = None
    ahead: Any = None


class Schedules:
    """Follows the script's schedulers. Of several with one optimizer, the last one is taken to contain the others."""

    def __init__(self) -> None:
        self._clocks = WeakKeyDictionary[Any, _Clock | None]()
        self._left_out = 0

    def add(self, scheduler: LRScheduler) -> None:
        """A cyclic schedule has no end to reach, and a copy of another library's class may share its state."""
        parts = scheduler, *vars(scheduler).get(INNER_SCHEDULERS, ())
        if all(type(x).__module__ == LRScheduler.__module__ and not isinstance(x, _CYCLIC) for x in parts):
            self._clocks[scheduler] = None

    def on_step(self, epoch: int, left_out: int) -> None:
        """Note a step. ``left_out``: the steps that the script has left out since its start."""
        before, self._left_out = self._left_out, left_out
        for scheduler, known in list(self._clocks.items()):
            count = scheduler.last_epoch
            clock = self._clocks[scheduler] = known or _Clock(before, epoch, count)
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
        try:
            return _look_ahead(own[-1], clock, lead)
        except Exception:  # the script's function may refuse a step beyond its plan
            return []


def _look_ahead(scheduler: Any, clock: _Clock, lead: int) -> list[float]:
    if clock.level is None or _advance(clock.level, scheduler.last_epoch) != _rates_of(scheduler):
        clock.level, clock.ahead = _copy(scheduler, _stand_in(scheduler.optimizer)), None
        return []
    clock.ahead = clock.ahead or _copy(scheduler, _stand_in(scheduler.optimizer))
    return _advance(clock.ahead, scheduler.last_epoch + lead)


def _advance(scheduler: Any, count: int) -> list[float]:
    for _ in range(min(count, getattr(scheduler, "total_steps", count + 1) - 1) - scheduler.last_epoch):
        scheduler.step()
    return _rates_of(scheduler)


def _rates_of(scheduler: Any) -> list[float]:
    return [max(0.0, float(group["lr"])) for group in scheduler.optimizer.param_groups]


def _stand_in(optimizer: Optimizer) -> SimpleNamespace:
    groups = [dict(group) for group in optimizer.param_groups]
    return SimpleNamespace(**vars(optimizer) | {"param_groups": groups})


def _copy(scheduler: Any, optimizer: SimpleNamespace) -> Any:
    twin = copy.copy(scheduler)
    twin.optimizer = optimizer
    if inner := vars(scheduler).get(INNER_SCHEDULERS):
        vars(twin)[INNER_SCHEDULERS] = [_copy(one, optimizer) for one in inner]
    return twin
