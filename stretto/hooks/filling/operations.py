"""Sees the operations that a loop makes on a filled batch, outside of its model. Most loops need none of this."""

from __future__ import annotations

import math
from collections import Counter
from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import Tensor

from ..intercept.tensors import enter_dispatch_mode
from ..shared.torch_internals import TorchDispatchMode, has_compiled_functions, innermost_dispatch_mode, name_operation
from ..shared.unrecorded import unrecorded
from .guards import Guards
from .layouts import LoopLayout
from .rows import Fill, Rows

_DRAWS: Final = frozenset(
    {"rand", "randn", "randint", "normal", "uniform", "bernoulli", "exponential"}
    | {"rand_like", "randn_like", "randint_like"}
)
_EPSILON: Final = 1e-3
"""A script may add so much to a count."""


def identify_draw(name: str, result: Any, size: int) -> tuple[Rows, object] | None:
    """Return the key of an operation that has drawn noise with a row for each sample; None for any other."""
    if name not in _DRAWS or size not in result.shape[:2]:
        return None
    return Rows(result.ndim, result.shape.index(size)), (name, result.dtype, torch.is_grad_enabled())


def identify_count(name: str, args: Any, result: Any) -> tuple[object, Tensor] | None:
    """Return the key of an operation that may count tokens, and the labels or the mask in which it does."""
    if name in ("nll_loss_forward", "nll_loss2d_forward", "masked_select"):
        counted = args[1]
    elif name == "index":
        counted = next((x for x in args[1] if x is not None and x.dtype == torch.bool), None)
    elif name == "nonzero" or (name in ("sum", "count_nonzero") and not (result.ndim or args[0].requires_grad)):
        counted = args[0]
    else:
        return None
    return None if counted is None else ((name, counted.ndim, counted.dtype), counted)


class LoopOperations(TorchDispatchMode):
    """The dispatch mode of one filled batch. It repeats noise like the samples, so that it fits the model's outputs."""

    supports_higher_order_operators = True

    def __init__(self, layout: LoopLayout, fill: Fill, guards: Guards | None, *, has_masks: bool) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._layout = layout
        self._fill = fill
        self._guards = guards
        self._counts_tokens = has_masks and (bool(layout.guards) or not fill.is_even)
        self._draws = Counter[object]()
        self._counts: list[tuple[Tensor, Tensor]] = []  # Of the filled batch, and of its slice.
        self._entered: ExitStack | None = None
        self._is_in_forward = False
        self.is_on = False

    def start(self, *, has_outputs: bool = False) -> None:
        """Once the loop ``has_outputs``, a guard may come that no test has seen. A mode would stop the compiler."""
        self._is_in_forward = True
        may_guard = self._guards is not None and (self._layout.guards or (has_outputs and not has_compiled_functions()))
        self._enter(is_needed=bool(self._counts_tokens or self._layout.draws or may_guard))

    def await_noise(self) -> None:
        """A GAN draws some between its passes."""
        if self._layout.draws - self._draws:
            self._is_in_forward = False
            self._enter(is_needed=True)

    def _enter(self, *, is_needed: bool) -> None:
        self.is_on = True
        if self._entered is None and is_needed:
            self._entered = ExitStack()
            enter_dispatch_mode(self, self._entered)

    def stop(self) -> None:
        """Inside a mode of the script, this one stays entered, but does nothing."""
        self.is_on = False
        if self._entered is not None and innermost_dispatch_mode() is self:
            self._entered.close()
            self._entered = None

    def find_share(self, count: float) -> float | None:
        """Return the slice's part of a count of tokens, or of a multiple of one; None if the loop has made none."""
        if self._fill.is_even:
            return self._fill.fraction
        counts = [(float(filled), float(own)) for filled, own in self._counts]
        equal = [pair for pair in counts if math.isclose(count, pair[0], rel_tol=1e-5, abs_tol=_EPSILON)]
        if not equal and count <= 1 and (0, 0) in counts:  # The script has clamped it.
            return 0.0
        found = equal or [pair for pair in counts if pair[0] and count % pair[0] <= _EPSILON]
        shares = [own / filled if filled else 0.0 for filled, own in found]
        return shares[0] if shares and math.isclose(min(shares), max(shares), rel_tol=1e-5) else None

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not self.is_on:
            return result
        name = name_operation(func)
        if (key := identify_draw(name, result, self._fill.size)) and self._draws[key] < self._layout.draws[key]:
            self._draws[key] += 1
            result.copy_(key[0].take(result, self._fill.size, self._fill.sources))
        if self._counts_tokens and (found := identify_count(name, args, result)):
            self._count(name, args, *found)
        if self._guards is None or not self._is_in_forward:
            return result
        return self._guards.follow(name, args, result, self._has_tokens)

    def _has_tokens(self) -> bool:
        return all(own for _, own in self._counts)

    def _count(self, name: str, args: Any, key: object, counted: Tensor) -> None:
        if (rows := self._layout.counts.get(key)) is None or not rows.fits(counted, self._fill.size):
            return
        if name.startswith("nll_loss"):
            _, labels, weights, _, ignored = args
            counted = labels != ignored
            counted = counted if weights is None else weights[labels * counted] * counted
        elif name != "sum":
            counted = counted != 0
        self._counts.append((counted.float().sum(), rows.cut(counted, self._fill).float().sum()))
