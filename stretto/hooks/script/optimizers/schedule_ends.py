"""Holds a scheduler at its end, if ``--divide-schedule`` has brought it there before the script expects that."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ...shared.torch_internals import INNER_SCHEDULERS


@dataclass
class Lead:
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


def _is_at_end(scheduler: Any) -> bool:
    """Beyond its end, a cosine rises again, and a warm-up rises above the full rate."""
    count = scheduler.last_epoch
    if inner := vars(scheduler).get(INNER_SCHEDULERS):
        return _is_at_end(inner[-1])
    if count > 0 and (functions := getattr(scheduler, "lr_lambdas", None)):
        before, now, after = (functions[0](count + offset) for offset in (-1, 0, 1))
        return bool(now <= 0 < before or before < now <= 1 < after)
    return count in (getattr(scheduler, "T_max", None), getattr(scheduler, "total_steps", -1) - 1)
