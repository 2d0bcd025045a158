"""The methods by which a script reads a tensor. They record its value, or return the recorded one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from ..calls.tracked import Tracked
from ..filling.whole_values import WholeValues
from ..intercept import points
from ..intercept.tensors import intercept_method
from ..script.history.verdict import TOO_LARGE, Verdict
from ..shared.torch_internals import (
    innermost_dispatch_mode,
    is_transforming,
    local_tensor,
    without_modes,
    without_subclasses,
)
from ..shared.unrecorded import unrecorded
from .kept import OTHER, OUTPUTS, RECORDED, WEIGHTS, KeptTensors
from .mode import Mode
from .record import LOSSES, Recorder, to_tensor
from .replay import WITH_GRADIENT, Replay
from .stand_ins import StandIn, is_stand_in, settle

_OF_NUMBERS: Final = ("item", "__float__", "__int__", "__bool__")
_OF_ARRAYS: Final = ("tolist", "numpy", "__array__")
_TO_TEXT: Final = ("__format__", "__repr__")
_OPERATORS: Final = ("__lt__", "__le__", "__gt__", "__ge__", "__iadd__", "__radd__")
"""A script may keep its best loss or a running sum as a tensor, which it reads only after it has caught up."""
_PLAIN: Final = (Tensor, nn.Parameter, StandIn, Tracked)


class Reads:
    """The handlers of ``item()`` and its kin."""

    def __init__(
        self, mode: Mode, recorder: Recorder, replay: Replay, verdict: Verdict, kept: KeptTensors, whole: WholeValues
    ) -> None:
        self._whole = whole
        self._mode = mode
        self._recorder = recorder
        self._replay = replay
        self._verdict = verdict
        self._kept = kept

    def install(self) -> None:
        for name in (*_OF_NUMBERS, *_OF_ARRAYS, *_TO_TEXT):
            intercept_method(name, self._is_read, partial(self._read, name))
        for name in _OPERATORS:
            intercept_method(name, self._is_read, partial(self._operate, name))
        # A training step may cut its batch out of an array, with thousands of indices.
        intercept_method(
            "__index__", lambda x: not torch.is_grad_enabled() and self._is_read(x), partial(self._read, "index")
        )

    def _is_read(self, _: Tensor) -> bool:
        return self._mode.is_in_loop and not (self._recorder.is_interval_full or is_transforming())

    @unrecorded
    def _read(self, name: str, original: Callable[..., Any], x: Tensor, /, *args: Any, **kwargs: Any) -> Any:
        if name in _TO_TEXT and not _is_number(x):
            return original(x, *args, **kwargs)
        points.TENSOR_USE.fire(name, x)
        kind = _find_kind(name, x)
        if self._mode.replays:
            return original(self._recall(kind, x), *args, **kwargs)
        if not (name == "__repr__" and x.requires_grad):  # (that shows the graph too)
            x = self._whole.read(x)
        try:
            result = original(x, *args, **kwargs)
        except Exception:  # (NumPy tries several methods in turn)
            self._record(kind, x)
            raise
        is_own_type = name == "item" or (name == "__float__" and x.is_floating_point() and not x.ndim)
        self._record(kind, result if is_own_type else x)  # (a guard may have returned another value)
        return result

    def _record(self, kind: str, value: object) -> None:
        with without_subclasses(), nullcontext() if innermost_dispatch_mode() is None else without_modes():
            self._recorder.add(kind, None if isinstance(value, Tensor) and not _is_dense(value) else value)

    def _recall(self, kind: str, x: Tensor) -> Tensor:
        """Return a tensor with the recorded value. If it can, that is ``x``, to which NumPy may go on to write."""
        with without_subclasses():
            origin = self._kept.find_origin(x)
        if self._is_known(x, origin, self._replay.peek(kind)):
            self._replay.skip(kind)
            return x
        if (value := self._replay.take(kind)) is None:
            is_loss = kind.endswith(WITH_GRADIENT)  # (a loop may print that by its clock)
            is_invented = is_stand_in(x) or (origin & (WEIGHTS | OUTPUTS) and not is_loss)
            if is_invented and not (self._replay.has_diverged or self._mode.is_exact):
                self._verdict.fail(TOO_LARGE)
            return x
        with without_subclasses():
            recorded = self._fill_batch(to_tensor(value, x), x)
            if recorded.shape != x.shape or recorded.dtype != x.dtype:
                return recorded
            if is_stand_in(x):
                settle(x, recorded)
        is_equal = type(x) is Tensor and x.ndim and x.is_cpu and x.equal(recorded)
        return x if is_equal else recorded

    def _is_known(self, x: Tensor, origin: int, next_value: Any) -> bool:
        """Return whether this is a number that follows from recorded ones, such as a running loss.

        A loop may read those by its clock. One that also follows from other tensors must not contradict the record.
        """
        if not self._mode.is_alone or is_stand_in(x) or origin not in (RECORDED, RECORDED | OTHER) or x.ndim:
            return False
        return origin == RECORDED or next_value in (None, x.item())

    def _fill_batch(self, recorded: Tensor, x: Tensor) -> Tensor:
        """Repeat the rows of a recorded slice for a script that has since failed on slices, and gets whole batches."""
        has_rows = x.ndim and recorded.ndim and len(x) == self._mode.whole_batch
        if has_rows and len(recorded) in self._replay.batch_sizes and 0 < len(recorded) < len(x):
            return recorded[torch.arange(len(x), device="cpu") % len(recorded)]
        return recorded

    def _operate(self, name: str, original: Callable[..., Any], x: Tensor, other: Any, /) -> Any:
        with unrecorded:
            for operand in (other,) if name == "__iadd__" else (x, other):
                if _is_number(operand):
                    self._follow_number(_find_kind(name, operand), operand)
        return original(x, other)

    def on_backward(self, loss: object, kind: str = LOSSES) -> None:
        """Call it after a backward pass. A script may collect its losses as tensors."""
        self._follow_number(kind, loss if _is_number(loss) else None)

    @unrecorded
    def on_norm(self, norm: object) -> None:
        """Call it after clipping. A script may read the last replayed step's norm only after it has caught up."""
        self._follow_number(f"norm{WITH_GRADIENT}", norm if _is_number(norm) else None)

    def _follow_number(self, kind: str, x: Any) -> None:
        """A tracked one may have no value yet. Without one, a stand-in stays a stand-in."""
        with without_subclasses():  # (the save has that, and the next step changes it)
            x = local_tensor(x)
            x = None if type(x) is Tensor and self._kept.is_trained(x) else x
        if not self._mode.replays:
            if x is not None and (later := self._whole.copy_later(x)) is not None:
                self._recorder.add(kind, later, is_copy=True)
            else:
                self._record(kind, None if type(x) is Tracked else x)
            if type(x) is Tensor and self._recorder.keeps_numbers:
                self._kept.trust(x)
        elif (value := self._replay.take(kind)) is not None and type(x) in (Tensor, StandIn):
            with without_subclasses():
                settle(x, to_tensor(value, x))
            self._kept.trust(x)


def _is_number(x: object) -> bool:
    with without_subclasses():
        return isinstance(x, Tensor) and not x.ndim


def _is_dense(x: Tensor) -> bool:
    is_wrapper = type(x) not in _PLAIN and type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return x.layout is torch.strided and not (is_wrapper or x.is_meta or x.is_nested or x.is_quantized)


def _find_kind(name: str, x: Tensor) -> str:
    with without_subclasses():
        is_loss = x.requires_grad and torch.is_grad_enabled()
        return f"{name.strip('_')} {'float' if x.is_floating_point() else 'int'}{WITH_GRADIENT * is_loss}"
