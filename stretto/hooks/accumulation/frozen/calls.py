"""Gets the outermost calls that need no gradients, and defers those of other machines' micro-batches."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import nn

from ...calls.call import Call
from ...calls.outputs import is_cache
from ...calls.trees import leaves
from ...shared.errors import UsageError
from ...shared.torch_internals import has_hooks, walk_modules
from ..examples import Examples
from ..forward_state import ForwardState
from .backlog import Backlog, WaitingCall
from .candidate import Candidate
from .forecasts import Forecast
from .promises import fulfill

_MOST_CALLS: Final = 16
"""More calls without a backward pass are an evaluation."""
_MOST_STEPS: Final = 3
"""A promise that lives for longer is one that the script keeps. Its inputs may be much larger than its value."""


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


def make_now(call: Call) -> Any:
    fulfill(call.leaves)
    return call.make()
