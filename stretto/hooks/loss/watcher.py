"""Shows the operations of the script's thread to a trace."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any, Final

import torch
from torch import Tensor, nn

from ..calls.parking import can_park
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..intercept.tensors import enter_dispatch_mode, force_eager
from ..shared.features import Feature
from ..shared.torch_internals import (
    TorchDispatchMode,
    has_compiled_functions,
    has_saving_hooks,
    has_storage,
    innermost_dispatch_mode,
    is_in_backward,
    is_transforming,
    without_dispatch_modes,
    without_modes,
)
from ..shared.unrecorded import unrecorded
from .trace import Trace

_SMALL: Final = 1 << 10
_MOST_GAPS: Final = 4
"""A view that is spread more thinly, as over a dataset, stays on its device."""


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
            points.FETCH.set(Feature.LOSS_WEIGHTS, self._fetch)
            entered.callback(points.FETCH.set, Feature.LOSS_WEIGHTS, None)
            if has_compiled_functions():
                points.MODULE_CALL.set(Feature.LOSS_WEIGHTS, self._offload)
                entered.callback(points.MODULE_CALL.set, Feature.LOSS_WEIGHTS, None)
        else:
            trace.failure = "torch.compile"

    def _fetch(self, proceed: Function, fetcher: Any, indices: Any) -> Any:
        """Load and collate the samples without this mode. The trace begins with the finished batch."""
        with without_dispatch_modes() if innermost_dispatch_mode() is self else nullcontext():
            return proceed(fetcher, indices)

    def _offload(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        """A model saves more activations when it runs eagerly, so they wait on the host. The batch fits as compiled."""
        held = {x.untyped_storage() for x in nn.Module.parameters(module) if has_storage(x) and not x.is_cpu}
        if not (held and self.is_watching) or is_in_backward() or is_transforming() or has_saving_hooks():
            return proceed(module, *args, **kwargs)

        def pack(x: Tensor) -> Callable[[], Tensor]:
            is_activation = can_park(x) and has_storage(x) and x.untyped_storage() not in held
            with without_modes():
                kept = x.detach()
                return _move_to_host(kept) if is_activation and x.numel() > _SMALL else lambda: kept

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda unpack: unpack()):
            return proceed(module, *args, **kwargs)

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self.trace is not None and not self.trace.failure and not self._is_paused:
            with without_modes():
                self.trace.follow(func, args, kwargs or {}, result)
        return result


def _move_to_host(x: Tensor) -> Callable[[], Tensor]:
    """Return a function that brings it back with the same strides. Attention's kernels need those of their mask."""
    device = x.device
    layout = x.shape, x.stride()
    span = 1 + sum((size - 1) * stride for size, stride in zip(*layout, strict=True))
    if span > _MOST_GAPS * x.numel():
        return lambda: x
    values = x.as_strided((span,), (1,)).cpu()
    return lambda: values.to(device).as_strided(*layout)
