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

from ..calls.outputs import TensorExample
from ..calls.trees import leaves
from ..shared.torch_internals import without_subclasses

SMALL: Final = 1 << 14
"""With up to so many elements, an operation takes less time than the search for its example."""


class _NamedAsTensor(type(Tensor)):  # type: ignore[misc]
    """Some scripts look for ``"torch"`` in ``str(type(x))``."""

    def __repr__(cls) -> str:
        return repr(Tensor)


class StandIn(Tensor, metaclass=_NamedAsTensor):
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
    """A link from a result to its inputs, so that a script finds the gradients that it expects there."""

    @staticmethod
    def forward(ctx: Any, value: list[Tensor], *inputs: Tensor) -> Tensor:
        ctx.gradients = [x.new_zeros(()).expand(x.shape) for x in inputs]
        return value[0].detach()

    @staticmethod
    def backward(ctx: Any, *_: Any) -> tuple[Tensor | None, ...]:
        return None, *ctx.gradients


def connect(value: Tensor, inputs: Sequence[Tensor]) -> Tensor:
    """Return the value with a backward pass that costs nothing."""
    with without_subclasses():
        if not inputs and value.numel() <= SMALL and not value.is_inference():  # (quicker than a node in Python)
            return value.detach().requires_grad_().clone()
        inputs = inputs or [torch.zeros((), device="cpu", requires_grad=True)]
        result: Tensor = _Skipped.apply([value], *inputs)
    return result


def keep_small(x: Tensor) -> Tensor:
    """Return a copy of a small tensor, or one element of a large one."""
    return (x if x.numel() <= SMALL else _take_first(x)).detach().clone()


def _take_first(x: Tensor) -> Tensor:
    return x[(0,) * x.ndim] if x.numel() else x.new_zeros(())


def imitate(like: TensorExample, shape: Any, inputs: Sequence[Tensor]) -> Tensor:
    x: Tensor = like.values if like.values.shape == shape else _take_first(like.values).expand(shape)
    x = x.clone() if math.prod(shape) <= SMALL else x
    return connect(x, inputs) if like.requires_grad else x
