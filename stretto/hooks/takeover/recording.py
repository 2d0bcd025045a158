"""Records the calls that a loop makes between drawing a batch and its backward pass, and repeats them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from threading import get_ident
from typing import Any, Final, NamedTuple

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ..calls.call import Call
from ..calls.effects import read_effects
from ..calls.outputs import list_sizes
from ..calls.tape import RecordedCall
from ..calls.trees import leaves, list_tensors
from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from ..shared.torch_internals import remove_function_mode, without_modes

_MOST_STATEMENTS: Final = 5000


class Recording(TorchFunctionMode):
    """The calls of this thread, from its creation until :meth:`close`. It keeps none of their results alive."""

    def __init__(self, batch: Sequence[Tensor]) -> None:
        super().__init__()
        self._shapes = [tuple(x.shape) for x in batch]
        self._numbers: Any = WeakIdKeyDictionary()
        self._counter = count()
        self._number(batch)
        self._statements: list[Statement] = []
        self._thread: int | None = get_ident()  # None inside a recorded call, and at the end.
        self._can_repeat = True
        points.MODULE_CALL.set(Feature.TAKEOVER, self._on_module)
        self.__enter__()  # type: ignore[no-untyped-call]

    @property
    def _is_listening(self) -> bool:
        return self._thread == get_ident() and len(self._statements) < _MOST_STATEMENTS

    def _on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        call = Call(proceed, args, kwargs, module)
        return self._record(call) if self._is_listening else call.make()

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
            recorded = RecordedCall(call, self._find_variable)
            state = _read_effects(call)
        except Exception:  # (a container of the script may refuse to be copied)
            return None
        changed = call.leaves[0] if call.name in ("register_hook", "__set__") else call.target
        target = self._numbers.get(changed, -1) if isinstance(changed, Tensor) else None
        return Statement(recorded, [], target), state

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
        points.MODULE_CALL.set(Feature.TAKEOVER, None)


def _read_effects(call: Call) -> object:
    with without_modes():
        return read_effects(call)


class Variable:
    """The number of a tensor in a recording. The first ones are those of the batch."""

    def __init__(self, number: int, *, requires_grad: bool) -> None:
        self.number = number
        self._requires_grad = requires_grad

    def look_up(self, values: Mapping[int, Tensor]) -> Tensor:
        if values[self.number].requires_grad != self._requires_grad:
            raise ValueError("the recording lacks a call, such as that of a custom Function")
        return values[self.number]


class Statement(NamedTuple):
    """One call. ``target`` is the number of the tensor that it changes, and -1 for one from before the step."""

    call: RecordedCall
    outputs: list[int]
    target: int | None

    @property
    def inputs(self) -> set[int]:
        return {x.number for x in leaves(self.call.arguments) if isinstance(x, Variable)}


class ForwardPass:
    """Those of the ``statements`` on which the loss depends. ``shapes`` are those of the recorded batch."""

    def __init__(self, shapes: Sequence[Sequence[int]], statements: Sequence[Statement], loss: Variable) -> None:
        self._shapes = shapes
        self._loss = loss
        self._statements: list[Statement] = []
        needed = {loss.number}
        for one in reversed(statements):
            if one.target != -1 and not needed.isdisjoint([*one.outputs, one.target]):
                self._statements.append(one)
                needed |= one.inputs
        self._statements.reverse()
        self.uses_batch = min(needed) < len(shapes)

    def run(self, batch: Sequence[Tensor], *, follows_sizes: bool) -> Tensor:
        """Return the loss. With ``follows_sizes``, a number that was a size of the batch is taken for ``len(x)``."""
        values = dict(enumerate(batch))
        sizes: dict[int, int] = {}
        for shape, x in zip(self._shapes, batch, strict=True):
            pairs = zip(list_sizes(shape), list_sizes(x.shape), strict=True)
            sizes |= {old: new for old, new in pairs if old != new and follows_sizes}

        def fill(x: Any) -> Any:
            if isinstance(x, Variable):
                return x.look_up(values)
            return sizes.get(x, x) if type(x) is int else x

        for one in self._statements:
            values.update(zip(one.outputs, one.call.make(fill), strict=True))
        return self._loss.look_up(values)
