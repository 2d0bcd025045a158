"""Notices a replaying script that copies its weights, as to keep its best model. It has those of a later step."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any
from weakref import ref

from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.optim import Optimizer

from ..intercept import points
from ..intercept.tensors import intercept_method
from ..script.gradients.tiled import parameters_of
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

    def install(self) -> None:
        for name in ("clone", "cpu", "to", "half", "__deepcopy__"):
            intercept_method(name, lambda x: self._is_replaying and self._is_weight_or_copy(x), self._copy)
        points.LOAD_STATE_DICT.set(Feature.REPLAY, self._load)

    @property
    def _is_replaying(self) -> bool:
        return self._mode.replays and self._mode.is_in_loop

    def on_interval(self) -> None:
        self._weights = None
        self._copies = {storage: x for storage, x in self._copies.items() if not storage.expired()}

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
        return bool(self._copies) and _find_storage(x) in self._copies

    def _is_weight_or_copy(self, x: Tensor) -> bool:
        return self.is_weight(x) or self.is_copy(x)

    def is_weight(self, x: Tensor) -> bool:
        if (storage := _find_storage(x)) is None:
            return False
        if self._weights is None:
            self._weights = set(map(_find_storage, parameters_of(self._list_optimizers())))
        return storage in self._weights

    @unrecorded
    def _copy(self, original: Callable[..., Tensor], /, *args: Any, **kwargs: Any) -> Tensor:
        result = original(*args, **kwargs)
        if not self.is_weight(result) and (storage := _find_storage(result)) is not None:
            self._copies[storage] = ref(result)
        return result

    def _load(
        self, original: Callable[..., Any], module: nn.Module, /, state_dict: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """A script may have gone back to its best model. The run's weights include that, and must stay."""
        if self._is_replaying and self._has_weights_of_run() and any(map(self.is_weight, module.parameters())):
            state_dict = module.state_dict()
        return original(module, state_dict, *args, **kwargs)


def _find_storage(x: Tensor) -> StorageWeakRef | None:
    x = local_tensor(x)
    if type(x) not in (Tensor, nn.Parameter) or not has_storage(x):
        return None
    return StorageWeakRef(x.untyped_storage())
