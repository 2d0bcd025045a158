"""Gets the outermost calls that need no gradients, and defers those of other machines' micro-batches."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import Tensor, nn

from ...calls.call import Call
from ...calls.outputs import is_cache
from ...calls.trees import leaves, list_tensors
from ...shared.errors import UsageError
from ...shared.torch_internals import has_hooks, walk_modules
from ..examples import Examples
from ..forward_state import ForwardState
from .backlog import Backlog, WaitingCall, WeightMark
from .forecasts import Forecast
from .promises import fulfill

_MOST_CALLS: Final = 16
"""More calls without a backward pass are an evaluation."""
_MOST_STEPS: Final = 3
"""A promise that lives for longer is one that the script keeps. Its inputs may be much larger than its value."""
_PATIENCE: Final = 16
_COST_OF_LEARNING: Final = 0.25
_SAMPLED_NUMEL: Final = 1 << 12
_ROUNDING: Final = 1e-4


class FrozenCalls:
    """The frozen modules of a loop.

    Args:
        may_skip: whether the next micro-batch needs no values here. It returns None while the loop is not shared.
    """

    def __init__(self, state: ForwardState, may_skip: Callable[[], bool | None], say: Callable[[str], None]) -> None:
        self._state = state
        self._may_skip = may_skip
        self._say = say
        self._examples = Examples()  # Of the frozen modules, and of what the script does with their outputs.
        self._candidates = WeakKeyDictionary[nn.Module, Candidate]()
        self._ages = WeakKeyDictionary[Backlog, int]()
        self._has_new_passes = False
        self._last: tuple[Backlog | None, dict[Candidate, bool]] = None, {}
        # Since the last backward pass:
        self._backlog: Backlog | None = None
        self._called: list[Candidate] = []
        self._was_deferred: dict[Candidate, bool] = {}

    @property
    def has_approved(self) -> bool:
        return any(one.is_approved for one in self._candidates.values())

    def on_call(self, module: nn.Module, call: Call) -> Any:
        if len(self._called) == _MOST_CALLS or (may_skip := self._may_skip()) is None:
            if self._backlog is not None:
                self._backlog.compute()
            return make_now(call)
        if (candidate := self._candidates.get(module)) is None:
            candidate = self._candidates[module] = Candidate(call.name, self._say)
        self._called.append(candidate)
        if candidate.is_watched and any(map(has_hooks, walk_modules(module))):
            candidate.refuse("it has hooks, through which the script may get its features")
        if not candidate.is_watched:
            return make_now(call)
        forecast = Forecast(call, self._examples)
        if may_skip and candidate.is_approved and self._state.may_defer():
            backlog = self._backlog = self._backlog or Backlog(self._state, self._examples)
            self._ages[backlog] = 0
            self._was_deferred[candidate] = forecast.shapes is not None
            if forecast.shapes is not None and not backlog.is_computed:
                return backlog.defer(call, forecast)
        fulfill(call.leaves)
        result, can_wait = forecast.make_call()
        if any(map(is_cache, leaves(result))):  # An evaluation may generate text with it.
            candidate.refuse("it returns a cache. Passing use_cache=False would save that time")
        elif not can_wait:
            candidate.note_side_effect()
        elif not candidate.is_approved:
            candidate.add_trial(WaitingCall(call, forecast.switches, self._state.parking), result)
        return result

    def after_forward(self) -> None:
        """Call it at each backward pass."""
        for candidate in set(self._called):
            candidate.micro_batches += 1
        self._judge_last()
        self._last = self._backlog, self._was_deferred
        self._backlog = None
        self._called = []
        self._was_deferred = {}
        self._has_new_passes = True

    def _judge_last(self) -> None:
        """The script may also have read a promise after ``backward()``."""
        backlog, candidates = self._last
        for candidate, was_deferred in candidates.items():
            assert backlog is not None
            if was_deferred and not backlog.is_computed:
                candidate.note_saving()
            else:
                candidate.note_miss(was_learning=backlog.was_learning or not was_deferred)

    def before_update(self) -> None:
        if not self._has_new_passes:  # (a second optimizer)
            return
        self._has_new_passes = False
        with self._state.busy():
            for module, candidate in list(self._candidates.items()):
                candidate.before_update(module)
        for backlog in list(self._ages):
            self._ages[backlog] += 1
            if self._ages[backlog] == _MOST_STEPS:
                with suppress(UsageError):  # The script may never read it.
                    backlog.compute()

    def before_compilation(self) -> None:
        """The compiler fails on promises."""
        if self._backlog is not None and not self._backlog.is_computed:
            self._backlog.compute()
            for candidate in self._was_deferred:
                candidate.refuse("the script may pass its outputs to compiled code")


class Candidate:
    """Decides whether a module that the loop calls without gradients may be deferred.

    It must serve several micro-batches of a step, keep its weights, and return the same at the end of a step.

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


def make_now(call: Call) -> Any:
    fulfill(call.leaves)
    return call.make()
