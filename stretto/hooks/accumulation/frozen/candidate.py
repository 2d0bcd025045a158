"""Decides whether a module that the loop calls without gradients may be deferred."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from torch import Tensor, nn

from ...calls.trees import list_tensors
from .backlog import WaitingCall, WeightMark

_PATIENCE: Final = 16
_COST_OF_LEARNING: Final = 0.25
_SAMPLED_NUMEL: Final = 1 << 12
_ROUNDING: Final = 1e-4


class Candidate:
    """It must serve several micro-batches of a step, keep its weights, and return the same at the end of a step.

    Attributes:
        micro_batches: how many have called it since the last update.
    """

    def __init__(self, name: str, say: Callable[[str], None]) -> None:
        self._name = name
        self._say = say
        self._weights: WeightMark | None = None
        self._trials: list[tuple[WaitingCall, list[Tensor]]] = []
        self._misses = 0.0
        self._side_effects = 0
        self.micro_batches = 0
        self.is_approved = False
        self.is_refused = False

    @property
    def is_watched(self) -> bool:
        return self._weights is not None and not self.is_refused

    def add_trial(self, call: WaitingCall, result: Any) -> None:
        self._trials.append((call, _sample(result)))

    def before_update(self, module: nn.Module) -> None:
        trials, self._trials = self._trials, []
        if self._weights is None:
            self._weights = WeightMark(module) if self.micro_batches > 1 else None
        elif self.is_watched and not self._weights.is_current():
            self.refuse("its weights change")
        elif self.is_watched and trials:
            self.is_approved = all(_is_reproduced(*trial) for trial in trials)
            if not self.is_approved:
                self.refuse("a later call with the same inputs returns other values")
        self.micro_batches = 0

    def note_side_effect(self) -> None:
        self._side_effects += 1
        if self._side_effects == _PATIENCE:
            self.refuse("it draws random numbers, changes its state, or takes or returns other values than tensors")

    def note_saving(self) -> None:
        self._misses = self._side_effects = 0

    def note_miss(self, *, was_learning: bool) -> None:
        """It was computed for another machine's micro-batch."""
        self._misses += _COST_OF_LEARNING if was_learning else 1
        if self._misses >= _PATIENCE:
            self.refuse("the shapes of its outputs vary" if was_learning else "the script needs its outputs each time")

    def refuse(self, reason: str) -> None:
        if not self.is_refused:
            self._say(
                f"Each machine computes all forward passes that {self._name} makes without gradients, because {reason}."
            )
        self.is_refused = True
        self.is_approved = False


def _sample(result: Any) -> list[Tensor]:
    return [x.flatten()[:: x.numel() // _SAMPLED_NUMEL | 1].clone() for x in list_tensors(result)]


def _is_reproduced(call: WaitingCall, samples: list[Tensor]) -> bool:
    with suppress(Exception):  # (with another switch, a size may not fit)
        pairs = zip(_sample(call.make({})), samples, strict=True)
        return all(x.allclose(y, _ROUNDING, _ROUNDING / 100, equal_nan=True) for x, y in pairs)
    return False
