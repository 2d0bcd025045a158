"""Leaves out the large outputs that a loop never reads, such as the logits of a model that returns its loss.

Keeping them would move them to the host and back in each cycle. If the loop reads one after all, the call is made.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import Tensor

from ..accumulation.frozen.promises import Ticket, fulfill, make_promise, ticket_of
from ..calls.call import Call, name_of
from ..calls.outputs import TensorExample
from ..calls.parking import can_park
from ..calls.trees import list_tensors, map_leaves
from ..shared.generator_states import GeneratorStates
from ..shared.torch_internals import without_subclasses
from ..shared.unrecorded import unrecorded
from .kept import LeftOut

_LARGE_BYTES: Final = 1 << 22
_WITHOUT_VALUES: Final = ("shape", "size", "dim", "ndim", "dtype", "device")


def may_leave_out(x: Tensor, outputs: Any) -> bool:
    """Return whether this is a large tensor on a device, beside a loss."""
    has_loss = any(one.requires_grad and one.numel() == 1 for one in list_tensors(outputs))
    return has_loss and can_park(x) and x.nbytes > _LARGE_BYTES


class UnreadOutputs:
    """The promises of one repeated call. ``make`` makes that call, and notes that its outputs are read."""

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
