"""Lets the learning rate decay on time in a script that makes fewer steps than its scheduler expects.

With ``--divide-schedule``, the script's scheduler also makes the steps of the other machines.

If a restarted script leaves out trained batches, a copy of its scheduler runs ahead by these steps. A second copy stays
level with the script, and shows whether anything else sets the rates, such as a warm-up by hand.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import CosineAnnealingWarmRestarts, CyclicLR, LRScheduler, ReduceLROnPlateau

from ...data.rank_data import RankData
from ...intercept import points
from ...intercept.patch import Function
from ...settings import Options
from ...shared.errors import UsageError
from ...shared.features import Feature
from ...shared.torch_internals import INNER_SCHEDULERS
from .states import count_steps

_CYCLIC: Final = (CyclicLR, CosineAnnealingWarmRestarts)
_CHECKED_STEP: Final = 32
_WATCHED_STEPS: Final = 8
"""These show whether a scheduler counts steps. One that counts epochs needs no help, since short epochs count too."""


@dataclass
class _Lead:
    """How far a scheduler is ahead of the script's own count.

    Once that count passes what seemed to be the end, the script means to go on, and the scheduler is released.

    Attributes:
        held: the ticks that it has left out since it last moved.
    """

    ticks: int = 0
    held: int = 0
    _is_stepping: bool = False

    def tick(self, scheduler: Any, step: Callable[[], Any]) -> Any:
        """Call ``step``, unless the scheduler is ahead, and is at its end or has no further value."""
        if self._is_stepping:  # (a subclass calls its base class)
            return step()
        count = scheduler.last_epoch
        self._is_stepping = True
        try:
            if self.ticks <= 0 or not _is_at_end(scheduler):
                result = step()
                self.held = 0
                return result
        except Exception:  # (the script's function may raise anything beyond its plan)
            if self.ticks <= 0:
                raise
            scheduler.last_epoch = count
        finally:
            self._is_stepping = False
        self.ticks = self.ticks - 1
        self.held = self.held + 1
        return None


@dataclass
class _Clock:
    """The count of a scheduler, beside the steps of the script.

    Attributes:
        left_out: the steps that were left out before the scheduler was made.
        may_know_share: whether the script had used a divided loader by then, or taken its ``len()``.
        epoch, count: the script's epoch, and the scheduler's ``last_epoch``, at the latest step.
        steps, ticks: of the script and of the scheduler, inside epochs, from the first tick on.
        waited: the steps before that tick, if the script has ended a warm-up by its own count of steps.
        is_driven: whether another scheduler has stepped this one for a further tick.
        irregular: the ticks inside epochs that have come while ``ticks`` was at most half of ``steps``.
        owed: the part of a further tick that is left over.
        level, ahead: the copies.
    """

    left_out: int
    may_know_share: bool
    epoch: int | None = None
    count: int = 0
    steps: int = 0
    ticks: int = 0
    waited: int = 0
    is_driven: bool = False
    irregular: int = 0
    owed: float = 0.0
    lead: _Lead = field(default_factory=_Lead)
    level: Any = None
    ahead: Any = None

    @property
    def ticks_per_step(self) -> int:
        return round(self.ticks / max(1, self.steps))

    def count_step(self, ticks: int, number: int) -> None:
        """The scheduler has made these ticks before the step that has this number in its epoch."""
        if not (self.ticks or ticks):
            self.waited += 1
            return
        if not self.ticks and number <= 2:
            self.waited = 0
        if number > 1:
            self.steps = self.steps + 1
            self.ticks = self.ticks + ticks
            self.irregular = 0 if self.ticks_per_step else self.irregular + (ticks > 0)


class Schedules:
    """The script's schedulers. Of several with one optimizer, the last one is taken to contain the others."""

    def __init__(self, options: Options, data: RankData, say: Callable[[str], None]) -> None:
        self._is_divided = options.divides_schedule
        self._data = data
        self._say = say
        self._may_warn = options.last_step is None or options.divides_schedule
        self._clocks = WeakKeyDictionary[Any, _Clock]()
        self._steps = self._steps_in_epoch = 0
        self._epoch: int | None = None
        self._has_told_end = False
        self.on_scheduler: Callable[[LRScheduler], None] = lambda _: None

    def add(self, scheduler: LRScheduler) -> None:
        self.on_scheduler(scheduler)
        for inner in vars(scheduler).get(INNER_SCHEDULERS, ()):
            self._clocks.pop(inner, None)
        if isinstance(scheduler, Hashable) and not isinstance(scheduler, ReduceLROnPlateau):  # (it has no length)
            self._clocks[scheduler] = _Clock(self._data.left_out_steps, self._data.has_divided_loader)
            if self._is_divided:  # Patch the class, since state_dict() saves the attributes of the instance.
                points.OWN_SCHEDULER_STEP.set(Feature.SCHEDULES, self._step)
                points.OWN_SCHEDULER_STEP.add_target(type(scheduler), "step")

    def _step(self, proceed: Function, scheduler: Any, /, *args: Any, **kwargs: Any) -> Any:
        own = partial(proceed, scheduler, *args, **kwargs)
        clock = self._clocks.get(scheduler) if isinstance(scheduler, Hashable) else None
        return own() if clock is None or clock.epoch is None else clock.lead.tick(scheduler, own)

    def on_step(self) -> None:
        """Note a step.

        Raises:
            UsageError: ``--divide-schedule`` has no effect, or cannot divide one of the schedulers.
        """
        if self._data.controller.division.is_in_lockstep:  # (the script makes all its steps)
            return
        self._steps = self._steps + 1
        epoch = self._data.progress.epoch
        self._steps_in_epoch = self._steps_in_epoch + 1 if epoch == self._epoch else 1
        self._epoch = epoch
        counts = {one: count for one in self._clocks if isinstance(count := vars(one).get("last_epoch"), int)}
        for scheduler, count in reversed(counts.items()):  # (a later one may step an earlier one)
            clock = self._clocks[scheduler]
            ticks = 0 if clock.epoch is None else count - clock.count
            if clock.epoch is not None and not clock.lead.held:
                clock.count_step(ticks, self._steps_in_epoch)
            if self._is_divided:
                clock.is_driven = clock.is_driven or scheduler.last_epoch != count
                self._check_resume(scheduler, clock)
                _check_regular(scheduler, clock)
            if clock.ticks_per_step > 0 and self._data.is_divided:
                self._divide(scheduler, clock, ticks)
            clock.epoch = epoch
            clock.count = scheduler.last_epoch
        if self._is_divided and self._steps == _CHECKED_STEP:
            self._check_effect()

    def _check_resume(self, scheduler: Any, clock: _Clock) -> None:
        """A divided scheduler is ahead of its optimizer, unless the script has rebuilt it from a count of steps."""
        if clock.epoch is not None or scheduler.last_epoch < _CHECKED_STEP:
            return
        if not (steps := count_steps(scheduler.optimizer)):
            self._say(
                f"{type(scheduler).__name__} resumes at step {scheduler.last_epoch:,}, which --divide-schedule cannot "
                "check, since the optimizer counts no steps. If the script restores the scheduler with "
                "load_state_dict(), all is well. If it rebuilds the scheduler from its own count, the rate is too high."
            )
        elif abs(scheduler.last_epoch - steps) <= 1:
            self._say(
                f"{type(scheduler).__name__} resumes at its optimizer's step, without the further steps of "
                "--divide-schedule. That is right only for a checkpoint from one machine. Otherwise the rate is too "
                "high: restore the scheduler with load_state_dict()."
            )

    def _check_effect(self) -> None:
        clocks = list(self._clocks.values()) if self._data.is_divided else []
        if any(clock.ticks_per_step > 0 for clock in clocks):
            return
        advice = "Leave the option out, and compute the schedule from len(loader)."
        if all(clock.count > 0 for clock in clocks):
            raise UsageError(
                "--divide-schedule needs a divided loader, and a torch.optim.lr_scheduler.LRScheduler that is stepped "
                f"with each optimizer step. {advice}"
            )
        self._say(f"--divide-schedule has had no effect so far, which is right only during a warm-up. If not: {advice}")

    def _hasten(self, scheduler: Any, clock: _Clock, ticks: int) -> None:
        shortening = self._data.shortening
        if clock.steps == 1 and clock.count > _WATCHED_STEPS:  # (it has resumed)
            clock.lead.ticks = int(clock.count * (1 - 1 / shortening))
        if clock.steps >= _WATCHED_STEPS:
            ticks = ticks + clock.waited * clock.ticks_per_step
            clock.waited = 0
        further, clock.owed = divmod(clock.owed + ticks * (shortening - 1), 1)
        for _ in range(int(further)):
            clock.lead.ticks += 1
            scheduler.step()
        if clock.lead.held > _WATCHED_STEPS * shortening and not self._has_told_end:
            self._has_told_end = True
            self._say(
                f"--divide-schedule has brought {type(scheduler).__name__} to its end, step {scheduler.last_epoch:,}, "
                "and holds it there. If the script trains much longer, leave the option out."
            )

    def _divide(self, scheduler: Any, clock: _Clock, ticks: int) -> None:
        if self._is_divided and not clock.is_driven:
            self._hasten(scheduler, clock, ticks)
        if self._may_warn and clock.steps >= _WATCHED_STEPS and clock.may_know_share == self._is_divided:
            self._may_warn = False
            self._warn(scheduler)

    def _warn(self, scheduler: Any) -> None:
        """The option may be needless, or it may be missing."""
        if self._is_divided:
            self._say(
                f"--divide-schedule speeds up {type(scheduler).__name__}, which was made after the script had used a "
                "divided loader. If its length comes from len(loader), it ends too early: leave the option out."
            )
        else:
            self._say(
                f"{type(scheduler).__name__} counts steps, and was made before any len() of a divided loader. If its "
                f"length comes from len(dataset), the run ends after {1 / self._data.shortening:.0%} of the "
                "schedule, at too high a rate. Then start again with --divide-schedule, or compute that length from "
                "len(loader). If the script makes a fixed number of steps, name it with --steps."
            )

    def find_limits(self, optimizer: Optimizer) -> list[float]:
        """Return the rate that each parameter group would have after all steps; nothing if that is not known."""
        if not (left_out := self._data.left_out_steps):
            return []
        own = [one for one in self._clocks if _can_copy(one) and one.optimizer.param_groups is optimizer.param_groups]
        if not own or (clock := self._clocks[own[-1]]).steps < _WATCHED_STEPS:
            return []
        speed = clock.ticks_per_step * (self._data.shortening if self._is_divided else 1)
        lead = int((left_out - clock.left_out) * speed)
        if lead <= 0 or any(isinstance(group["lr"], Tensor) for group in optimizer.param_groups):
            return []
        try:
            return _look_ahead(own[-1], clock, lead)
        except Exception:  # the script's function may refuse a step beyond its plan
            return []


def _check_regular(scheduler: Any, clock: _Clock) -> None:
    """Refuse a scheduler that the script steps by a count of its own, which cannot be divided.

    The check waits, since a ``GradScaler`` skips many of the first steps.
    """
    if clock.irregular > 2 and clock.steps >= _CHECKED_STEP and not clock.is_driven:
        raise UsageError(
            f"--divide-schedule cannot divide {type(scheduler).__name__}, which is stepped with only some optimizer "
            "steps. Leave the option out, and compute the schedule from len(loader)."
        )


def _can_copy(scheduler: LRScheduler) -> bool:
    """A cyclic schedule has no end to reach, and a copy of another library's class may share its state."""
    parts = scheduler, *vars(scheduler).get(INNER_SCHEDULERS, ())
    return all(type(x).__module__ == LRScheduler.__module__ and not isinstance(x, _CYCLIC) for x in parts)


def _look_ahead(scheduler: Any, clock: _Clock, lead: int) -> list[float]:
    if clock.level is None or _advance(clock.level, scheduler.last_epoch) != _rates_of(scheduler):
        clock.level = _copy(scheduler, _stand_in(scheduler.optimizer))
        clock.ahead = None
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


def _is_at_end(scheduler: Any) -> bool:
    """Beyond its end, a cosine rises again, and a warm-up rises above the full rate."""
    count = scheduler.last_epoch
    if inner := vars(scheduler).get(INNER_SCHEDULERS):
        return _is_at_end(inner[-1])
    if count > 0 and (functions := getattr(scheduler, "lr_lambdas", None)):
        before, now, after = (functions[0](count + offset) for offset in (-1, 0, 1))
        return bool(now <= 0 < before or before < now <= 1 < after)
    return count in (getattr(scheduler, "T_max", None), getattr(scheduler, "total_steps", -1) - 1)
