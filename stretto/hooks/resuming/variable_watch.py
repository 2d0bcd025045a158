"""Tells :mod:`.variables` when a training begins and ends, and shows it the calls that may change variables."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from torch import nn
from torch.optim import Optimizer

from ..intercept import points
from ..intercept.patch import Function
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.script_code import is_of_script
from ..shared.torch_internals import count_registered_hooks, list_hooks, list_step_hooks, walk_modules
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController
from .variables import Variables

_SURVEYED_CALLS: Final = 2
_SURVEYED_MODELS: Final = 8


class VariableWatch:
    """The first calls of each training are surveyed in full, and so are those after a save or a new hook."""

    def __init__(self, rank: Rank, controller: StepController, variables: Variables) -> None:
        self._rank = rank
        self._controller = controller
        self.variables = variables
        self._calls = WeakKeyDictionary[nn.Module, int]()
        self._hooks = WeakKeyDictionary[nn.Module, tuple[int, int]]()
        """The hooks of the process at a model's last call, and the most that this has had."""
        self._steps = WeakKeyDictionary[Optimizer, tuple[int, list[str]]]()
        """The number of an optimizer's watched steps, and the variables that those may change."""
        self._arguments = WeakKeyDictionary[nn.Module, set[int]]()
        """The ``id`` of each argument of a model's last surveyed call."""
        self._passes = 0
        self._new_hooks: dict[object, Any] = {}
        """The script's backward hooks since the last pass, one for each function."""
        self._has_stepped = False

    def install(self) -> None:
        points.BACKWARD.set(Feature.VARIABLES, self._backward)
        points.BACKWARD_HOOK.set(Feature.VARIABLES, self._register_hook)
        points.NEW_OPTIMIZER.set(Feature.VARIABLES, self._on_optimizer)
        points.FIRST_UPDATE.set(Feature.VARIABLES, self._before_first_update)
        points.BEFORE_FIRST_SYNC.set(Feature.VARIABLES, unrecorded(self.variables.end_setup))
        points.COPY_FOR_SAVE.set(Feature.VARIABLES, self._on_save)
        points.TRAINING_END.set(Feature.VARIABLES, self._forget_outer)
        self._rank.own_state.on_callbacks = self.variables.watch_callbacks

    def _on_optimizer(self, _: object) -> None:
        if self._has_stepped and not self._controller.training.is_run_by_trainer:
            self._forget_outer()
            self._calls.clear()
            self._passes = 0

    def _forget_outer(self) -> None:
        self.variables.forget_outer()
        self._steps.clear()

    def _before_first_update(self, _: object) -> None:
        self._has_stepped = True
        if self._controller.syncs.has_synced:
            self.variables.end_setup()

    def _on_save(self) -> None:
        self._passes = 0
        self._calls.update({one: 0 for one in self._calls if any(map(list_hooks, one.modules()))})

    def call_model(self, module: nn.Module, call: Function, arguments: Sequence[object]) -> Any:
        """Return ``call()``, a call of this model."""
        count = 0 if self._has_new_hook(module) else self._calls.get(module, 0)
        if count >= _SURVEYED_CALLS or len(self._calls) > _SURVEYED_MODELS:
            return self.variables.watch_outer(call)
        self._calls[module] = count + 1
        repeated = {position: x for position, x in enumerate(arguments) if id(x) in self._arguments.get(module, ())}
        self._arguments[module] = set(map(id, arguments))
        return self.variables.watch_call(module, call, repeated)

    def _has_new_hook(self, module: nn.Module) -> bool:
        registered, most = self._hooks.get(module, (0, 0))
        if registered == count_registered_hooks():
            return False
        count = sum(len(list_hooks(layer)) for layer in walk_modules(module))
        self._hooks[module] = count_registered_hooks(), max(count, most)
        return count > most

    def begin_step(self, optimizer: Optimizer, closures: Sequence[Any]) -> Callable[[], None] | None:
        """Return what to call after this step; None if it runs no code of the script."""
        functions = [*closures, *list_step_hooks(optimizer)]
        if not (functions or is_of_script(type(optimizer))):
            return None
        count, names = self._steps.get(optimizer, (0, []))
        if closures or count.bit_count() <= 1:  # (ever more rarely)
            names = self.variables.find_of_step(f"optimizer {self._rank.find_number(optimizer)}", optimizer, functions)
        self._steps[optimizer] = count + 1, names
        return self.variables.watch_step(names, is_thorough=count < _SURVEYED_CALLS)

    def _register_hook(self, proceed: Function, owner: object, /, hook: Any, *args: Any, **kwargs: Any) -> Any:
        function = hook.func if isinstance(hook, partial) else hook
        is_of_list = type(getattr(function, "__self__", None)) is list
        if is_of_list or is_of_script(function if hasattr(function, "__code__") else type(function)):
            self._new_hooks[getattr(function, "__code__", type(function))] = hook
        return proceed(owner, hook, *args, **kwargs)

    def _backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._passes < _SURVEYED_CALLS or self._new_hooks:
            self._passes += 1
            self.variables.find_backward_hooks(list(self._new_hooks.values()))
            self._new_hooks = {}
        return self.variables.watch_outer(partial(proceed, *args, **kwargs))
