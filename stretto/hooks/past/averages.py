"""Notices a loop that keeps a moving average of its weights. A replay averages only the latest ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ..calls.call import find_target, name_of
from ..calls.trees import leaves
from ..shared.torch_internals import remove_function_mode
from .copies import find_storage
from .mode import Mode
from .stand_ins import is_stand_in

_INTERVALS: Final = 12
"""Some libraries update their average in every tenth step."""
_MIXING: Final = ("add", "sub", "lerp")


class AverageWatch(TorchFunctionMode):
    """Looks, in a few skipped steps, for weights or their multiples that are added to another tensor of their shape."""

    def __init__(self, mode: Mode, is_weight: Callable[[Tensor], bool]) -> None:
        super().__init__()
        self._mode = mode
        self._is_weight = is_weight
        self._multiples: Any = WeakIdKeyDictionary()
        self._intervals = 0
        self._is_entered = False
        self._written: list[StorageWeakRef | None] = []
        self.has_found = False

    def begin_interval(self) -> None:
        if self._mode.skips_steps and self._intervals < _INTERVALS and not self.has_found:
            self._intervals += 1
            self.watch()

    def watch(self) -> None:
        """Look at the rest of this interval."""
        if not self._is_entered:
            self._is_entered = True
            self.__enter__()  # type: ignore[no-untyped-call]

    def end_interval(self) -> set[StorageWeakRef]:
        """Return the living memories into which weights were mixed or copied."""
        if self._is_entered:
            self._is_entered = False
            remove_function_mode(self)
        living = {storage for storage in self._written if storage is not None and not storage.expired()}
        self._written = []
        return living

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self._mode.is_in_loop:
            name = name_of(func)
            results = _list_arrays((result, find_target(name, args, kwargs or {})))
            self._follow(name, _list_arrays(args), [x for x in results if not self._is_weight(x)])
        return result

    def _follow(self, name: str, arguments: list[Tensor], results: list[Tensor]) -> None:
        is_derived = [x in self._multiples or self._is_weight(x) for x in arguments]
        shapes = {x.shape for x, derives in zip(arguments, is_derived, strict=True) if derives}
        others = {x.shape for x, derives in zip(arguments, is_derived, strict=True) if not derives}
        for x in results:
            if x.shape in shapes and x.grad_fn is None:
                self._multiples[x] = None
                is_mixed = x.shape in others and any(part in name for part in _MIXING)
                self.has_found |= is_mixed
                if is_mixed or name.endswith("copy_"):
                    self._written.append(find_storage(x))


def _list_arrays(tree: Any) -> list[Tensor]:
    return [x for x in leaves(tree) if isinstance(x, Tensor) and not is_stand_in(x) and x.ndim and not x.is_nested]
