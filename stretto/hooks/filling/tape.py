"""Repeats the operations that a loop makes on a filled batch, with the values of the whole batch.

The tape follows storages, so a view needs no entry, and a write through one reaches all others. The script's own
tensors keep their repeated rows, which fit each other and its backward pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Flag, auto
from functools import cache, reduce
from operator import or_
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from ..calls.trees import list_tensors
from ..shared.torch_internals import (
    count_writes,
    is_alive,
    list_written,
    name_operation,
    without_functions,
    without_modes,
)

_MAX_COPIED_BYTES: Final = 1 << 22
"""The loop may write into a larger tensor of its own, but that would take long to copy in each step."""


class Origin(Flag):
    """What a value follows from. ``LOSS`` marks the numbers that have a gradient, and all that follows from those."""

    NONE = 0
    BATCH = auto()
    OUTPUTS = auto()
    LOSS = auto()


@dataclass(eq=False)
class Value:
    """What one storage would hold in the script alone.

    Attributes:
        batch: the number of the batch that has last changed it.
        has_rows: whether it may have single samples. Otherwise it sums them up, as a loss or a count does.
        whole: None while the tape has not run, and if that cannot compute it.
    """

    batch: int
    has_rows: bool
    origin: Origin = Origin.NONE
    whole: torch.UntypedStorage | None = None


class View(NamedTuple):
    """A tensor of the script, without its data."""

    value: Value
    dtype: torch.dtype
    offset: int
    shape: torch.Size
    stride: tuple[int, ...]
    storage_bytes: int
    device: torch.device

    def look_up(self) -> Tensor:
        if (whole := self.value.whole) is None:
            raise LookupError
        return torch.empty(0, dtype=self.dtype, device=whole.device).set_(whole, self.offset, self.shape, self.stride)

    def store(self, x: Tensor) -> None:
        """Make a new tensor the whole value. It must lie in its storage as the script's does."""
        if (x.dtype, x.shape) != (self.dtype, self.shape):
            raise LookupError
        if describe(x, self.value) == self:
            self.value.whole = x.untyped_storage()
        else:
            self.value.whole = torch.zeros(self.storage_bytes, dtype=torch.uint8, device=self.device).untyped_storage()
            self.look_up().copy_(x)


class _Argument:
    """A tensor in an entry: a view of a value, or a constant that the loop must leave as it is."""

    def __init__(self, x: Tensor, value: Value | None) -> None:
        self._view = None if value is None else describe(x, value)
        self._constant = x if value is None else None
        self._writes = count_writes(x)

    def look_up(self) -> Tensor:
        if self._view is not None:
            return self._view.look_up()
        assert self._constant is not None
        if count_writes(self._constant) != self._writes:
            raise LookupError
        return self._constant.detach()


class _Entry(NamedTuple):
    """It has no ``arguments`` if it cannot be repeated. A result without a new storage has no view."""

    operation: Any
    arguments: Any
    written: list[Value]
    results: list[View | None]


class Tape:
    """The values of the storages that follow from the latest batches, and the operations that have yet to be repeated.

    Attributes:
        batch, size: the number of the present batch, and the samples of the latest filled one.
        has_joined_batches: whether an operation has taken the rows of an earlier batch.
        is_of_model: returns whether a tensor has the memory of a weight or a buffer. Those are never written.
    """

    def __init__(self) -> None:
        self.values = WeakKeyDictionary[torch.UntypedStorage, Value]()
        self._entries: list[_Entry] = []
        self.batch = 0
        self.size = 1
        self.is_of_model: Callable[[Tensor], bool] = lambda _: False
        self.has_joined_batches = False

    @property
    def has_entries(self) -> bool:
        return bool(self._entries)

    def find(self, x: Tensor) -> Value | None:
        return self.values.get(x.untyped_storage()) if is_dense(x) else None

    def list_living(self) -> list[tuple[torch.UntypedStorage, Value]]:
        """Return the storages that the script still has, and their values."""
        return [(storage, value) for storage, value in self.values.items() if is_alive(storage)]

    def follows_any(self, tree: Any) -> bool:
        with without_functions():
            return any(self.find(x) for x in list_tensors(tree))

    def add(self, x: Tensor, *, has_rows: bool, origin: Origin = Origin.NONE) -> Value:
        value = self.values[x.untyped_storage()] = Value(self.batch, has_rows, origin)
        return value

    def add_unknown(self, tensors: Iterable[Tensor]) -> None:
        for x in tensors:
            if is_dense(x) and self.find(x) is None and not self.is_of_model(x):
                self.add(x, has_rows=self.may_have_rows(x))

    def may_have_rows(self, x: Tensor) -> bool:
        return any(length and not length % self.size for length in x.shape)

    def look_up(self, x: Tensor) -> Tensor | None:
        """Return what this tensor would be in the script alone, if the tape has computed that."""
        value = self.find(x)
        return None if value is None or value.whole is None else describe(x, value).look_up()

    def clear(self) -> None:
        self.values.clear()
        self.has_joined_batches = False
        self._entries = []

    def forget_batch(self) -> None:
        """Keep only the values of the earlier batches."""
        self._entries = []
        for storage in [storage for storage, value in self.values.items() if value.batch == self.batch]:
            del self.values[storage]

    def call(self, operation: Any, args: Any, kwargs: Any) -> Any:
        """Make an ATen operation, and record it if it concerns the batch."""
        inputs = list_tensors((args, kwargs))
        followed = [(x, value) for x in inputs if (value := self.find(x)) is not None]
        if not followed:
            return operation(*args, **kwargs)
        # One sample, or a few, no longer show their rows in their shape.
        has_rows = any(value.has_rows and not self.may_have_rows(x) for x, value in followed)
        origin = reduce(or_, (value.origin for _, value in followed))
        has_gradient = any(x.requires_grad for x, _ in followed)
        self.has_joined_batches |= any(value.has_rows and value.batch < self.batch for _, value in followed)
        written = [self._prepare_write(x) for x in list_written(operation, args, kwargs)]
        is_repeatable = _is_repeatable(operation) and not self._has_unseen_rows(operation, args, inputs)
        arguments = _map_arguments(lambda x: _Argument(x, self.find(x)), Tensor, args, kwargs)

        result = operation(*args, **kwargs)
        views: list[View | None] = []
        for x in list_tensors(result):
            is_new = is_dense(x) and self.find(x) is None
            value = self.add(x, has_rows=has_rows or self.may_have_rows(x)) if is_new else None
            views.append(None if value is None else describe(x, value))
        for value in (*written, *(view.value for view in views if view is not None)):
            value.batch = self.batch
            value.origin |= origin | Origin.LOSS if has_gradient and not value.has_rows else origin
        if written or any(views):
            self._entries.append(_Entry(operation, arguments if is_repeatable else None, written, views))
        return result

    def _prepare_write(self, x: Tensor) -> Value:
        """Follow a tensor that is older than the batch, such as a running sum, from its present content on."""
        if (value := self.find(x)) is not None:
            return value
        value = self.add(x, has_rows=False)
        if x.untyped_storage().nbytes() <= _MAX_COPIED_BYTES and not self.is_of_model(x):
            with without_modes():
                value.whole = x.untyped_storage().clone()
        return value

    def _has_unseen_rows(self, operation: Any, args: Any, inputs: list[Tensor]) -> bool:
        """Labels may have come through a list or NumPy, and are then the repeated ones. A loop may append to any."""
        if name_operation(operation) == "cat" and not any(args[1:]):
            return False
        return any(self.find(x) is None and self.may_have_rows(x) for x in inputs)

    def run(self) -> None:
        """Call it without modes, once the batch and the outputs have their values."""
        entries, self._entries = self._entries, []
        for entry in entries:
            try:
                _repeat(entry)
            except (LookupError, RuntimeError):  # (a mask selects another number of elements, for example)
                for value in (*entry.written, *(view.value for view in entry.results if view is not None)):
                    value.whole = None


def _map_arguments(function: Callable[[Any], Any], kind: type, args: Any, kwargs: Any) -> tuple[Any, Any]:
    """Replace those of one kind. An ATen operation nests them only in lists, so this is quicker than a tree."""

    def replace(x: Any) -> Any:
        if isinstance(x, kind):
            return function(x)
        return [*map(replace, x)] if isinstance(x, (list, tuple)) else x

    return replace(args), {name: replace(x) for name, x in kwargs.items()}


def _repeat(entry: _Entry) -> None:
    if entry.arguments is None:
        raise LookupError
    args, kwargs = _map_arguments(_Argument.look_up, _Argument, *entry.arguments)
    if "non_blocking" in kwargs:
        kwargs["non_blocking"] = False
    for view, x in zip(entry.results, list_tensors(entry.operation(*args, **kwargs)), strict=True):
        if view is not None:
            view.store(x)


def is_dense(x: Tensor) -> bool:
    is_wrapper = type(x).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return not is_wrapper and x.layout is torch.strided and not (x.is_meta or x.is_nested)


def describe(x: Tensor, value: Value) -> View:
    return View(value, x.dtype, int(x.storage_offset()), x.shape, x.stride(), x.untyped_storage().nbytes(), x.device)


@cache
def _is_repeatable(operation: Any) -> bool:
    """Batch norm changes its running statistics without declaring it. Compiled code may fill an empty tensor."""
    name = name_operation(operation)
    is_random = torch.Tag.nondeterministic_seeded in operation.tags
    return operation.namespace == "aten" and not is_random and "batch_norm" not in name and "empty" not in name
