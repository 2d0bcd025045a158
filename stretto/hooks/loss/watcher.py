"""Shows the operations of the script's thread to a trace."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor

from ..frameworks.patching import replaced
from ..shared.torch_internals import TorchDispatchMode, has_compiled_functions, innermost_dispatch_mode, without_modes
from ..shared.unrecorded import unrecorded
from .trace import Trace


class Watcher(TorchDispatchMode):
    """Meanwhile, compiled functions run eagerly, since their operations would be hidden."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._is_paused = False
        self._entered: ExitStack | None = None
        self.trace: Trace | None = None

    @property
    def is_watching(self) -> bool:
        return self._entered is not None

    @contextmanager
    def paused(self) -> Iterator[None]:
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False

    def update(self) -> None:
        """Begin or end watching, as ``trace`` demands. Inside another mode that must wait, since modes are a stack."""
        if self._is_paused:  # (a backward pass restores the modes when it ends)
            return
        if self.trace is not None and self._entered is None and innermost_dispatch_mode() is None:
            self._begin(self.trace)
        elif self.trace is None and self._entered is not None and innermost_dispatch_mode() is self:
            self._entered.close()
            self._entered = None

    def _begin(self, trace: Trace) -> None:
        entered = ExitStack()
        if has_compiled_functions():
            try:
                entered.enter_context(torch.compiler.set_stance("force_eager"))
            except (AttributeError, RuntimeError):  # Before PyTorch 2.6, or inside a compiled function.
                trace.failure = "torch.compile"
                return
        entered.enter_context(replaced(torch, ctc_loss=_move_ctc_lengths))
        entered.enter_context(self)
        self._entered = entered

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self.trace is not None and not self.trace.failure and not self._is_paused:
            with without_modes():
                self.trace.follow(func, args, kwargs or {}, result)
        return result


def _move_ctc_lengths(original: Callable[..., Tensor], /, log_probs: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Under a dispatch mode, PyTorch computes with the lengths as tensors, so they must be on the device."""
    return original(log_probs, *(x.to(log_probs.device) if isinstance(x, Tensor) else x for x in args), **kwargs)
