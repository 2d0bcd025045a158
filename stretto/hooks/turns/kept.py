"""Keeps a batch or an output as it is now, although the loop may change it in place.

Large outputs that the loop has not read are left out, and computed if it reads them after all.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

import torch
from torch import Tensor

from ..accumulation.frozen.promises import Ticket, fulfill, make_promise, ticket_of
from ..calls.call import Call, name_of
from ..calls.outputs import TensorExample, is_cache
from ..calls.parking import Held, Parking, can_park, unwrap
from ..calls.trees import leaves, list_tensors, map_leaves
from ..past.stand_ins import connect
from ..shared.generator_states import GeneratorStates
from ..shared.torch_internals import count_writes, without_subclasses
from ..shared.unrecorded import unrecorded

_SMALL: Final = 1 << 16
_LARGE_BYTES: Final = 1 << 22
_WITHOUT_VALUES: Final = ("shape", "size", "dim", "ndim", "dtype", "device")


@dataclass(frozen=True, slots=True)  # (with a __dict__, it would count as a container)
class LeftOut:
    """A tensor that was not kept, with its ``number`` among those of its containers."""

    number: int
    shape: torch.Size
    dtype: torch.dtype
    device: torch.device


class Kept:
    """Containers with tensors, without their graphs.

    A copy of a batch of images takes longer than all else in an idle step. So large tensors share their memory with
    the script's, unless the script ``is_known_to_write`` to them.

    Args:
        may_leave_out: whether a large tensor on a device, such as the logits, becomes :class:`LeftOut` beside a loss.
            Keeping it would move it to the host and back in each cycle.
    """

    def __init__(
        self, tree: Any, *, is_known_to_write: bool, parking: Parking | None = None, may_leave_out: bool = False
    ) -> None:
        self._parking = parking
        self._leaves_out = may_leave_out and any(x.requires_grad and x.numel() == 1 for x in list_tensors(tree))
        self._numbers = count()
        self._copies_all = is_known_to_write
        self._tree = map_leaves(self._keep, tree)
        tensors = [x.tensor for x in leaves(self._tree) if type(x) is Held]
        self._writes = [(x, count_writes(x)) for x in tensors if not self._is_copied(x)]

    @property
    def is_intact(self) -> bool:
        return all(count_writes(x) == writes for x, writes in self._writes)

    def repeat(self) -> Any:
        """Return the same values in new containers and new tensors."""
        if self._parking is not None:
            self._parking.fetch(leaves(self._tree))
        return map_leaves(self._duplicate, self._tree)

    def _keep(self, x: Any) -> Any:
        if not isinstance(x, Tensor):
            return None if is_cache(x) else self._duplicate(x)
        number = next(self._numbers)
        if self._leaves_out and can_park(x) and x.nbytes > _LARGE_BYTES:
            return LeftOut(number, x.shape, x.dtype, x.device)
        values = self._duplicate(x.detach())
        held = Held(values) if self._parking is None else self._parking.hold(values)
        held.tensor.requires_grad_(x.requires_grad)
        return held

    def _duplicate(self, x: Any) -> Any:
        if not isinstance(x := unwrap(x), Tensor):
            return x if type(x) is LeftOut else copy.copy(x)
        if x.requires_grad and torch.is_grad_enabled() and can_park(x):
            return connect(x.detach().clone(), ())  # Its graph must not hold the kept tensor.
        return x.clone() if x.requires_grad or self._is_copied(x) else x.detach()

    def _is_copied(self, x: Tensor) -> bool:
        return self._copies_all or x.numel() <= _SMALL or x.is_inference()


class UnreadOutputs:
    """The promises for what a repeated call has left out. If the loop reads one after all, the call is made.

    Args:
        make: makes that call, and notes that its outputs are read.
    """

    def __init__(self, call: Call, make: Callable[[], Any]) -> None:
        self._call = call
        self._make = make
        self._tickets: list[tuple[int, Ticket]] = []

    def fill(self, outputs: Any) -> Any:
        """Return the outputs with a promise for each that was left out."""
        return map_leaves(lambda x: self._promise(x) if type(x) is LeftOut else x, outputs)

    def _promise(self, like: LeftOut) -> Tensor:
        shape = tuple(like.shape)
        x = make_promise(self, TensorExample(shape, like.dtype, like.device, False, None), shape)
        self._tickets.append((like.number, ticket_of(x)))
        return x

    def on_function(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        if name_of(function) in _WITHOUT_VALUES:
            with without_subclasses():
                return function(*args, **kwargs)
        fulfill((args, kwargs))
        return function(*args, **kwargs)

    @unrecorded
    def compute(self) -> None:
        generators = GeneratorStates()
        with ExitStack() as modes:
            modes.callback(generators.restore)
            modes.enter_context(torch.inference_mode(False))
            modes.enter_context(torch.set_grad_enabled(self._call.has_gradients))
            for kind, dtype in self._call.autocast.items():
                modes.enter_context(torch.autocast(kind, dtype, enabled=dtype is not None))
            values = list_tensors(self._make())
            while self._tickets:
                number, ticket = self._tickets.pop()
                ticket.redeem(values[number].detach().requires_grad_(values[number].requires_grad).clone())
