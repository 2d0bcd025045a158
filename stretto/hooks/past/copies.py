"""Notices a script that copies its weights, as to keep its best model. In a replay, it has those of another step.

A run of one machine saves such copies (``script/history/loop_tensors.py``). A copy is named by its key in the
``state_dict`` and by the place in the loop at which that was taken, so the replay gives its own copy the same name.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import Any
from weakref import ref

import torch
from torch import Tensor, UntypedStorage, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.optim import Optimizer

from ..intercept import points
from ..intercept.tensors import intercept_method
from ..script.gradients.tiled import parameters_of
from ..script.history.loop_tensors import COPIED_AT
from ..shared.features import Feature
from ..shared.torch_internals import has_storage, local_tensor
from ..shared.unrecorded import unrecorded
from .mode import Mode
from .stand_ins import is_stand_in, mark


class WeightCopies:
    """The copies of weights made in a replay. ``has_weights_of_run`` tells whether the script was admitted."""

    def __init__(
        self, mode: Mode, list_optimizers: Callable[[], Iterable[Optimizer]], has_weights_of_run: Callable[[], bool]
    ) -> None:
        self._mode = mode
        self._list_optimizers = list_optimizers
        self._has_weights_of_run = has_weights_of_run
        self._weights: set[StorageWeakRef | None] | None = None
        self._copies: dict[StorageWeakRef, ref[Tensor]] = {}
        self._keys: dict[StorageWeakRef | None, str] = {}  # Of the states that this interval has taken.
        self._named: dict[StorageWeakRef | None, tuple[str, ref[UntypedStorage]]] = {}
        self._is_installed = False

    def install(self) -> None:
        if self._is_installed:
            return
        self._is_installed = True
        for name in ("clone", "cpu", "to", "half", "__deepcopy__"):
            intercept_method(name, self._is_followed, self._copy)
        points.LOAD_STATE_DICT.set(Feature.REPLAY, self._load)

    def _is_followed(self, x: Tensor) -> bool:
        if self._keys and self._mode.is_in_script and find_storage(x) in self._keys:
            return True
        return self._is_replaying and self._is_weight_or_copy(x)

    def on_state(self, state: Mapping[str, object], position: int) -> None:
        """The loop has taken this ``state_dict``."""
        self.install()
        for key, x in state.items():
            if isinstance(x, Tensor) and (storage := find_storage(x)) is not None:
                self._keys[storage] = f"{key}{COPIED_AT}{position}"

    def list_named(self) -> dict[str, Tensor]:
        """Return the bytes of the living copies of states."""
        found = {}
        counts = Counter[str]()
        for key, living in self._named.values():
            if (storage := living()) is not None:
                counts[key] += 1
                found[f"{key} {counts[key]}"] = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
        return found

    def trust(self, restored: Iterable[Tensor]) -> None:
        """These tensors get the values that they should have."""
        for storage in filter(None, map(find_storage, restored)):
            self._copies.pop(storage, None)

    @property
    def _is_replaying(self) -> bool:
        return self._mode.replays and self._mode.is_in_loop and not self._mode.is_exact

    def on_interval(self) -> None:
        self._weights = None
        self._copies = {storage: x for storage, x in self._copies.items() if not storage.expired()}
        if self._keys:
            self._keys = {}
            self._named = {storage: named for storage, named in self._named.items() if named[1]() is not None}

    @property
    def are_kept(self) -> bool:
        return not all(storage.expired() for storage in self._copies)

    def mark_all(self) -> bool:
        """Turn them into stand-ins, whose use is noticed. A better model may replace them before that.

        Returns:
            False if some cannot be reached, as those in a module.
        """
        tensors = [x() for storage, x in self._copies.items() if not storage.expired()]
        return all(map(is_stand_in, mark(tensors)))

    def is_copy(self, x: Tensor) -> bool:
        return bool(self._copies) and find_storage(x) in self._copies

    def _is_weight_or_copy(self, x: Tensor) -> bool:
        return self.is_weight(x) or self.is_copy(x)

    def is_weight(self, x: Tensor) -> bool:
        if (storage := find_storage(x)) is None:
            return False
        if self._weights is None:
            self._weights = set(map(find_storage, parameters_of(self._list_optimizers())))
        return storage in self._weights

    @unrecorded
    def _copy(self, original: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
        result = original(*args, **kwargs)
        source = find_storage(args[0])
        if (storage := find_storage(result)) is None or self.is_weight(result):
            return result
        if self._mode.replays and not self._mode.is_exact and self._is_weight_or_copy(args[0]):
            self._copies[storage] = ref(result)
        if source in self._keys and storage not in self._keys:
            self._keys[storage] = self._keys[source]
            self._named[storage] = self._keys[source], ref(result.untyped_storage())
        return result

    def _load(
        self, original: Callable[..., Any], module: nn.Module, /, state_dict: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """A script may have gone back to its best model. The run's weights include that, and must stay."""
        if self._is_replaying and self._has_weights_of_run() and any(map(self.is_weight, module.parameters())):
            state_dict = module.state_dict()
        return original(module, state_dict, *args, **kwargs)


def find_storage(x: Tensor) -> StorageWeakRef | None:
    x = local_tensor(x)
    if type(x) not in (Tensor, nn.Parameter) or not has_storage(x):
        return None
    return StorageWeakRef(x.untyped_storage())
