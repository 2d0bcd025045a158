"""What becomes of ``backward()``, clipping and the ``GradScaler`` in the steps of a cycle that have no update."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor

from ..calls.parking import can_park
from ..intercept import points
from ..intercept.patch import Function
from ..intercept.tensors import peek_gradient
from ..script.gradients.tiled import parameters_of
from ..script.rank import Rank
from ..shared.features import Feature
from ..step.controller import StepController
from .clips import RepeatedClips
from .earlier_sum import EarlierSum


class TurnGradients:
    """The gradients that a rank holds between the steps of a cycle."""

    def __init__(self, rank: Rank, controller: StepController) -> None:
        self._rank = rank
        self._controller = controller
        self._latest: list[tuple[Tensor, Tensor]] = []  # An idle step shows them, since a loop may log their norm.
        self._shown: set[Tensor] = set()  # The parameters that have got such a gradient.
        self._sum = EarlierSum()
        self._summed_step = 0
        self._clips = RepeatedClips()
        self._has_bypassed_scaler = False

    def watch(self) -> None:
        """Follow the clipping from the first step of any run, so that the first idle step has norms to show."""
        points.CLIP_NORM.set(Feature.TURN_TAKING, self._clip_norm)

    def install(self) -> None:
        points.CLIP_VALUE.set(Feature.TURN_TAKING, self._call_if_updating)
        points.UNSCALE.set(Feature.TURN_TAKING, self._unscale)
        points.SCALER_STEP.set(Feature.TURN_TAKING, self._step_scaler)
        points.SCALER_UPDATE.set(Feature.TURN_TAKING, self._update_scale)

    def begin_computing(self) -> None:
        """Free the memory that the step needs."""
        self.take_back()
        self._latest = []
        self._clips.forget_gradients()
        if (turn := self._controller.orders.turn) is None or not turn.earlier:
            self._sum = EarlierSum()

    def take_back(self) -> None:
        """Remove what idle steps have shown. The loop does not clear the gradients of an optimizer that has rested."""
        while self._shown:
            self._shown.pop().grad = None

    def make_room(self) -> None:
        """Move what ``zero_grad()`` has dropped to the host, before a model computes, as for an evaluation."""
        self._latest = [(p, x.cpu() if can_park(x) and peek_gradient(p) is not x else x) for p, x in self._latest]

    def skip(self) -> None:
        """Leave out the backward pass of another machine's batch."""
        self._rank.skip_backward()
        if not self._controller.work.is_idle:
            self._sum.add_now()
            return
        if not self._latest:
            self._latest = [(p, torch.zeros_like(p)) for p in parameters_of(self._rank.optimizers) if p.requires_grad]
        self._latest = [(p, gradient.to(p.device)) for p, gradient in self._latest]
        for p, gradient in self._latest:
            if p.grad is None and p.requires_grad:
                p.grad = gradient
                self._shown.add(p)
        self._clips.undo()

    def compute(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        """Make a backward pass. If the cycle's update comes later, keep the gradients from ``zero_grad()``."""
        controller = self._controller
        is_own_turn = controller.orders.turn is not None and not controller.work.is_idle
        adds_sum = is_own_turn and self._summed_step != controller.counter.current_step
        self.take_back()
        self._latest = []
        with self._sum.added_in_backward() if adds_sum else nullcontext():
            proceed(*args, **kwargs)
        self._latest = self._list_gradients()
        if is_own_turn and controller.all_reduce.skips_update:
            self._sum = EarlierSum(self._latest)
            self._summed_step = controller.counter.current_step

    def _list_gradients(self) -> list[tuple[Tensor, Tensor]]:
        """A read of ``grad`` would end the sum of a loop that accumulates."""
        found = ((p, peek_gradient(p)) for p in parameters_of(self._rank.optimizers))
        return [(p, gradient) for p, gradient in found if gradient is not None]

    def _call_if_updating(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        return None if self._controller.all_reduce.skips_update else proceed(*args, **kwargs)

    def _clip_norm(self, proceed: Function, /, parameters: Any, max_norm: float, *args: Any, **kwargs: Any) -> Any:
        parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        step = self._controller.counter.current_step
        if self._controller.work.is_idle:
            return self._clips.repeat(step, parameters)
        if self._controller.all_reduce.skips_update:
            proceed(parameters, max_norm, *args, **kwargs)  # Only for the loop to see. The update gets the earlier sum.
            return self._clips.repeat(step, [])
        norm = proceed(parameters, max_norm, *args, **kwargs)
        has_turns = self._controller.orders.expects_turns
        self._clips.record(step, parameters if has_turns else [], norm, max_norm)
        return norm

    def _unscale(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        """A loop may leave out the scaler's step after this, and still update the scale."""
        self._has_bypassed_scaler = self._controller.all_reduce.skips_update
        self._call_if_updating(proceed, *args, **kwargs)

    def _step_scaler(self, proceed: Function, scaler: Any, /, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        self._has_bypassed_scaler = self._controller.all_reduce.skips_update
        if self._has_bypassed_scaler:
            return optimizer.step(*args, **kwargs)
        return proceed(scaler, optimizer, *args, **kwargs)

    def _update_scale(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        """A scaler refuses this unless it has checked some gradients."""
        if not self._has_bypassed_scaler:
            proceed(*args, **kwargs)
