"""The calls by which a loop computes: those of its modules, ``backward()``, clipping and its ``GradScaler``.

What they read is not recorded, since a replay skips them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ..calls.trees import leaves
from ..data.loop_draws import LoopDraws
from ..intercept import points
from ..intercept.patch import Function, skip
from ..script.gradients.parameters import parameters_of
from ..script.history.verdict import LOST_TENSOR
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.torch_internals import has_parameters, is_transforming
from ..shared.unrecorded import unrecorded
from .gradient_state import GradientState
from .lone_results import LoneResults
from .mode import Mode
from .reads import Reads
from .record import Recorder
from .recorded_variables import RecordedVariables
from .skipping import Skipping
from .stand_ins import is_stand_in, mark, unmark


class StepCalls:
    """The replay's handlers of module calls, ``backward()``, clipping and the ``GradScaler``."""

    def __init__(
        self,
        mode: Mode,
        rank: Rank,
        recorder: Recorder,
        reads: Reads,
        skipping: Skipping,
        draws: LoopDraws,
        results: LoneResults | None,
        variables: RecordedVariables,
        state: GradientState,
    ) -> None:
        self._state = state
        self._variables = variables
        self._draws = draws
        self._mode = mode
        self._rank = rank
        self._recorder = recorder
        self._reads = reads
        self._skipping = skipping
        self._results = results
        self._gradients: dict[Tensor, Tensor | None] = {}  # None once it was freed.
        self._has_skipped_step = False

    def install(self) -> None:
        points.BACKWARD.set(Feature.REPLAY, self._backward)
        points.CLIP_NORM.set(Feature.REPLAY, self._clip)
        points.CLIP_VALUE.set(Feature.REPLAY, partial(self._call_or_skip, skip))
        points.SCALE.set(Feature.REPLAY, partial(self._call_or_skip, lambda _, outputs: outputs))
        points.UNSCALE.set(Feature.REPLAY, partial(self._call_or_skip, skip))
        points.SCALER_STEP.set(Feature.REPLAY, self._step_scaler)
        points.SCALER_UPDATE.set(Feature.REPLAY, self._update_scale)
        points.BEFORE_UPDATE.set(Feature.REPLAY, self._before_update)

    def forget(self) -> None:
        self._gradients = {}

    # Modules

    def on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        has_gradients = torch.is_grad_enabled()
        is_model = has_parameters(module)
        if not (self._mode.is_in_loop and (is_model or has_gradients)):  # A metric is a part of the loop.
            return proceed(module, *args, **kwargs)
        if is_model and not (has_gradients and module.training):
            if not self._mode.replays:
                self._recorder.on_evaluation()
        elif is_model and not is_transforming():
            self._draws.end_gap()
        with unrecorded:
            if not is_model or is_transforming():
                return proceed(module, *args, **kwargs)
            compute = partial(self._call_model, proceed, module, args, kwargs)
            call = partial(self._variables.call_model, module, compute, (*args, *kwargs.values()))
            with self._draws.paused():
                return self._results.on_model(module, call) if self._results and self._mode.is_alone else call(None)

    def _call_model(self, proceed: Function, module: nn.Module, args: Any, kwargs: Any, shapes: Any) -> Any:
        if self._mode.skips_steps or (self._mode.skips and not torch.is_grad_enabled()):
            return self._skipping.on_module(points.MODULE_CALL.run, module, args, kwargs, shapes)
        self._free_gradients()
        # A loader may have drawn a stand-in ahead. That must not turn the model's buffers into stand-ins.
        stand_ins = unmark((args, kwargs)) if self._mode.has_replayed else []
        try:
            result = proceed(module, *args, **kwargs)
        finally:
            mark(stand_ins)
        return mark(result) if stand_ins else result

    # Gradients

    def _backward(self, proceed: Function, /, tensors: Any, *args: Any, **kwargs: Any) -> Any:
        if self._mode.has_replayed and not self._mode.replays and any(map(is_stand_in, leaves(tensors))):
            self._rank.verdict.fail(LOST_TENSOR, spoils_gradients=True)
        if not self._mode.is_in_loop:
            return proceed(tensors, *args, **kwargs)
        with unrecorded:
            self._state.before_backward()
            loss = self._rank.backward.unscale(tensors)
            stand_ins = unmark((tensors, args, kwargs))
            with self._variables.in_backward():
                if self._mode.skips_steps:
                    loss = tensors
                    self._skip_backward(tensors, args, kwargs)
                else:
                    self._free_gradients()
                    proceed(tensors, *args, **kwargs)
            mark(stand_ins)
            if self._mode.thread is not None:
                self._reads.on_backward(loss)
                self._draws.begin_gap()
        return None

    def _skip_backward(self, tensors: Any, args: Any, kwargs: Any) -> None:
        """The graph ends at the stand-ins. The parameters get earlier gradients, since a script may look at them."""
        self._rank.skip_backward()
        if self._skipping.needs_backward or not self._mode.has_save:  # (a hook may have kept an old graph)
            points.BACKWARD.run(tensors, *args, **kwargs)
        for p, gradient in self._gradients.items():
            if p.grad is None and p.requires_grad:
                p.grad = self._gradients[p] = torch.zeros_like(p) if gradient is None else gradient

    def _free_gradients(self) -> None:
        """A pass that is computed needs their memory. Sparse ones are small, and zeros would not resemble them."""
        self._gradients = {p: x if x is not None and x.is_sparse else None for p, x in self._gradients.items()}

    def _before_update(self) -> None:
        self._state.before_update()
        if self._mode.replays and not self._mode.skips:
            self._gradients |= {p: p.grad for p in parameters_of(self._rank.optimizers) if p.grad is not None}

    def _call_or_skip(self, skipped: Callable[..., Any], proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling():
            return proceed(*args, **kwargs)
        is_skipped = self._mode.skips_steps and self._mode.is_in_loop
        with unrecorded:
            return (skipped if is_skipped else proceed)(*args, **kwargs)

    def _clip(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        norm = self._call_or_skip(_make_norm, proceed, *args, **kwargs)
        if not self._mode.is_in_loop or torch.compiler.is_compiling():
            return norm
        if self._results and self._mode.is_alone:
            with unrecorded:
                self._results.on_result("output", norm)
        self._reads.on_norm(norm)
        if self._mode.replays and not is_stand_in(norm):
            points.RECALLED_NORM.fire(norm)
        return norm

    def _step_scaler(self, proceed: Function, scaler: Any, /, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        if not torch.compiler.is_compiling():
            self._state.on_scaler(scaler, optimizer)
        return self._call_or_skip(self._skip_scaled_step, proceed, scaler, optimizer, *args, **kwargs)

    def _skip_scaled_step(self, _: object, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        self._has_skipped_step = True
        return optimizer.step(*args, **kwargs)

    def _update_scale(self, proceed: Function, scaler: Any, /, *args: Any, **kwargs: Any) -> None:
        """A scaler refuses this unless it has checked some gradients since its last update."""
        if not self._has_skipped_step or vars(scaler).get("_per_optimizer_states"):
            self._call_or_skip(proceed, proceed, scaler, *args, **kwargs)


def _make_norm(*_: object, **__: object) -> Any:
    return mark(torch.ones((), device="cpu"))
