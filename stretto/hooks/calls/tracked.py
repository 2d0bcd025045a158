"""Tensors that derive from a model's outputs. Whatever the script does with one goes to its micro-batch."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, Protocol
from weakref import ref

import torch
from torch import Tensor

from ..shared.errors import UsageError
from ..shared.torch_internals import outside_dispatcher, without_subclasses
from .outputs import Shape
from .trees import leaves

_ORIGIN: Final = "_stretto_origin"


class Owner(Protocol):
    def on_function(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any: ...

    def compute(self) -> None: ...

    def on_unseen_read(self) -> None: ...

    def hand_over(self) -> None: ...


class Tracked(Tensor):
    """The class that a tensor has for the time of its micro-batch. It has its values, or is a stand-in."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not torch.compiler.is_compiling():
            for x in find_tracked((args, kwargs)):
                return owner_of(x).on_function(func, args, kwargs)
        with without_subclasses():
            return func(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Compute a stand-in whose call has bypassed the method above, as ``torch.tensor(x)`` and TorchScript do."""
        tracked = find_tracked((args, kwargs))
        with without_subclasses():
            # Autograd has already connected the result to the stand-in, which has no graph.
            needs_graph = torch.is_grad_enabled() and any(x.requires_grad for x in tracked)
        if needs_graph and func is not torch.ops.aten.detach.default:
            raise UsageError(
                "another machine has computed this output of the model, and the script passes it to compiled code that "
                "needs its gradient. Move that call into the model, or pass x.detach()"
            )
        with outside_dispatcher():
            for x in tracked:
                owner_of(x).on_unseen_read()
        with released(tracked):
            return func(*args, **(kwargs or {}))


@dataclass(eq=False)
class Lineage:
    """The calls that have led to a tensor. ``inputs`` sums up the other arguments of the last one."""

    parents: list[Lineage]
    inputs: list[Any] = field(default_factory=list)

    def find_ancestors(self) -> set[Lineage]:
        found = set()
        waiting = [self]
        while waiting:
            if (one := waiting.pop()) not in found:
                found.add(one)
                waiting += one.parents
        return found


def sum_up(calls: Iterable[Lineage]) -> float:
    """Return one number for their inputs. Powers of two do not count: a restarted script has another loss scale."""
    numbers = (float(x) for call in calls for x in call.inputs)
    return math.fsum(math.log(x) for x in numbers if 0 < x < math.inf and math.frexp(x)[0] != 0.5)


class Slot:
    """What is known of a tracked tensor. It does not keep the tensor alive.

    Attributes:
        key: equal for the tensors that different micro-batches derive in the same way.
        shape: None if it is a stand-in whose shape could not be predicted.
        may_estimate: false if it derives from an output without a gradient, which may be a count of tokens.
        initial: of a sum that the script had before this micro-batch, the value at that time.
    """

    def __init__(self, x: Tensor) -> None:
        self._tensor = ref(x)
        self.key = 0
        self.lineage = Lineage([])
        self.shape: Shape | None = tuple(x.shape)
        self.requires_grad = x.requires_grad
        self.is_mask = x.dtype == torch.bool
        self.may_estimate = True
        self.initial: Tensor | None = None

    @property
    def tensor(self) -> Tensor | None:
        """None once the script has dropped it, or it is released."""
        x = self._tensor()
        return x if type(x) is Tracked and slot_of(x) is self else None

    @property
    def original(self) -> Tensor | None:
        """The same, also after its release."""
        return self._tensor()

    def write(self, value: Tensor) -> None:
        """Change the number that the script has got, if it still has that. It may be a view of a weight."""
        if (x := self._tensor()) is None or type(x) is Tracked:
            return
        if self.initial is None:
            x.data = value.detach().clone()
        else:
            x.data.copy_(value)


def track(x: Tensor, owner: Owner, slot: Slot) -> None:
    vars(x)[_ORIGIN] = (owner, slot)
    x.__class__ = Tracked


def release(x: Tensor) -> None:
    """Make it an ordinary tensor."""
    del vars(x)[_ORIGIN]
    x.__class__ = Tensor


@contextmanager
def released(tensors: Iterable[Tensor]) -> Iterator[None]:
    origins = {id(x): (x, vars(x)[_ORIGIN]) for x in tensors}.values()
    for x, _ in origins:
        release(x)
    try:
        yield
    finally:
        for x, (owner, slot) in origins:
            track(x, owner, slot)


def find_tracked(tree: Any) -> list[Tensor]:
    return [x for x in leaves(tree) if type(x) is Tracked]


def owner_of(x: Tensor) -> Owner:
    owner: Owner = vars(x)[_ORIGIN][0]
    return owner


def slot_of(x: Tensor) -> Slot:
    slot: Slot = vars(x)[_ORIGIN][1]
    return slot
