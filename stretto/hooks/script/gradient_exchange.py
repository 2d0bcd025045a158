"""Does to a rank's gradients what the controller of its step decides."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final
from zlib import crc32

import torch
from torch import Tensor
from torch.optim import Optimizer

from ..data import RankData
from ..gradient_messages import CopyGradients, Proceed
from ..messages import Order
from ..shared.torch_internals import has_process_group, local_tensor, multiply_all
from ..step.values import Contribution
from .connection import MachineConnection
from .gradients import FlatGradients, parameters_of
from .overflows import Overflows
from .work import WorkClock

_SMALLEST_SCALE: Final = 2.0**-100
"""The scale of a training that keeps overflowing sinks to 0."""


class GradientExchange:
    def __init__(
        self,
        data: RankData,
        optimizers: Iterable[Optimizer],
        overflows: Overflows,
        clock: WorkClock,
        connect: Callable[[], MachineConnection],
    ) -> None:
        self._data = data
        self._controller = data.controller
        self._optimizers = optimizers
        self._overflows = overflows
        self._clock = clock
        self._connect = connect
        self._reduced: set[int] | None = None
        """The ``id`` of each parameter whose gradient was in an all-reduce; None before the first one."""
        self._withheld: list[tuple[Tensor, Tensor | None]] = []

    @property
    def has_gradients(self) -> bool:
        """Equal on all ranks, although a rank may have no shard with a gradient."""
        return any(p.grad is not None or has_process_group() for p in parameters_of(self._optimizers))

    def complete(
        self, loss: Tensor | float = 0.0, compute: Callable[[Sequence[int]], Tensor] | None = None
    ) -> Tensor | float:
        """Turn the accumulated gradients into those that the optimizer applies, and return the loss of the step.

        Args:
            loss: the sum of this rank's scaled losses.
            compute: computes further micro-batches, and returns the sum of their losses.
        """
        controller = self._controller
        if not controller.needs_all_reduce:
            factor = controller.finish_locally()
            self._multiply(factor)
            return loss * factor
        can_recompute = compute is not None and self._data.slices.latest is None
        while True:
            contribution = controller.contribute(can_recompute=can_recompute)
            answer = self._all_reduce(contribution, float(loss))
            self._multiply(controller.on_reduced(contribution, answer))
            if compute is None or not answer.recompute:
                return answer.loss if answer.is_reduced else loss * contribution.mean_factor
            loss = loss + compute(answer.recompute)

    def _all_reduce(self, contribution: Contribution, loss: float) -> Proceed:
        connection = self._connect()
        flat = FlatGradients(self._optimizers)
        scaler = self._overflows.describe()
        scale = 1.0 if scaler is None else max(scaler.scale, _SMALLEST_SCALE)

        def obey(order: Order, memory: Tensor) -> None:
            assert isinstance(order, CopyGradients)
            if order.writes:
                flat.write(memory, order.offset, contribution.weight / scale, has_samples=contribution.fraction > 0)
            else:
                flat.read(memory, order.offset)

        with torch.no_grad(), self._clock.stopped():
            offer = contribution.to_message(
                rank=connection.rank,
                ranks=connection.ranks,
                numel=flat.numel,
                is_double=flat.is_double,
                norm=flat.measure_norm() / scale,
                scaler=scaler,
                loss=loss * contribution.weight if contribution.weight else 0.0,
                deviation=self._controller.deviation,
                seconds=self._clock.lap(),
                origin=self._find_origin(flat),
                content=flat.digest_gradients() if connection.ranks > 1 else 0,
            )
            answer = connection.offer(offer, obey)
        if answer.scaler is not None and answer.scaler != scaler:
            self._overflows.adopt(answer.scaler)
        if not answer.recompute:
            self._reduced = (self._reduced or set()) | {id(p) for p in flat.parameters if p.grad is not None}
        return answer

    def _find_origin(self, flat: FlatGradients) -> int:
        return crc32(self._data.recipe.shape.encode(), flat.digest_weights()) if self._reduced is None else 0

    @torch.no_grad()
    def _multiply(self, factor: float) -> None:
        if factor != 1:
            multiply_all([local_tensor(p.grad) for p in parameters_of(self._optimizers) if p.grad is not None], factor)

    def check(self, optimizer: Optimizer) -> None:
        """After a step, check that the optimizer has used only gradients that the all-reduce reaches."""
        if not self._controller.all_reduces:
            return
        used = {id(p) for p in parameters_of([optimizer]) if p.grad is not None}
        if not used.issubset(self._reduced or ()):
            self._controller.give_up_all_reduce(type(optimizer).__name__)
        elif used:
            self._controller.check_update()

    def withhold(self, optimizer: Optimizer) -> None:
        """Without gradients, an optimizer changes neither the weights nor its state."""
        for p in parameters_of([optimizer]):
            self._withheld.append((p, p.grad))
            p.grad = None

    def give_back(self) -> None:
        while self._withheld:
            p, gradient = self._withheld.pop()
            p.grad = gradient
