"""Records the calls that a loop makes between drawing a batch and its backward pass."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count
from threading import get_ident
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ..accumulation.tape import refer_to
from ..calls.call import Call
from ..calls.effects import read_effects
from ..calls.trees import map_leaves
from ..shared.torch_internals import remove_function_mode, without_modes
from .forward_pass import ForwardPass, Statement, Variable, list_tensors

_MOST_STATEMENTS: Final = 5000


class Recording(TorchFunctionMode):
    """It sees this thread's calls from its creation until :meth:`close`, and keeps none of their results alive."""

    def __init__(self, batch: Sequence[Tensor]) -> None:
        super().__init__()
        self._shapes = [tuple(x.shape) for x in batch]
        self._numbers: Any = WeakIdKeyDictionary()
        self._counter = count()
        self._number(batch)
        self._statements: list[Statement] = []
        self._thread: int | None = get_ident()  # None inside a recorded call, and at the end.
        self._can_repeat = True
        original = self._original = nn.Module.__call__

        def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or not self._is_listening:
                return original(module, *args, **kwargs)
            return self._record(Call(original, args, kwargs, module))

        self._patch = nn.Module.__call__ = call  # type: ignore[method-assign]
        self.__enter__()  # type: ignore[no-untyped-call]

    @property
    def _is_listening(self) -> bool:
        return self._thread == get_ident() and len(self._statements) < _MOST_STATEMENTS

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._is_listening or getattr(func, "__name__", "") == "backward":
            return func(*args, **(kwargs or {}))
        return self._record(Call(func, args, kwargs or {}))

    def _record(self, call: Call) -> Any:
        self._thread = None
        try:
            described = self._describe(call)
            result = call.make()
            if described is None or described[1] != _read_effects(call):
                self._can_repeat = False
            elif (outputs := self._number(list_tensors(result))) or described[0].target is not None:
                self._statements.append(described[0]._replace(outputs=outputs))
            return result
        finally:
            self._thread = get_ident()

    def _describe(self, call: Call) -> tuple[Statement, object] | None:
        """Return a call that has yet to be made, and the state that it must not change."""
        try:
            arguments = map_leaves(self._find_variable, call.arguments)
            state = _read_effects(call)
        except Exception:  # (a container of the script may refuse to be copied)
            return None
        changed = call.leaves[0] if call.name in ("register_hook", "__set__") else call.target
        target = self._numbers.get(changed, -1) if isinstance(changed, Tensor) else None
        function = call.function
        find_function = (lambda: function) if call.module is None else refer_to(call.module)
        return Statement(find_function, arguments, call.has_gradients, call.autocast, [], target), state

    def _number(self, tensors: Sequence[Tensor]) -> list[int]:
        numbers = [next(self._counter) for _ in tensors]
        for x, number in zip(tensors, numbers, strict=True):
            self._numbers[x] = number
        return numbers

    def _find_variable(self, x: Any) -> Any:
        is_known = isinstance(x, Tensor) and x in self._numbers
        return Variable(self._numbers[x], requires_grad=x.requires_grad) if is_known else x

    def finish(self, loss: object) -> ForwardPass | None:
        """Return the calls that have led to this loss, if repeating them would do no harm."""
        is_complete = self._is_listening and self._can_repeat
        self._thread = None
        if not is_complete or not isinstance(variable := self._find_variable(loss), Variable):
            return None
        found = ForwardPass(self._shapes, self._statements, variable)
        return found if found.uses_batch else None

    def close(self) -> None:
        self._thread = None
        self._statements = []
        remove_function_mode(self)
        if nn.Module.__call__ is self._patch:
            nn.Module.__call__ = self._original  # type: ignore[method-assign]


def _read_effects(call: Call) -> object:
    if call.module is None:
        return None
    with without_modes():
        return read_effects(call)
