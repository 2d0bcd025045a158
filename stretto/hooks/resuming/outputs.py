"""Keeps the latest outputs and small batches of a plain loop, which may use them after the step of the save.

That is so for a training accuracy, for a hidden state, and for a list of this epoch's predictions.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, Final
from weakref import ref

from torch import Tensor

from ..calls.outputs import is_plain
from ..calls.trees import list_tensors
from ..shared.torch_internals import count_writes, has_storage, without_subclasses

_COPIED_BYTES: Final = {"output": 256 << 10, "batch": 8 << 10}
_MAX_COPIES: Final = 4096
_MAX_BYTES: Final = 16 << 20
_MAX_LARGE: Final = 64
_MAX_LARGE_BYTES: Final = 64 << 20


class RecentOutputs:
    """Copies of the small ones since the last epoch, and references to the large ones. Each is named by its place."""

    def __init__(self) -> None:
        self._copies: dict[str, Tensor] = {}
        self._nbytes = 0
        self._large: dict[str, tuple[ref[Tensor], int]] = {}
        self._saved: dict[str, Tensor] = {}
        self._position = 0
        self._counts = Counter[str]()

    def begin_interval(self, position: int) -> None:
        self._position = position
        self._counts.clear()

    def clear(self) -> None:
        self._copies = {}
        self._nbytes = 0

    def name(self, kind: str, tree: Any) -> dict[str, Tensor]:
        """Return the tensors of the next output or batch."""
        self._counts[kind] += 1
        prefix = f"{kind} {self._position} {self._counts[kind]}"
        return {f"{prefix} {index}": x for index, x in enumerate(list_tensors(tree))}

    def keep(self, name: str, x: Tensor) -> None:
        with without_subclasses():
            if not (has_storage(x) and is_plain(copy := x.detach())) or x.is_complex():
                return
            if x.nbytes <= _COPIED_BYTES[kind := name.partition(" ")[0]]:
                self._copies[name] = copy.clone()
                self._nbytes += x.nbytes
            elif kind == "output":
                self._large[name] = ref(x), count_writes(x)
        while self._nbytes > _MAX_BYTES or len(self._copies) > _MAX_COPIES:
            self._nbytes -= self._copies.pop(next(iter(self._copies))).nbytes
        if len(self._large) > _MAX_LARGE:
            del self._large[next(iter(self._large))]

    def describe(self) -> dict[str, Tensor]:
        found = dict(self._copies)
        room = _MAX_LARGE_BYTES
        with without_subclasses():
            for name, (living, writes) in reversed(self._large.items()):
                if (x := living()) is not None and count_writes(x) == writes and x.nbytes <= room:
                    found[name] = x.detach()
                    room -= x.nbytes
        return found

    def foresee(self, described: dict[str, Tensor]) -> None:
        self._saved = described

    def pop_saved(self, name: str) -> Tensor | None:
        return self._saved.pop(name, None)
