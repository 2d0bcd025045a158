"""Shows the operations of the script's thread to a trace."""

from __future__ import annotations

from contextlib import AbstractContextManager, ExitStack
from typing import Any

from ..intercept.patch import assigned
from ..intercept.tensors import enter_dispatch_mode, force_eager
from ..shared.torch_internals import TorchDispatchMode, innermost_dispatch_mode, without_modes
from ..shared.unrecorded import unrecorded
from .trace import Trace


class Watcher(TorchDispatchMode):
    """The dispatch mode of a test. Meanwhile, compiled functions run eagerly, or their operations would be hidden."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._is_paused = False
        self._entered: ExitStack | None = None
        self.trace: Trace | None = None

    @property
    def is_watching(self) -> bool:
        return self._entered is not None

    def paused(self) -> AbstractContextManager[None]:
        return assigned(self, "_is_paused", True)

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
        if force_eager(entered):
            enter_dispatch_mode(self, entered)
            self._entered = entered
        else:
            trace.failure = "torch.compile"

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self.trace is not None and not self.trace.failure and not self._is_paused:
            with without_modes():
                self.trace.follow(func, args, kwargs or {}, result)
        return result
