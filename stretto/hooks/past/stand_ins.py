"""The tensors that a replaying script gets in place of its batches and of its model's outputs.

Like those of shared micro-batches, they are modeled on earlier calls. But no machine could compute them later, since
their weights are gone. So they have the values of their example, with which the script's arithmetic raises no error.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Final

import torch
from torch import Tensor

from ..accumulation.examples import is_plain
from ..calls.outputs import Shape, ShapeRules
from ..calls.trees import leaves, map_leaves, outline
from ..shared.torch_internals import without_subclasses

SMALL: Final = 1 << 14
"""With up to so many elements, an operation takes less time than the search for its example."""


class StandIn(Tensor):
    """The class of a tensor whose values are wrong. Whatever the script does with one goes to ``on_function``."""

    on_function: ClassVar[Callable[..., Any]]

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return cls.on_function(func, args, kwargs or {})


def is_stand_in(x: object) -> bool:
    return type(x) is StandIn


def mark(tree: Any) -> Any:
    """Turn the plain tensors into stand-ins, and return the tree."""
    for x in leaves(tree):
        if type(x) is Tensor:
            x.__class__ = StandIn
    return tree


def unmark(tree: Any) -> list[Tensor]:
    """Turn the stand-ins into plain tensors, and return these."""
    found = list(filter(is_stand_in, leaves(tree)))
    for x in found:
        x.__class__ = Tensor
    return found


def settle(x: Tensor, value: Tensor) -> None:
    """Give a tensor its true value. Others that share its memory keep theirs."""
    x.__class__ = Tensor
    with torch.inference_mode(x.is_inference()):
        x.data = value.to(x.device, copy=True)


class _Skipped(torch.autograd.Function):
    """Connects a result to its inputs, so that a script finds the gradients that it expects there."""

    @staticmethod
    def forward(ctx: Any, value: list[Tensor], *inputs: Tensor) -> Tensor:
        ctx.gradients = [x.new_zeros(()).expand(x.shape) for x in inputs]
        return value[0].detach()

    @staticmethod
    def backward(ctx: Any, *_: Any) -> tuple[Tensor | None, ...]:
        return None, *ctx.gradients


def connect(value: Tensor, inputs: Sequence[Tensor]) -> Tensor:
    """Return the value with a backward pass that costs nothing."""
    inputs = inputs or [torch.zeros((), device="cpu", requires_grad=True)]
    with without_subclasses():
        result: Tensor = _Skipped.apply([value], *inputs)  # type: ignore[no-untyped-call]
    return result


class _Sample:
    """A small tensor, or one element of a large one."""

    def __init__(self, x: Tensor) -> None:
        self._requires_grad = x.requires_grad
        self._first = x.detach()[(0,) * x.ndim].clone() if x.numel() else x.new_zeros(())
        self._values = x.detach().clone() if x.numel() <= SMALL else self._first

    def imitate(self, shape: Shape, inputs: Sequence[Tensor]) -> Tensor:
        x = self._values if self._values.shape == shape else self._first.expand(shape)
        x = x.clone() if math.prod(shape) <= SMALL else x
        return connect(x, inputs) if self._requires_grad else x


class Imitation:
    """What one call has returned so far."""

    def __init__(self, sizes: Sequence[int], result: Any) -> None:
        self._form = _describe_form(result)
        self._rules: ShapeRules | None = ShapeRules(sizes, _list_shapes(result))
        self._samples = map_leaves(lambda x: _Sample(x) if is_plain(x) else None, result)

    def learn(self, sizes: Sequence[int], result: Any) -> None:
        if self._rules is not None and _describe_form(result) == self._form:
            self._rules.learn(sizes, _list_shapes(result))
        else:
            self._rules = None

    def make(self, sizes: Sequence[int], inputs: Sequence[Tensor]) -> Any:
        """Return a result for arguments of these sizes; None if its shapes cannot be predicted."""
        if self._rules is None or None in (shapes := self._rules.predict(sizes)):
            return None
        waiting = iter(shapes)
        return map_leaves(lambda sample: sample and sample.imitate(next(waiting), inputs), self._samples)


def _list_shapes(result: Any) -> list[Shape]:
    return [tuple(x.shape) for x in leaves(result) if is_plain(x)]


def _describe_form(result: Any) -> object:
    return outline(lambda x: (x.ndim, x.requires_grad) if is_plain(x) else None, result)
