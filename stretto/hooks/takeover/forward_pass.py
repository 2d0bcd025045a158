"""The recorded calls that lead from a batch to its loss. A module's call counts as one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from ..calls.call import same_modes
from ..calls.outputs import list_sizes
from ..calls.trees import leaves, map_leaves


class Variable:
    """Stands for the tensor with this number. The first ones are those of the batch."""

    def __init__(self, number: int, *, requires_grad: bool) -> None:
        self.number = number
        self._requires_grad = requires_grad

    def look_up(self, values: Mapping[int, Tensor]) -> Tensor:
        if values[self.number].requires_grad != self._requires_grad:
            raise ValueError("the recording lacks a call, such as that of a custom Function")
        return values[self.number]


class Statement(NamedTuple):
    """One call. ``target`` is the number of the tensor that it changes, and -1 for one from before the step."""

    find_function: Callable[[], Any]
    arguments: Any
    has_gradients: bool
    autocast: Mapping[str, Any]
    outputs: list[int]
    target: int | None

    @property
    def inputs(self) -> set[int]:
        return {x.number for x in leaves(self.arguments) if isinstance(x, Variable)}


class ForwardPass:
    """Of the ``statements``, it keeps those on which the loss depends. ``shapes`` are those of the recorded batch."""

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
            args, kwargs = map_leaves(fill, one.arguments)
            with same_modes(one.has_gradients, one.autocast):
                result = one.find_function()(*args, **kwargs)
            values.update(zip(one.outputs, list_tensors(result), strict=True))
        return self._loss.look_up(values)


def list_tensors(tree: Any) -> list[Tensor]:
    return [x for x in leaves(tree) if isinstance(x, Tensor)]
