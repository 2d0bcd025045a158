"""Repeats the operations that a loop makes on a filled batch, with the values of the whole batch.

The tape follows storages, so a view needs no entry, and a write through one reaches all others. The script's own
tensors keep their repeated rows, which fit each other and its backward pass. If the rows of a sum or a mean
have not traveled, the tape waits for the machines' partial sums.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Flag, auto
from functools import cache, reduce
from operator import or_
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary
from zlib import crc32

import torch
from torch import Tensor

from ..calls.trees import list_tensors
from ..shared.torch_internals import (
    count_writes,
    is_alive,
    list_written,
    name_arguments,
    name_operation,
    without_functions,
    without_modes,
)
from .partial_sums import PartialSum, reduce_own
from .samples import Operands, Samples, follow

_CHECKSUM_MODULUS: Final = 1 << 32
_MAX_SUM_BYTES: Final = 1 << 16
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
        samples: its rows, if each follows from one sample of the present batch.
        is_doubtful: whether the tape may turn out to lack the other machines' rows of it.
        lineage: a checksum of the operations from which it follows. It is the same on all machines.
        combined: a checksum of the lengths of the dimensions that these operations have reduced or normalized, as in
            ``x.mean(1)``. It differs between machines whose slices had different padding in such a dimension.
    """

    batch: int
    has_rows: bool
    origin: Origin = Origin.NONE
    whole: torch.UntypedStorage | None = None
    samples: Samples | None = None
    is_doubtful: bool = False
    lineage: int = 0
    combined: int = 0


@dataclass
class AwaitedSum:
    """A result that the machines' partial sums give. Its ``whole`` value stays None if one of them is missing.

    Attributes:
        of_labels: this machine's part, if it adds up labels or masks, which may have padding.
    """

    of_labels: Tensor | None = None
    has_arrived: bool = False
    whole: Tensor | None = None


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
    sums: list[AwaitedSum]


class Tape:
    """The values of the storages that follow from the latest batches, and the operations that have yet to be repeated.

    Attributes:
        batch, size: the number of the present batch, and the samples of the latest filled one.
        has_joined_batches: whether an operation has taken the rows of an earlier batch.
        is_of_model: returns whether a tensor has the memory of a weight or a buffer. Those are never written.
        sums: those that have yet to arrive, by their keys.
        send_sum: gets this machine's part of each, with its key.
        sees_sizes: false while the loop could read the length of a selection unseen.
        has_summed_selection: whether the loop's present call of PyTorch has.
        is_before_backward: whether the batch has a backward pass left.
    """

    def __init__(self) -> None:
        self.values = WeakKeyDictionary[torch.UntypedStorage, Value]()
        self._entries: list[_Entry] = []
        self.batch = 0
        self.size = 1
        self.is_of_model: Callable[[Tensor], bool] = lambda _: False
        self.has_joined_batches = False
        self.sums: dict[str, AwaitedSum] = {}
        self.send_sum: Callable[[str, PartialSum], None] = lambda *_: None
        self.sees_sizes = True
        self.has_summed_selection = False
        self.is_before_backward = False
        self._lineages = Counter[int]()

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

    def follows_samples(self, tree: Any) -> bool:
        """Return whether it has any tensor that follows from the batch, and not only from constants and noise."""
        with without_functions():
            return any(value.origin for x in list_tensors(tree) if (value := self.find(x)) is not None)

    def forget_noise(self) -> None:
        for storage in [storage for storage, one in self.values.items() if one.whole is None and not one.origin]:
            del self.values[storage]

    def add(self, x: Tensor, *, has_rows: bool, origin: Origin = Origin.NONE) -> Value:
        value = self.values[x.untyped_storage()] = Value(self.batch, has_rows, origin)
        return value

    def add_unknown(self, tensors: Iterable[Tensor]) -> None:
        for x in tensors:
            if is_dense(x) and self.find(x) is None and not self.is_of_model(x):
                self.add(x, has_rows=self.may_have_rows(x), origin=Origin.OUTPUTS)

    def add_like(self, x: Tensor, other: Tensor) -> None:
        """Follow a tensor that the tape cannot compute, and that has the samples where the ``other`` one has them."""
        known = self.find(other)
        if known is not None and known.samples is not None and is_dense(x) and self.find(x) is None:
            value = self.add(x, has_rows=True, origin=Origin.OUTPUTS)
            value.is_doubtful = True
            value.samples = (place := known.samples.locate(other)) and place.mark(x)

    def may_have_rows(self, x: Tensor) -> bool:
        return any(length and not length % self.size for length in x.shape)

    def look_up(self, x: Tensor) -> Tensor | None:
        """Return what this tensor would be in the script alone, if the tape has computed that."""
        value = self.find(x)
        return None if value is None or value.whole is None else describe(x, value).look_up()

    def adopt(self, x: Tensor) -> None:
        """The script's own tensor has the whole value."""
        if (value := self.find(x)) is not None:
            describe(x, value).store(x.clone())
            value.has_rows = False
            value.origin |= Origin.LOSS

    def is_selection(self, x: Tensor) -> bool:
        with without_functions():
            value = self.find(x)
        return value is not None and value.samples is not None and value.samples.is_selection

    def clear(self) -> None:
        self.values.clear()
        self.has_joined_batches = False
        self._entries = []
        self.sums = {}

    def begin_next_batch(self) -> None:
        self.batch += 1
        self.sums = {}
        self._lineages.clear()
        for value in self.values.values():
            value.samples = None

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
        targets = list_written(operation, args, kwargs)
        written = [*map(self._prepare_write, targets)]
        is_repeatable = _is_repeatable(operation) and not self._has_unseen_rows(operation, args, inputs)
        is_repeatable &= not self._may_divide_by_length(operation, args)
        arguments = None
        if is_repeatable:
            arguments = _map_arguments(lambda x: _Argument(x, self.find(x)), Tensor, args, kwargs)

        result = operation(*args, **kwargs)
        results = list_tensors(result)
        operands = self._find_operands(operation, args, kwargs, inputs, followed)
        lineage = _find_lineage(operation, [value.lineage for _, value in followed])
        is_doubtful = not is_repeatable or any(value.is_doubtful for _, value in followed)
        combined = sum(value.combined for _, value in followed) % _CHECKSUM_MODULUS
        sums = []
        if operands is not None and is_doubtful and not written:
            is_score = Origin.OUTPUTS in origin and not (has_gradient and self.is_before_backward)
            is_of_labels = origin == Origin.BATCH
            sums = self._begin_sums(operands, results, lineage, combined, is_score=is_score, is_of_labels=is_of_labels)
        views: list[View | None] = []
        changed = list(zip(targets, written, strict=True))
        for x in results:
            is_new = is_dense(x) and self.find(x) is None and not (operands and operands.is_constant(x))
            value = self.add(x, has_rows=not sums and (has_rows or self.may_have_rows(x))) if is_new else None
            views.append(None if value is None else describe(x, value))
            changed += [] if value is None else [(x, value)]
        for x, value in changed:
            _follow_samples(value, x, operands)
            if value.samples is not None and value.samples.is_selection:
                arguments = None  # (the whole batch selects another number of rows)
            value.is_doubtful |= is_doubtful or arguments is None
            value.lineage = lineage
            value.combined = combined + operands.count_combined() - 1 if operands and value.samples else 0
            value.batch = self.batch
            value.origin |= origin | Origin.LOSS if has_gradient and not value.has_rows else origin
        if changed:
            self._entries.append(_Entry(operation, arguments, written, views, sums))
        return result

    def _may_divide_by_length(self, operation: Any, args: Any) -> bool:
        """A function such as ``kl_div()`` divides the sum of a selection by the length that it has in the slice."""
        if not (self.has_summed_selection and name_operation(operation) == "div"):
            return False
        return not isinstance(args[1], Tensor) or self.find(args[1]) is None

    def _find_operands(
        self, operation: Any, args: Any, kwargs: Any, inputs: list[Tensor], followed: list[tuple[Tensor, Value]]
    ) -> Operands | None:
        """Return None unless all tensors that follow from the batch have a row for each sample."""
        places = {}
        for x, value in followed:
            if value.samples is None and not value.origin:  # A constant, such as the positions in a text.
                continue
            place = None if value.samples is None else value.samples.locate(x)
            if place is None or (place.samples.is_selection and not self.sees_sizes):
                return None
            places[id(x)] = place
        is_selecting = name_operation(operation) in ("index", "masked_select")
        if not places or operation.namespace != "aten" or (is_selecting and not self.sees_sizes):
            return None
        return Operands(operation, name_arguments(operation, args, kwargs), inputs, places)

    def _begin_sums(
        self,
        operands: Operands,
        results: list[Tensor],
        lineage: int,
        combined: int,
        *,
        is_score: bool,
        is_of_labels: bool,
    ) -> list[AwaitedSum]:
        """Send this machine's parts, if the operation adds up the samples.

        A score or a mean may include padding, so the slices must have as much. The test of the loss has found none.
        A sum of labels, or a cross-entropy, is sent with its width instead, and is checked at the end of the batch.
        """
        if any(x.nbytes > _MAX_SUM_BYTES for x in results) or not (parts := reduce_own(operands)):
            return []
        self._lineages[lineage] += 1
        key = f"sum {lineage} {self._lineages[lineage]}"
        x, place = next((x, operands.places[id(x)]) for x in operands.tensors if id(x) in operands.places)
        self.has_summed_selection |= place.samples.is_selection
        others = (length for dim, length in enumerate(x.shape) if dim != place.rows.dim)
        width = math.prod(others) * place.rows.outer * place.rows.inner
        if (is_score or parts[0].items is not None) and not operands.is_loss_of_classes:
            key += f" of {width + combined * is_score}"
        sums = {f"{key} {number}": AwaitedSum() for number in range(len(parts))}
        if is_of_labels or (is_score and operands.is_loss_of_classes):  # (its last part is the weight of its labels)
            sums[f"{key} {len(parts) - 1}"].of_labels = parts[-1].total
            parts[-1] = parts[-1]._replace(width=width + combined)
        for name, part in zip(sums, parts, strict=True):
            self.send_sum(name, part)
        self.sums |= sums
        return list(sums.values())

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
        """Call it without modes, once the batch and the outputs have their values. It stops where a sum must arrive."""
        entries, self._entries = self._entries, []
        for number, entry in enumerate(entries):
            try:
                _repeat(entry)
            except (LookupError, RuntimeError):  # (the slices have different padding, for example)
                if not all(one.has_arrived for one in entry.sums):
                    self._entries = entries[number:]
                    return
                _take_sums(entry)


def _find_lineage(operation: Any, of_inputs: list[int]) -> int:
    """Copies do not count, since a machine with another device makes other ones."""
    name = name_operation(operation)
    return of_inputs[0] if name in ("to_copy", "clone") else crc32(f"{name} {of_inputs}".encode())


def _follow_samples(value: Value, x: Tensor, operands: Operands | None) -> None:
    """An operation has created or written ``x``."""
    place = None if operands is None else follow(operands, x)
    if operands is None or place is None:
        value.samples = None
    elif id(x) not in operands.places:  # (otherwise it keeps them, also beyond this view)
        value.samples = place.mark(x)
        value.has_rows |= value.samples is not None


def _take_sums(entry: _Entry) -> None:
    """Give the results of an operation that cannot be repeated their sums. Any others are unknown."""
    for value in (*entry.written, *(view.value for view in entry.results if view is not None)):
        value.whole = None
    for view, one in zip(entry.results, entry.sums, strict=False):
        if view is not None and one.whole is not None and one.whole.numel() == view.shape.numel():
            view.store(one.whole.reshape(view.shape).to(view.dtype))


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
