"""Tells :mod:`.variables` when a training begins and ends, and shows it the calls that may change variables."""

from __future__ import annotations

from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import nn

from ..intercept import points
from ..intercept.patch import Function
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.torch_internals import list_hooks
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .variables import Variables

_SURVEYED_CALLS: Final = 2
_SURVEYED_MODELS: Final = 8


class VariableWatch:
    """The first calls of each training are surveyed in full, and so are those after a save, for new hooks."""

    def __init__(self, rank: Rank, controller: StepController, variables: Variables) -> None:
        self._rank = rank
        self._controller = controller
        self.variables = variables
        self._calls = WeakKeyDictionary[nn.Module, int]()
        self._passes = 0
        self._has_stepped = False

    def install(self) -> None:
        points.BACKWARD.set(Feature.VARIABLES, self._backward)
        points.NEW_OPTIMIZER.set(Feature.VARIABLES, self._on_optimizer)
        points.FIRST_UPDATE.set(Feature.VARIABLES, self._before_first_update)
        points.BEFORE_FIRST_SYNC.set(Feature.VARIABLES, unrecorded(self.variables.end_setup))
        points.COPY_FOR_SAVE.set(Feature.VARIABLES, self._on_save)
        points.TRAINING_END.set(Feature.VARIABLES, self.variables.forget_outer)
        self._rank.own_state.on_callbacks = self.variables.watch_callbacks

    def _on_optimizer(self, _: object) -> None:
        if self._has_stepped and not self._controller.training.is_run_by_trainer:
            self.variables.forget_outer()
            self._calls.clear()
            self._passes = 0

    def _before_first_update(self, _: object) -> None:
        self._has_stepped = True
        if self._controller.syncs.has_synced:
            self.variables.end_setup()

    def _on_save(self) -> None:
        self._passes = 0
        self._calls.update({one: 0 for one in self._calls if any(map(list_hooks, one.modules()))})

    def call_model(self, module: nn.Module, call: Function) -> Any:
        """Return ``call()``, a call of this model."""
        count = self._calls.get(module, 0)
        if count >= _SURVEYED_CALLS or len(self._calls) > _SURVEYED_MODELS:
            return self.variables.watch_outer(call)
        self._calls[module] = count + 1
        return self.variables.watch_call(module, call)

    def _backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._passes < _SURVEYED_CALLS:
            self._passes += 1
            self.variables.find_backward_hooks()
        return self.variables.watch_outer(partial(proceed, *args, **kwargs), is_backward=True)
