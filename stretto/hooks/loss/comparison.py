"""Compares the combined gradient of two slices with that of their whole batch.

The script has just trained that batch whole, so its model is safe whatever the result. Its recorded calls must first
reproduce its loss. They are then repeated on the batch and on each slice, with the filling and the weights of a real
step, but with constant noise, and with the running statistics in batch norm.
"""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from ..calls.forward_pass import ForwardPass, RepeatError, Sizes, Statement, copy_inputs, list_inputs
from ..calls.gradients import differentiate, find_leaves, gradients_aside
from ..calls.trees import map_leaves
from ..filling.layouts import Layout, fill_up
from ..filling.loop import Filling
from ..filling.rows import Fill
from ..intercept.tensors import enter_dispatch_mode
from ..shared.devices import wait_for
from ..shared.torch_internals import NormBase, has_backward_hooks, has_process_group, without_dispatch_modes
from .constant_noise import ConstantNoise, CopiedGenerators
from .terms import Term
from .trial_slices import TrialSlices
from .weighing import scale_terms
from .weights import Reference

_Match: TypeAlias = Callable[[Tensor], tuple[Reference, list[Term]] | None]
"""Returns the terms of a loss with their reference, if its formula was tested."""

INNER_SUM: Final = "its model returns a sum over the batch"
_SCALES: Final = (2.0**14, 1.0)
"""For the slices' losses; float16 may need the second. The batch has 1, so a hook that clips makes them differ."""
_LEAST_SCALE_IN_FLOAT16: Final = 2.0**8
_SKETCH: Final = 509
_TIMED_PASSES: Final = 2
"""The quicker one counts. The first may choose its kernels."""
# The relative errors that rounding explains. A GPU may compute float32 with ten bits.
_ON_CPU: Final = 2e-3
_ON_DEVICE: Final = 1e-2
_IN_HALF_PRECISION: Final = 5e-2


class MismatchError(Exception):
    """Slices do not give the gradient of their batch. The message is a clause that says how."""


class ShapeError(MismatchError):
    """The recorded calls raise an error on a slice."""


class GradientComparison:
    """The comparisons for one ``loss`` of the script, after its backward pass. ``devices`` are those of its batch."""

    def __init__(
        self, forward: ForwardPass, loss: Tensor, devices: list[torch.device | None], filling: Filling, match: _Match
    ) -> None:
        self._forward = forward
        self._loss = loss
        self._devices = devices
        self._filling = filling
        self._match = match
        self._follows = Sizes.NONE  # The reading of the latest comparison.
        self._noise = ConstantNoise()
        held = [p for module in forward.modules for p in nn.Module.parameters(module)]
        self._parameters = [*dict.fromkeys(p for p in (*held, *forward.older_tensors) if p.requires_grad and p.is_leaf)]

    @contextmanager
    def prepared(self, batch: Any, expected: float | None) -> Iterator[None]:
        """Surround :meth:`compare` with it. No loss is ``expected`` after an update, as by the second loss of a GAN.

        Raises:
            RepeatError: the calls must not be repeated, or do not give the script's loss for its ``batch``.
        """
        self._refuse_harm()
        with ExitStack() as stack:
            stack.enter_context(without_dispatch_modes())
            stack.enter_context(gradients_aside([*self._parameters, *find_leaves(self._loss)]))
            stack.enter_context(self._filling.without_inputs(self._forward.older_tensors))
            enter_dispatch_mode(CopiedGenerators(), stack)  # type: ignore[no-untyped-call]
            with self._forward.isolated(), self._filling.repeating(None):
                again = self._forward.run(self._place(batch), follows=Sizes.NONE, prepare=_restore).item()
            is_equal = expected is None or math.isclose(again, expected, rel_tol=1e-4, abs_tol=1e-7)
            if not (is_equal or self._forward.has_hidden_dropout):
                raise RepeatError("its forward pass gives another loss when it is repeated")
            yield

    def _refuse_harm(self) -> None:
        if any(x.grad_fn is not None for x in self._forward.older_tensors):
            raise RepeatError("its loss takes a value from an attribute of the model, or from a hook")
        for module in self._forward.modules:
            if any(map(has_backward_hooks, module.modules())):  # Opacus and K-FAC collect gradients with those.
                raise RepeatError(f"{type(module).__name__} has backward hooks, which a repeated call would run")
            is_trained = any(p.requires_grad for p in nn.Module.parameters(module))
            if has_process_group() and is_trained and _may_communicate(module):
                raise RepeatError(f"{type(module).__name__} may communicate with other ranks")

    def compare(self, trial: TrialSlices, layout: Layout | None, *, may_resize: bool) -> None:
        """Compare slices that are filled by this ``layout``, or without one stay short.

        A recording does not tell a constant from ``x.size(1)``. So if sizes differ, any reading may match.

        Raises:
            MismatchError: the gradients differ.
            RepeatError: they cannot be compared.
        """
        errors = []
        for follows in list(Sizes) if may_resize or layout is None else [Sizes.NONE]:
            self._follows = follows
            try:
                return self._compare(trial, layout)
            except MismatchError as error:
                errors.append(type(error)(str(error)))  # (its traceback holds activations)
        raise min(errors, key=lambda error: isinstance(error, ShapeError))

    def _compare(self, trial: TrialSlices, layout: Layout | None) -> None:
        learned: dict[Reference, Reference] = {}
        self._noise.samples = {*(sizes := [own for own, _ in trial.slices]), sum(sizes)}
        for scale in _SCALES:
            with self._repeating(None):
                loss = self._run(trial.whole)
                least = _LEAST_SCALE_IN_FLOAT16 if torch.float16 in self._noise.dtypes else 1.0
                whole = self._sketch(loss, min(scale, least))
            if not 0 < _measure(whole) < math.inf:
                continue
            try:
                parts = self._sketch_slices(trial, layout, learned, scale)
            except (MismatchError, torch.cuda.OutOfMemoryError):
                raise
            except Exception as error:
                raise ShapeError(f"its forward pass raises {type(error).__name__} on a slice") from error
            if all(math.isfinite(_measure(part)) for part in parts):
                self._judge(whole, parts)
                for reference, twin in learned.items() if layout is not None else ():
                    reference.adopt(twin)
                return
        raise RepeatError("its gradients were zero or not finite")

    def time_slice(self, trial: TrialSlices, layout: Layout) -> tuple[float, ...]:
        """Return the seconds of the batch and of its first slice. Call it after :meth:`compare`."""
        size = trial.samples
        own, short = trial.slices[0]
        passes = [(trial.whole, None), (fill_up(layout, own, size, short), Fill(own, size))]
        return tuple(min(self._time_pass(batch, fill) for _ in range(_TIMED_PASSES)) for batch, fill in passes)

    def _time_pass(self, batch: Any, fill: Fill | None) -> float:
        try:
            with self._forward.isolated(), self._filling.repeating(fill):
                inputs = self._place(batch)
                begun = self._read_clock()
                loss = self._forward.run(inputs, follows=self._follows, prepare=_restore)
                self._filling.pause()
                differentiate(loss, 1.0)
                return self._read_clock() - begun
        finally:
            for p in self._parameters:
                p.grad = None

    def _read_clock(self) -> float:
        if not self._loss.is_cpu:
            wait_for(self._loss.device)
        return time.perf_counter()

    def _sketch_slices(
        self, trial: TrialSlices, layout: Layout | None, learned: dict[Reference, Reference], scale: float
    ) -> list[Tensor]:
        """Return their summands in the all-reduce."""
        size = trial.samples
        found = []
        for own, short in trial.slices:
            fill = Fill(own, size)
            if (batch := short if layout is None else fill_up(layout, own, size, short)) is None:
                raise MismatchError("its collate_fn gives a slice another form than a batch")
            with self._repeating(None if layout is None else fill), ExitStack() as hooks:
                loss = self._run(batch)
                with without_dispatch_modes():
                    weight = self._weigh(loss, fill, learned, hooks)
                if weight:
                    found.append((weight, self._sketch(loss, scale)))
        total = sum(weight for weight, _ in found)
        return [sketch * weight / total for weight, sketch in found]

    def _weigh(self, loss: Tensor, fill: Fill, learned: dict[Reference, Reference], hooks: ExitStack) -> float:
        """Prepare the backward pass of a slice's loss, and return its weight. Only a copy of its reference learns."""
        if (found := self._match(loss)) is None:
            return fill.own
        reference, terms = found
        twin = learned.setdefault(reference, copy.deepcopy(reference))
        weights = twin.compare(terms, fill.own, is_padded=True, filled=self._filling.batch)
        if self._filling.batch is not None and (weights.doubt or weights.has_inner_sum):
            raise MismatchError(weights.doubt or INNER_SUM)
        scale_terms(terms, weights, fill.fraction, hooks)
        return fill.own if weights.count is None else weights.count

    def _judge(self, whole: Tensor, parts: list[Tensor]) -> None:
        """A single parameter may be ten times as far off as all together."""
        tolerance = _ON_CPU if self._loss.is_cpu else _ON_DEVICE
        tolerance = _IN_HALF_PRECISION if self._noise.dtypes & {torch.float16, torch.bfloat16} else tolerance
        errors = whole - sum(parts)
        size = max(_measure(whole), sum(map(_measure, parts)))
        limits = tolerance * (10 * sum(part.norm(dim=1) for part in parts) + size / 10)
        if _measure(errors) <= tolerance * size and errors.norm(dim=1).le(limits).all():
            return
        if self._noise.unknown:
            raise RepeatError(f"its forward pass draws random numbers in {self._noise.unknown}")
        raise MismatchError("the gradients of slices do not add up to that of their batch")

    @contextmanager
    def _repeating(self, fill: Fill | None) -> Iterator[None]:
        with self._forward.isolated(), self._noise, self._filling.repeating(fill):
            yield

    def _run(self, batch: Any) -> Tensor:
        inputs = self._place(batch)
        loss = self._forward.run(inputs, follows=self._follows, prepare=_restore_without_statistics)
        self._filling.pause()
        return loss

    def _place(self, batch: Any) -> list[Any]:
        return copy_inputs(list_inputs(batch), self._devices)

    def _sketch(self, loss: Tensor, scale: float) -> Tensor:
        """Return a row for the gradient of each parameter."""
        try:
            differentiate(loss, scale)
            with without_dispatch_modes():
                sketch = torch.zeros(len(self._parameters), _SKETCH, dtype=torch.float64, device="cpu")
                for row, p in zip(sketch, self._parameters, strict=True):
                    if p.grad is not None:
                        _fold(p.grad, row)
                return sketch.div_(scale)
        finally:
            for p in self._parameters:
                p.grad = None


def _may_communicate(module: nn.Module) -> bool:
    """DDP is bypassed. FSDP and DeepSpeed need all ranks, and keep gradients of their own."""
    libraries = ("torch.distributed", "deepspeed", "fairscale", "megatron", "colossalai")
    is_sharded = any(type(p) is not nn.Parameter for p in nn.Module.parameters(module))
    kinds = {kind for layer in module.modules() for kind in type(layer).__mro__ if issubclass(kind, nn.Module)}
    return is_sharded or nn.SyncBatchNorm in kinds or any(kind.__module__.startswith(libraries) for kind in kinds)


def _restore(statement: Statement) -> None:
    with without_dispatch_modes():
        statement.generators.restore()
        if statement.state is not None:
            statement.state.apply()
            for layer in statement.call.find_module().modules():
                if isinstance(layer, DistributedDataParallel):
                    layer.forward = partial(_bypass_ddp, layer)  # type: ignore[method-assign]


def _bypass_ddp(wrapper: DistributedDataParallel, /, *args: Any, **kwargs: Any) -> Any:
    if wrapper.device_ids:
        args, kwargs = map_leaves(lambda x: x.to(wrapper.device) if isinstance(x, Tensor) else x, (args, kwargs))
    return wrapper.module(*args, **kwargs)


def _restore_without_statistics(statement: Statement) -> None:
    _restore(statement)
    for layer in statement.call.find_module().modules() if statement.call.is_module else ():
        if isinstance(layer, NormBase):
            layer.training = False


def _fold(gradient: Tensor, sums: Tensor) -> None:
    """Add each element to one of a few sums. The sketch of a sum is the sum of the sketches."""
    dense = gradient.cpu().to_dense() if gradient.is_sparse else gradient
    flat = (torch.view_as_real(dense) if dense.is_complex() else dense).detach().reshape(-1)
    rest = flat.numel() % _SKETCH
    sums += flat[rest:].view(-1, _SKETCH).sum(0, dtype=torch.float32).cpu()
    sums[:rest].add_(flat[:rest].cpu())


def _measure(sketch: Tensor) -> float:
    return float(sketch.norm())
