"""What the model receives in a few steps. Without a loader, only this shows that machines train the same batches."""

from __future__ import annotations

import sys
import time
from threading import get_ident
from typing import Any, Final

import torch
from torch.nn.modules.module import register_module_forward_hook, register_module_forward_pre_hook
from torch.utils.hooks import RemovableHandle

from ...shared.torch_internals import without_modes
from ..digests import arrays_in, digest

_STEPS: Final = 3
_FIRST_END: Final = 16
# Until then, batches may follow from the set-up, as a first permutation or a first rollout does.
_SECONDS: Final = 45.0
_LEAST_WINDOWS: Final = 3
_MAX_TENSORS: Final = 64
_WITH_KWARGS: Final = vars(torch.nn.modules.module).get("_global_forward_hooks_with_kwargs")
"""None in an older PyTorch, whose global hooks see only positional arguments."""


def has_compiled() -> bool:
    """A compiled model would warn of hooks on all modules, and might be compiled again."""
    compiler = sys.modules.get("torch._dynamo.convert_frame")
    return compiler is not None and bool(getattr(compiler, "FRAME_COUNTER", True))


class ModelInputs:
    """Watches the outermost calls of modules with gradients, in windows of steps that lie further and further apart.

    Attributes:
        digests: one for each window; empty where the inputs are constant.
        is_done: whether no further window follows.
    """

    def __init__(self, *, is_enabled: bool) -> None:
        self.digests: list[str] = []
        self.is_done = not is_enabled
        self._last_step = _FIRST_END
        self._deadline = 0.0
        self._hooks: list[RemovableHandle] = []
        self._thread = self._depth = 0
        self._tensors: list[torch.Tensor] = []
        self._steps: list[list[str]] = []

    def on_step(self, step: int, *, has_loader: bool) -> None:
        self._deadline = self._deadline or time.monotonic() + _SECONDS
        if self._hooks:
            self._steps.append(self._pop_sums())
            if len(self._steps) == _STEPS:
                self._end()
        elif has_loader or has_compiled():
            self.digests = []
            self.is_done = True
        elif len(self.digests) >= _LEAST_WINDOWS and time.monotonic() > self._deadline:
            self.is_done = True
        elif step + _STEPS == self._last_step and not self.is_done:
            self._thread = get_ident()
            options = {} if _WITH_KWARGS is None else {"with_kwargs": True}
            self._hooks = [
                register_module_forward_pre_hook(self._before_call),
                register_module_forward_hook(self._after_call, always_call=True, **options),
            ]

    def _end(self) -> None:
        while self._hooks:
            (hook := self._hooks.pop()).remove()
            (_WITH_KWARGS or {}).pop(hook.id, None)  # remove() forgets it
        changing = [sums for sums in zip(*self._steps, strict=False) if len(set(sums)) == _STEPS]
        self.digests.append(digest(changing[0]) if changing else "")  # (a later one may be a hidden state)
        self._steps = []
        self._last_step = self._last_step * 3 // 2

    def _before_call(self, *_: object) -> None:
        self._depth += get_ident() == self._thread

    def _after_call(self, _: object, *inputs_and_output: Any) -> None:
        """Its copies stay hidden, since a checkpointed layer must repeat the same operations."""
        if get_ident() != self._thread:
            return
        self._depth -= 1
        if not self._depth and torch.is_grad_enabled() and len(self._tensors) < _MAX_TENSORS:
            found = arrays_in(inputs_and_output[:-1])
            tensors = [x for x in found if type(x) is torch.Tensor and x.grad_fn is None and x.numel() > 1]
            with without_modes():
                self._tensors += [x if x.is_cpu or x.is_meta else x.detach().cpu() for x in tensors]

    def _pop_sums(self) -> list[str]:
        tensors = self._tensors
        self._tensors = []
        try:
            return [
                f"{x.detach().cpu().abs().sum(dtype=torch.float64).item():.9g}"
                for x in tensors
                if x.dtype != torch.bool
            ]
        except RuntimeError:  # a tensor of vmap() has no values outside it
            return []
