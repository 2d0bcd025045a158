"""The calls by which a loop computes: those of its modules, ``backward()``, clipping and its ``GradScaler``.

What they read is not recorded, since a replay skips them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from ..calls.call import has_parameters
from ..frameworks.patching import replace, skip
from ..script.gradients.tiled import parameters_of
from ..script.rank import Rank
from ..shared.torch_internals import has_compiled_functions, is_transforming, never_compiled
from ..shared.unrecorded import unrecorded
from .mode import Mode
from .reads import Reads
from .record import Recorder
from .skipping import Skipping
from .stand_ins import mark, unmark

# PyTorch's own, without the hooks that divide a step.
_CALL: Final = nn.Module.__call__
_BACKWARD: Final = torch.autograd.backward


class StepCalls:
    """The outermost patches of these functions."""

    def __init__(self, mode: Mode, rank: Rank, recorder: Recorder, reads: Reads, skipping: Skipping) -> None:
        self._mode = mode
        self._rank = rank
        self._recorder = recorder
        self._reads = reads
        self._skipping = skipping
        self._gradients: dict[Tensor, Tensor] = {}
        self._has_skipped_step = False

    def install(self) -> None:
        replace(torch.autograd, "backward", never_compiled(self._backward))
        for name, skipped in (("clip_grad_norm_", _make_norm), ("clip_grad_value_", skip)):
            replace(nn.utils.clip_grad, name, partial(self._call_or_skip, skipped))
            setattr(nn.utils, name, getattr(nn.utils.clip_grad, name))
        scaler = torch.amp.GradScaler
        replace(scaler, "scale", partial(self._call_or_skip, lambda _, outputs: outputs))
        replace(scaler, "unscale_", partial(self._call_or_skip, skip))
        replace(scaler, "step", partial(self._call_or_skip, self._skip_scaled_step))
        replace(scaler, "update", self._update_scale)
        self._rank.add_update_callback(self._keep_gradients)

    def forget(self) -> None:
        self._gradients = {}

    # Modules

    def watch_modules(self) -> None:
        original = nn.Module.__call__

        def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
            if torch.compiler.is_compiling() or not self._mode.is_in_loop:
                return original(module, *args, **kwargs)
            return self._on_call(original, module, args, kwargs)

        nn.Module.__call__ = call  # type: ignore[method-assign]

    def _on_call(self, original: Callable[..., Any], module: nn.Module, args: Any, kwargs: Any) -> Any:
        has_gradients = torch.is_grad_enabled()
        is_model = has_parameters(module)
        if not (is_model or has_gradients):  # A metric is a part of the loop.
            return original(module, *args, **kwargs)
        if is_model and not (has_gradients and module.training):
            self._recorder.on_evaluation()
        with unrecorded:
            is_skipped = self._mode.skips_steps or (self._mode.skips and not has_gradients)
            if is_model and is_skipped and not is_transforming():
                return self._skipping.on_module(partial(_call_with, _CALL), module, args, kwargs)
            if has_compiled_functions():
                return _call_with(original, module, *args, **kwargs)
            return original(module, *args, **kwargs)

    # Gradients

    def _backward(self, original: Callable[..., None], /, tensors: Any, *args: Any, **kwargs: Any) -> None:
        if not self._mode.is_in_loop:
            return original(tensors, *args, **kwargs)
        with unrecorded:
            loss = self._rank.backward.unscale(tensors)
            stand_ins = unmark((tensors, args, kwargs))
            if self._mode.skips_steps:
                loss = tensors
                self._skip_backward(tensors, args, kwargs)
            else:
                original(tensors, *args, **kwargs)
            mark(stand_ins)
            if self._mode.thread is not None:
                self._reads.on_backward(loss)
        return None

    def _skip_backward(self, tensors: Any, args: Any, kwargs: Any) -> None:
        """The graph ends at the stand-ins. The parameters get earlier gradients, since a script may look at them."""
        self._rank.skip_backward()
        with self._rank.backward.unobserved():
            _BACKWARD(tensors, *args, **kwargs)
        for p, gradient in self._gradients.items():
            if p.grad is None and p.requires_grad:
                p.grad = gradient

    def _keep_gradients(self) -> None:
        if self._mode.replays and not self._mode.skips:
            self._gradients |= {p: p.grad for p in parameters_of(self._rank.optimizers) if p.grad is not None}

    def _call_or_skip(
        self, skipped: Callable[..., Any], original: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        if torch.compiler.is_compiling():
            return original(*args, **kwargs)
        is_skipped = self._mode.skips_steps and self._mode.is_in_loop
        with unrecorded:
            return (skipped if is_skipped else original)(*args, **kwargs)

    def _skip_scaled_step(self, _: object, optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        self._has_skipped_step = True
        return optimizer.step(*args, **kwargs)

    def _update_scale(self, original: Callable[..., None], scaler: Any, /, *args: Any, **kwargs: Any) -> None:
        """A scaler refuses this unless it has checked some gradients since its last update."""
        if not self._has_skipped_step or vars(scaler).get("_per_optimizer_states"):
            self._call_or_skip(original, original, scaler, *args, **kwargs)


def _call_with(method: Callable[..., Any], module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    """Call a module while all modules have this ``__call__``, so that the compiler does not meet the patch."""
    patched = nn.Module.__call__
    nn.Module.__call__ = method  # type: ignore[method-assign]
    try:
        return method(module, *args, **kwargs)
    finally:
        nn.Module.__call__ = patched  # type: ignore[method-assign]


def _make_norm(*_: object, **__: object) -> Any:
    return mark(torch.ones((), device="cpu"))
