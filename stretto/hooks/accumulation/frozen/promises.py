"""Tensors without a gradient that get their values when the script needs them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol
from weakref import ref

import torch
from torch import Tensor

from ...calls.outputs import Shape, TensorExample
from ...calls.parking import Held
from ...calls.tracked import find_tracked, owner_of
from ...calls.trees import leaves
from ...shared.torch_internals import (
    count_writes,
    make_without_data,
    outside_dispatcher,
    swap_contents,
    without_subclasses,
)

_ORIGIN: Final = "_stretto_promise"


class Maker(Protocol):
    def on_function(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any: ...

    def compute(self) -> None: ...


class Promise(Tensor):
    """The class that such a tensor has until then."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not torch.compiler.is_compiling():
            for x in find_tracked((args, kwargs)):
                return owner_of(x).on_function(func, args, kwargs)
            for x in find_promises((args, kwargs)):
                return maker_of(x).on_function(func, args, kwargs)
        with without_subclasses():
            return func(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """``torch.tensor(x)`` and TorchScript bypass the method above."""
        with outside_dispatcher():
            fulfill((args, kwargs))
        return func(*args, **(kwargs or {}))


class Ticket:
    """Stands for a promise in recorded calls, and does not keep it alive."""

    def __init__(self, x: Tensor) -> None:
        self.find_tensor = ref(x)
        self.shape = x.shape
        self.writes = 0  # Those that its value came with.
        self.is_watched = False  # Whether a micro-batch has recorded it, and must notice if the script writes into it.

    def redeem(self, value: Tensor) -> None:
        if (x := self.find_tensor()) is not None:
            del vars(x)[_ORIGIN]
            x.__class__ = Tensor
            swap_contents(x, value)
            self.writes = count_writes(x)


def make_promise(maker: Maker, like: TensorExample, shape: Shape) -> Tensor:
    x = make_without_data(Promise, shape, dtype=like.dtype, device=like.device)
    with disguised([x]):
        vars(x)[_ORIGIN] = maker, Ticket(x)
    return x


def find_promises(tree: Any) -> list[Tensor]:
    return [x for x in leaves(tree) if type(x) is Promise]


def maker_of(x: Tensor) -> Maker:
    maker: Maker = vars(x)[_ORIGIN][0]
    return maker


def ticket_of(x: Tensor) -> Ticket:
    ticket: Ticket = vars(x)[_ORIGIN][1]
    return ticket


def fulfill(tree: Any) -> None:
    """Turn its promises into ordinary tensors."""
    for maker in {maker_of(x) for x in find_promises(tree)}:
        maker.compute()


@contextmanager
def disguised(values: Iterable[Any]) -> Iterator[None]:
    """Inside, the promises among these look like ordinary tensors. Nothing may read their values."""
    promises: list[Tensor] = [x for x in values if type(x) is Promise]
    for x in promises:
        x.__class__ = Tensor
    try:
        yield
    finally:
        for x in promises:
            x.__class__ = Promise


def watch_writes(held: Held) -> Callable[[], bool]:
    """Return a function that tells whether the script has left this tensor or promise as it is now."""
    if type(x := held.tensor) is not Promise:
        writes = count_writes(x)
        return lambda: count_writes(held.tensor) == writes
    ticket = ticket_of(x)
    ticket.is_watched = True
    return lambda: type(held.tensor) is Promise or count_writes(held.tensor) == ticket.writes
