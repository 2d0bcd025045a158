"""Lets all machines skip a batch if one does, as with ``if not loss.isfinite(): continue``.

A machine that has begun its backward pass cannot take back the rest of its iteration. So the machines compare the very
value that the loop reads, which costs a round trip.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from torch import Tensor

READ: Final = "local_scalar_dense"
"""The operation behind ``item()``, ``float()`` and ``bool()``."""
_FINITENESS: Final = ("isnan", "isinf", "eq", "ne")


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
        gather: returns the texts of all machines at a place.
        on_overruled: called if the machines have differed, with whether a value that is not finite was the cause.
    """

    def __init__(
        self,
        usual: Mapping[object, float],
        gather: Callable[[str, str], list[str]],
        on_overruled: Callable[[bool], None],
    ) -> None:
        self._usual = usual
        self._gather = gather
        self._on_overruled = on_overruled
        self._reads = ReadCounter()
        self._examined: list[Tensor] = []

    def follow(self, name: str, args: Any, result: Any, has_tokens: Callable[[], bool]) -> Any:
        """Return the result that the script gets of an operation. A mean over no token is NaN only in its slice."""
        if name in _FINITENESS and args[0].is_floating_point():
            self._examined.append(args[0].detach())
        if name != READ:
            return result
        key = self._reads.identify(result)
        if key in self._usual and (agreed := self._agree(key, result, has_tokens)) is not result:
            args[0].data.fill_(result := agreed)
        self._examined = []
        return result

    def _agree(self, key: object, own: float, has_tokens: Callable[[], bool]) -> float:
        if isinstance(own, bool):
            is_unusual = own != self._usual[key]
            is_not_finite = is_unusual and not all(x.isfinite().all() for x in self._examined)
        else:
            is_unusual = is_not_finite = not math.isfinite(own)
        texts = self._gather(f"guard {key}", json.dumps([own, is_not_finite and has_tokens()] if is_unusual else None))
        unusual = [*filter(None, map(json.loads, texts))]
        if len(unusual) in (0, len(texts)):
            return own
        self._on_overruled(any(is_not_finite for _, is_not_finite in unusual))
        return own if is_unusual else unusual[0][0]
