"""Lets all machines skip a batch if one does, as with ``if not loss.isfinite(): continue``.

A machine that has begun its backward pass cannot take back the rest of its iteration. So the machines compare the very
value that the loop reads, which costs a round trip. They do so even if it is the whole batch's, since one of them
may have only that of its slice.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import Tensor

from ..shared.torch_internals import find_base

READ: Final = "local_scalar_dense"
"""The operation behind ``item()``, ``float()`` and ``bool()``."""


def is_check(name: str, args: Any) -> bool:
    """Return whether an operation tests that values are finite, or compares a loss. Other branches stay as they are."""
    if name in ("lt", "le", "gt", "ge"):
        return bool(args[0].requires_grad and not args[0].ndim)
    return name in ("isnan", "isinf") or (name in ("eq", "ne") and args[0] is args[1])


def is_loss(x: Tensor) -> bool:
    return x.grad_fn is not None and not x.ndim and find_base(x) is x


class ReadCounter:
    """The keys of a loop's reads since its batch. They are equal for the same line of the script in other batches."""

    def __init__(self) -> None:
        self._counts = Counter[type]()

    def identify(self, value: object) -> object:
        self._counts[type(value)] += 1
        return type(value).__name__, self._counts[type(value)]


class Guards:
    """The reads of one batch.

    Args:
        usual: the reads that the machines compare, each with the value that it had in the tested steps.
        fraction: this machine's part of the batch.
        gather: returns the texts of all machines at a place.
        on_overruled: called if the machines have differed, with whether a value that is not finite was the cause.
        is_whole_loss: returns whether the loop reads a tensor in place of a loss, with the value of the whole batch.
    """

    def __init__(
        self,
        usual: Mapping[object, float],
        fraction: float,
        gather: Callable[[str, str], list[str]],
        on_overruled: Callable[[bool], None],
        is_whole_loss: Callable[[Tensor], bool],
    ) -> None:
        self._is_whole_loss = is_whole_loss
        self._usual = usual
        self._fraction = fraction
        self._gather = gather
        self._mean: tuple[Tensor, float, float] | None = None  # A loss, its own value, and that of all machines.
        self._on_overruled = on_overruled
        self._reads = ReadCounter()
        self._examined: list[Tensor] = []

    def follow(self, name: str, args: Any, result: Any, has_tokens: Callable[[], bool]) -> Any:
        """Return the result that the script gets of an operation. A mean over no token is NaN only in its slice."""
        if is_check(name, args):
            self._examined.append(args[0])
        if name != READ:
            return result
        x = args[0]
        key = self._reads.identify(result)
        examined, self._examined = self._examined, []
        reads_loss = is_loss(x) or self._is_whole_loss(x)
        is_untested = not self._usual and self._mean is None  # as after a warm-up
        if isinstance(result, bool) and examined and (key in self._usual or (is_untested and is_loss(examined[0]))):
            is_broken = not all(one.isfinite().all() for one in examined) and has_tokens()
            x.data.fill_(result := self._vote(key, result, is_broken=is_broken))
        elif isinstance(result, float) and (key in self._usual or (is_untested and reads_loss)):
            self._mean = x, result, self._average(key, result, has_tokens=has_tokens())
        if self._mean is not None and x.data_ptr() == self._mean[0].data_ptr() and repr(result) == repr(self._mean[1]):
            return self._mean[2]
        return result

    def _exchange(self, key: object, *own: Any) -> list[Any]:
        return [*map(json.loads, self._gather(f"guard {key}", json.dumps(own)))] or [own]

    def _vote(self, key: object, own: bool, *, is_broken: bool) -> bool:
        """Any machine's unusual answer holds for all."""
        answers, are_broken = zip(*self._exchange(key, own, is_broken), strict=True)
        if len(set(answers)) == 1:
            return own
        self._on_overruled(any(are_broken))
        return bool(answers[are_broken.index(True)]) if any(are_broken) else not self._usual.get(key)

    def _average(self, key: object, own: float, *, has_tokens: bool) -> float:
        parts = [part for part in self._exchange(key, own, self._fraction * has_tokens) if part[1]]
        if len({math.isfinite(value) for value, _ in parts}) > 1:
            self._on_overruled(True)
        return sum(value * weight for value, weight in parts) / sum(weight for _, weight in parts) if parts else own
