"""Keeps the gradients of a machine's earlier turns in a cycle from ``zero_grad()``, and off the device."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Final

from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from ..calls.parking import can_park, copy_to_host
from ..intercept import points
from ..shared.devices import wait_for
from ..shared.features import Feature

_BYTES_ON_DEVICE: Final = 1 << 22


class EarlierSum:
    """Copies of ``gradients``, each of which is added to its parameter's once."""

    def __init__(self, gradients: Iterable[tuple[Tensor, Tensor]] = ()) -> None:
        self._kept: dict[Tensor, Tensor] = {}
        room = _BYTES_ON_DEVICE
        for p, gradient in gradients:
            is_parked = can_park(gradient) and (room := room - gradient.nbytes) < 0
            self._kept[p] = copy_to_host(gradient) if is_parked else gradient.clone()

    def add_now(self) -> None:
        self._await_copies()
        for p in list(self._kept):
            self._add(p)

    @contextmanager
    def added_in_backward(self) -> Iterator[None]:
        """Surround a backward pass. A parked gradient returns with the new one, when activations have made room."""
        self._await_copies()
        accumulators = []  # A reentrant checkpoint has no graph yet that would keep them alive.
        with ExitStack() as hooks:
            for p, gradient in list(self._kept.items()):
                if gradient.device != p.device and p.requires_grad:
                    # A hook on the tensor would also run in the autograd.grad() of a custom backward pass.
                    accumulator = get_gradient_edge(p).node
                    hooks.enter_context(accumulator.register_prehook(partial(self._add_to, p)))
                    accumulators.append(accumulator)
                else:
                    self._add(p)
            if self._kept:  # The pass may not reach all parameters.
                points.BACKWARD_END.set(Feature.TURN_TAKING, self.add_now)
                hooks.callback(points.BACKWARD_END.set, Feature.TURN_TAKING, None)
            yield

    def _await_copies(self) -> None:
        for device in {p.device for p, gradient in self._kept.items() if gradient.device != p.device}:
            wait_for(device)

    def _take(self, p: Tensor) -> Tensor:
        return self._kept.pop(p).to(p.device, non_blocking=True)

    def _add(self, p: Tensor) -> None:
        p.grad = self._take(p) if p.grad is None else p.grad.add_(self._take(p))

    def _add_to(self, p: Tensor, gradients: tuple[Tensor | None]) -> tuple[Tensor] | None:
        [gradient] = gradients
        return (self._take(p).add_(gradient),) if p in self._kept and gradient is not None else None
