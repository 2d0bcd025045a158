"""Finds a loss that depends on the data of an earlier micro-batch, as through a hidden state or a queue of negatives.

A machine that skips the other machines' micro-batches would have another such state. So the samples of two
micro-batches are followed through all operations, wherever the script keeps the results. A log or a metric that only
collects them never reaches the loss, and a cache that depends only on shapes has no samples.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ..calls.trees import list_tensors
from ..intercept.tensors import enter_dispatch_mode
from ..shared.reasons import Cause, because
from ..shared.shortcut_use import Shortcuts
from ..shared.shortcuts import LOSS_TEST
from ..shared.torch_internals import (
    TorchDispatchMode,
    count_ranks,
    has_compiled_functions,
    has_storage,
    innermost_dispatch_mode,
    is_in_backward,
    list_written,
    name_operation,
)
from ..shared.unrecorded import unrecorded
from ..step.controller import StepController

T = TypeVar("T")
_OVERWRITING: Final = frozenset(("copy", "fill", "zero"))
_SECOND_CHECK: Final = 256
_GROWTH: Final = 4
"""Each later check comes after this many times as many steps."""


class CarriedState:
    """The check of one rank. It runs in the first shared steps, and then ever more rarely."""

    def __init__(self, controller: StepController, shortcuts: Shortcuts) -> None:
        self._controller = controller
        self._shortcuts = shortcuts
        self._flow: _DataFlow | None = None  # Set between the two micro-batches.
        self._next_step = 0

    @property
    def _is_due(self) -> bool:
        """A mode would make compiled code run eagerly. A recipe that generates keeps its rollouts on purpose."""
        controller = self._controller
        recipe = controller.training.recipe
        if controller.counter.current_step < self._next_step or recipe.micro_batches == 1 or recipe.generates:
            return False
        is_shared = controller.all_reduce.is_needed and controller.syncs.has_synced and count_ranks() == 1
        return is_shared and innermost_dispatch_mode() is None and not has_compiled_functions()

    def compute(self, batch: object, run: Callable[[], T], find_loss: Callable[[T], object] = lambda x: x) -> T:
        """Return ``run()``, which makes the forward and the backward pass of this micro-batch."""
        if not (self._is_due and self._shortcuts.begin(LOSS_TEST)):
            return run()
        is_second = self._flow is not None
        flow = self._flow = self._flow or _DataFlow()
        flow.begin(list_tensors(batch))
        with ExitStack() as entered:
            enter_dispatch_mode(flow, entered)
            result = run()
        self._shortcuts.end(LOSS_TEST)
        if flow.has_earlier_data(list_tensors(find_loss(result))):
            reason = because(Cause.CHANGES_WITH_MICRO_BATCHES, "a tensor that the loss reads")
            self._controller.training.note_deviation(reason)
        if is_second:
            self._flow = None
            self._next_step = max(_SECOND_CHECK, _GROWTH * self._controller.counter.current_step)
        return result


class _DataFlow(TorchDispatchMode):
    """Knows the storages that follow from samples, and for each whether any of those are of an earlier micro-batch."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._is_earlier = WeakKeyDictionary[torch.UntypedStorage, bool]()

    def begin(self, batch: list[Tensor]) -> None:
        self._is_earlier.update(dict.fromkeys(self._is_earlier, True))
        self._is_earlier.update(dict.fromkeys(_list_storages(batch), False))

    def has_earlier_data(self, tensors: list[Tensor]) -> bool:
        return any(map(self._is_earlier.get, _list_storages(tensors)))

    @unrecorded
    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not is_in_backward() and func.namespace != "higher_order":
            self._follow(func, args, kwargs or {}, result)
        return result

    def _follow(self, operation: Any, args: Any, kwargs: Any, result: Any) -> None:
        name = name_operation(operation)
        if name.startswith("new_") or name.endswith("_like"):  # These take only the shape or the device.
            return
        inputs = list_tensors((args, kwargs))
        written = [] if "batch_norm" in name else list_written(operation, args, kwargs)  # (it reads no statistics)
        if written and (name in _OVERWRITING or "out" in kwargs) and _fills_storage(written[0]):
            self._is_earlier.pop(written[0].untyped_storage(), None)
        read = _list_storages(inputs)
        if found := [self._is_earlier[one] for one in read if one in self._is_earlier]:
            created = [one for one in _list_storages(list_tensors(result)) if one not in read]
            self._is_earlier.update(dict.fromkeys([*created, *_list_storages(written)], any(found)))


def _list_storages(tensors: list[Tensor]) -> list[torch.UntypedStorage]:
    return [x.untyped_storage() for x in tensors if has_storage(x)]


def _fills_storage(x: Tensor) -> bool:
    return has_storage(x) and x.nbytes == x.untyped_storage().nbytes()
