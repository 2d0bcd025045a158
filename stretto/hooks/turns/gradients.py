"""What becomes of ``backward()``, clipping and the ``GradScaler`` in the steps of a cycle that have no update."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any, Final
from weakref import ref

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from ..calls.parking import can_park, copy_to_host
from ..intercept import points
from ..intercept.patch import Function
from ..intercept.tensors import peek_gradient
from ..script.gradients.parameters import parameters_of
from ..script.rank import Rank
from ..shared.devices import wait_for
from ..shared.features import Feature
from ..shared.torch_internals import multiply_all
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController

_EPSILON: Final = 1e-6
"""``clip_grad_norm_()`` adds it to the norm."""
_BYTES_ON_DEVICE: Final = 1 << 22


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
        points.RECALLED_NORM.set(Feature.TURN_TAKING, unrecorded(self._clips.correct))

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


class EarlierSum:
    """Copies of the ``gradients`` of earlier turns, safe from ``zero_grad()`` and mostly off the device."""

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


class RepeatedClips:
    """The calls of ``clip_grad_norm_()`` in the latest step with an update, whose norms the other steps show."""

    def __init__(self) -> None:
        self._calls: list[tuple[Tensor, float]] = []  # Each has its norm and its limit.
        self._recorded_step = self._repeated_step = 0
        self._repeated = 0
        self._applied: list[tuple[list[ref[Tensor]], Tensor, float]] = []

    def forget_gradients(self) -> None:
        """Call it before new ones are computed."""
        self._applied = []

    def record(self, step: int, parameters: Sequence[Tensor], norm: Tensor, limit: float) -> None:
        if step != self._recorded_step:
            self._recorded_step = step
            self._calls = []
            self._applied = []
        self._calls.append((norm.detach().clone(), limit))
        self._applied.append(([*map(ref, parameters)], *self._calls[-1]))

    def correct(self, norm: Tensor) -> None:
        """Take the true norm of the latest call, which a replay has computed with other weights."""
        self._calls[-1:] = [(norm.detach().clone(), limit) for _, limit in self._calls[-1:]]

    def repeat(self, step: int, parameters: Sequence[Tensor]) -> Tensor:
        """Clip these parameters as the same call has, and return its norm."""
        self._repeated = self._repeated + 1 if step == self._repeated_step else 0
        self._repeated_step = step
        if not self._calls:
            return torch.zeros(())
        # After a norm that was not finite, the loop may have made the same step with another batch.
        calls = [(norm, limit) for norm, limit in self._calls if norm.isfinite()] or self._calls
        norm, limit = calls[self._repeated % len(calls)]
        _scale(parameters, _find_factor(norm, limit))
        self._applied.append(([*map(ref, parameters)], norm, limit))
        return norm.clone()

    def undo(self) -> None:
        """Give the gradients that an idle step shows the size that they had before the clipping."""
        while self._applied:
            references, norm, limit = self._applied.pop()
            _scale([p for find in references if (p := find()) is not None], 1 / _find_factor(norm, limit))


def _find_factor(norm: Tensor, limit: float) -> float:
    factor = float(limit) / (float(norm) + _EPSILON)
    return factor if 0 < factor < 1 else 1.0


@torch.no_grad()
def _scale(parameters: Sequence[Tensor], factor: float) -> None:
    if factor != 1:
        multiply_all([x for x in map(peek_gradient, parameters) if x is not None], factor)
