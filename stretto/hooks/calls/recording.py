"""Records the calls that a loop makes between drawing a batch and its backward passes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import count
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ..intercept import points
from ..intercept.patch import Function, assigned
from ..shared.features import Feature
from ..shared.generator_states import GeneratorStates
from ..shared.torch_internals import count_writes, has_parameters, remove_function_mode, without_modes
from ..shared.unrecorded import unrecorded
from .call import Call, RecordedCall
from .effects import find_changes, read_effects
from .forward_pass import ForwardPass, RepeatError, Statement, Variable
from .module_state import ModuleState, is_copied
from .trees import list_tensors

_MOST_STATEMENTS: Final = 5000
_MOST_UNTRAINED: Final = 8
_READS: Final = frozenset({"item", "__float__", "__int__", "tolist", "numpy", "__array__"})


class Recording(TorchFunctionMode):
    """The calls of this thread, from its creation until :meth:`close`. It keeps none of their results alive.

    Args:
        loads_next: returns whether a loader runs after a backward pass. It may make calls for each sample.

    Attributes:
        is_paused: whether the calls are those of a backward pass, an optimizer or Stretto.
    """

    def __init__(self, batch: Sequence[Any], loads_next: Callable[[], bool] = lambda: False) -> None:
        super().__init__()
        self._loads_next = loads_next
        self._shapes = [tuple(x.shape) if isinstance(x, Tensor) and not x.is_nested else () for x in batch]
        self._lists = [(x, x[:], Variable(number)) for number, x in enumerate(batch) if not isinstance(x, Tensor)]
        self._evaluations = 0
        self._numbers: Any = WeakIdKeyDictionary()
        self._counter = count()
        self._number(batch)
        self._counts: dict[float, int] = {}  # The variables of the sums that the script has in Python.
        self._statements: list[Statement] = []
        self._has_read = False
        self._thread: int | None = get_ident()  # None inside a recorded call, and at the end.
        self._is_closed = False
        self.is_paused = False
        points.MODULE_CALL.set(Feature.RECORDING, self._on_module)
        points.ZERO_GRAD.set(Feature.RECORDING, self._zero_grad)
        self.__enter__()  # type: ignore[no-untyped-call]

    @property
    def _is_listening(self) -> bool:
        is_of_loop = self._thread == get_ident() and not (self.is_paused or self._loads_next())
        return is_of_loop and len(self._statements) < _MOST_STATEMENTS

    def _on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_closed:
            self.close()
        if not self._is_listening:
            return proceed(module, *args, **kwargs)
        return self._record(Call(proceed, args, kwargs, module))

    def _zero_grad(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """Do not record ``zero_grad()``. With thousands of parameters, it would exceed the limit on statements."""
        with assigned(self, "is_paused", True):
            return proceed(*args, **kwargs)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._is_listening or getattr(func, "__name__", "") == "backward":
            return func(*args, **(kwargs or {}))
        return self._record(Call(func, args, kwargs or {}))

    def _record(self, call: Call) -> Any:
        self._thread = None
        try:
            if self._is_evaluation(call):
                return call.make()
            with without_modes(), unrecorded:
                statement = self._describe(call)
                before = read_effects(call, is_ignored=_is_harmless)
                writes = [(x, count_writes(x)) for x in call.other_tensors if call.module is not None]
            result = call.make()
            if statement is not None:
                with without_modes(), unrecorded:
                    changes = find_changes(before, read_effects(call, is_ignored=_is_harmless))
                    statement.side_effect = next((name for name, owner in changes if owner), statement.side_effect)
                    statement.targets += [self._numbers.get(x, -1) for x, old in writes if count_writes(x) != old]
                    self._add(statement, call, result)
            return result
        finally:
            self._thread = get_ident()

    def _is_evaluation(self, call: Call) -> bool:
        """Its recording would keep all its batches. The first such calls may be those of a teacher."""
        is_model = call.module is not None and has_parameters(call.module)
        is_untrained = not call.has_gradients or (call.module is not None and not call.module.training)
        self._evaluations += is_model and is_untrained
        return is_untrained and self._evaluations > _MOST_UNTRAINED

    def _describe(self, call: Call) -> Statement | None:
        try:
            args, kwargs = call.arguments
            arguments = tuple(map(self._find_list, args)), {name: self._find_list(x) for name, x in kwargs.items()}
            recorded = RecordedCall(Call(call.function, *arguments, call.module), self._find_variable)
        except Exception:  # (a container of the script may refuse to be copied)
            return None
        changed = call.leaves[0] if call.name in ("register_hook", "__set__") else call.target
        return Statement(
            recorded,
            targets=[self._numbers.get(x, -1) for x in list_tensors(changed)],
            generators=GeneratorStates(),
            state=None if call.module is None else ModuleState(call.module),
            follows_read=self._has_read,
            side_effect="a generator" if any(isinstance(x, torch.Generator) for x in call.leaves) else "",
        )

    def _add(self, statement: Statement, call: Call, result: Any) -> None:
        if call.name in _READS and call.module is None and call.leaves[0] in self._numbers:
            self._has_read = True
            if isinstance(result, (int, float)) and self._shapes and result > max(self._shapes[0][:1], default=1):
                self._counts[result] = self._numbers[call.leaves[0]]
        statement.outputs = self._number(list_tensors(result))
        if statement.outputs or statement.targets:
            self._statements.append(statement)

    def _number(self, tensors: Sequence[Any]) -> list[int]:
        numbers = [next(self._counter) for _ in tensors]
        for x, number in zip(tensors, numbers, strict=True):
            if isinstance(x, Tensor):
                self._numbers[x] = number
        return numbers

    def _find_list(self, x: Any) -> Any:
        return next((variable for own, items, variable in self._lists if x is own and x == items), x)

    def _find_variable(self, x: Any) -> Any:
        if type(x) in (int, float) and x in self._counts:
            return Variable(self._counts[x], kind=type(x))
        is_known = isinstance(x, Tensor) and x in self._numbers
        return Variable(self._numbers[x], requires_grad=x.requires_grad) if is_known else x

    def find_pass(self, loss: Tensor) -> ForwardPass:
        """Return the calls that have led to this loss.

        Raises:
            RepeatError: they are not all known, or repeating them would do harm.
        """
        if not isinstance(variable := self._find_variable(loss), Variable):
            raise RepeatError("the calls that lead to its loss cannot be recorded")
        return ForwardPass(self._shapes, self._statements, variable)

    def close(self) -> None:
        """Inside ``loss.backward()``, its mode cannot be left. Call it again afterward."""
        self._is_closed = True
        for statement in self._statements:
            statement.state = None  # It would keep a deleted model alive.
        self._thread = None
        self._statements = []
        if remove_function_mode(self):
            points.MODULE_CALL.set(Feature.RECORDING, None)
            points.ZERO_GRAD.set(Feature.RECORDING, None)


def _is_harmless(value: object) -> bool:
    """A repeated call changes only copies, or replaces an activation that the model keeps."""
    return is_copied(value) or (isinstance(value, Tensor) and value.grad_fn is not None)
