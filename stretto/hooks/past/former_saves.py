"""Finds the tensors that a save of version 0.3.0 or 0.4.0 has of a loop, by the names that they have there.

Such a save has the latest outputs and batches, and the copies of a ``state_dict``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, UntypedStorage

from ..calls.trees import list_tensors
from ..script.history.loop_tensors import COPIED_AT
from ..shared.torch_internals import is_alive, without_subclasses
from .kept import find_storage
from .stand_ins import settle


class FormerNames:
    """The names in one replay. ``outputs`` has the saved outputs and batches that have yet to come."""

    def __init__(self) -> None:
        self.outputs: dict[str, Tensor] = {}
        self._position = 0
        self._counts = Counter[str]()
        self._keys = WeakKeyDictionary[UntypedStorage, str]()
        self._copies = WeakKeyDictionary[UntypedStorage, str]()

    def begin_interval(self, position: int) -> None:
        self._position = position
        self._counts.clear()
        self._keys.clear()

    def restore(self, kind: str, tree: Any) -> None:
        """Give the next output or batch its saved values."""
        self._counts[kind] += 1
        for index, x in enumerate(list_tensors(tree) if self.outputs else ()):
            saved = self.outputs.pop(f"{kind} {self._position} {self._counts[kind]} {index}", None)
            with without_subclasses():
                if saved is not None and (saved.shape, saved.dtype) == (x.shape, x.dtype):
                    settle(x, saved)

    def on_state(self, state: Mapping[str, object]) -> None:
        for key, x in state.items():
            if isinstance(x, Tensor) and (storage := find_storage(x)) is not None:
                self._keys[storage] = f"{key}{COPIED_AT}{self._position}"

    def on_call(self, inputs: list[Tensor], results: list[Tensor]) -> None:
        if not (self._keys and inputs) or (source := find_storage(inputs[0])) is None or source not in self._keys:
            return
        is_copy = results[0].shape == inputs[0].shape and len(inputs) == 1
        if is_copy and (storage := find_storage(results[0])) is not None and storage not in self._keys:
            self._keys[storage] = self._copies[storage] = self._keys[source]

    def list_copies(self) -> dict[str, Tensor]:
        """Return the bytes of the living copies of states."""
        found = {}
        counts = Counter[str]()
        for storage, key in self._copies.items():
            if not is_alive(storage):
                continue
            counts[key] += 1
            found[f"{key} {counts[key]}"] = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
        return found
