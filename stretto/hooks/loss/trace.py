"""Follows the samples of a batch through the script's operations, with or without gradients.

The trace only watches: it repeats none of the script's work, and draws no random number. It leaves a :class:`Mark` on
each node of the autograd graph that depends on a sample.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor

from ..intercept import points
from ..shared.torch_internals import find_base, has_storage, is_mutating, name_arguments, name_operation, tree_leaves
from .labels import DISTINCT, MIXED, NONE, StorageLabels, is_mixed, label_samples, merge, uniform
from .rules import Operation, is_elementwise, label_result

MARK: Final = "stretto"
_NEW_DATA: Final = ("lift_fresh", "rand", "randn", "randint", "normal", "uniform")
_EPSILON: Final = 1e-3


@dataclass(frozen=True)
class Mark:
    """What the trace has seen of one operation.

    Attributes:
        mixed_by: the operation in which the samples of its result first met; empty if they have not.
        items: if they meet here, how many elements of the input each sample has.
        is_selected: whether a mask has chosen those elements.
        has_statistic: whether it takes a value without a gradient that depends on the samples.
        has_count: whether its last operand is a sum over the samples, without a gradient.
        is_from_loop: whether the loop may have passed values of the batch through Python. A recording has those as
            constants.
        is_in_model: whether the operation was inside the call of a module with parameters.
    """

    mixed_by: str = ""
    items: tuple[int, ...] = ()
    is_selected: bool = False
    has_statistic: bool = False
    has_count: bool = False
    is_from_loop: bool = False
    is_in_model: bool = False


class View(NamedTuple):
    """A reshaping of so many ``rows`` with this ``shape`` each, to a shape that begins with ``length``."""

    shape: tuple[int, ...]
    length: int
    rows: int


@dataclass
class _Record:
    """What is known of a storage. ``is_data``: it follows from a batch or from random numbers, even without labels."""

    labels: StorageLabels | None = None
    mixed_by: str = ""
    is_data: bool = False
    is_from_model: bool = False
    is_selected: bool = False
    is_count: bool = False
    is_from_loop: bool = False


class Trace:
    """The labels of all living tensors.

    Args:
        new_data: that of the first trace, if this one repeats it. It then adds no guesses of its own: constants may
            have the length of a slice by chance, and the script may have drawn batches ahead that have no labels.

    Attributes:
        new_data: the kinds of new tensors that it has taken for samples.
        samples: the number of distinct labels in the latest batch.
        has_batch_norm: whether a batch norm has computed statistics of samples.
        divisors: the multiples of the batch size that single samples were divided by, each with that size.
        views: those that were taken of tensors with a row for each sample.
        failure: the operation at which it has lost track, if any.
        longest_table: the longest dimension of an older tensor into which the script has written values of samples.
        observe: also gets each operation that may concern the samples, with its arguments and its result.
    """

    def __init__(self, new_data: set[object] | None = None) -> None:
        self._may_guess = new_data is None
        self.new_data = new_data or set()
        self._records = WeakKeyDictionary[Any, _Record]()
        self._rows = 0
        self._fewest = DISTINCT  # The script may compute an earlier batch than the latest one.
        self._statistics: set[float] = set()  # What item() has returned of mixed tensors.
        self._counted: set[float] = set()
        self._unmarked: list[tuple[Tensor, Mark]] = []
        self.samples = 0
        self.has_batch_norm = False
        self.divisors: set[tuple[float, int]] = set()
        self.views: set[View] = set()
        self.failure = ""
        self._made = WeakSet[Any]()
        self._unwritten = WeakSet[Any]()  # New memory for samples, which no operation has filled.
        self.longest_table = 0
        self.observe: Callable[[Operation, Any, Any], None] = lambda *_: None

    def add_batch(self, tensors: Iterable[tuple[Tensor, Tensor]], rows: int, indices: int) -> None:
        self._rows = rows
        self.samples = min(rows, indices, DISTINCT)
        self._fewest = min(self._fewest, self.samples)
        dense = [(x, labels) for x, labels in tensors if is_dense(x)]
        for x, _ in dense:
            self._records.pop(x.untyped_storage(), None)  # (the collator may have run under the trace)
        for x, labels in dense:
            self._write(x, labels).is_data = True

    def end_batch(self) -> None:
        """What the script keeps of the model's results would come from other samples with slices."""
        for storage, record in list(self._records.items()):
            if record.is_from_model and record.labels is not None:
                record.labels = StorageLabels(storage.nbytes(), MIXED)
                record.mixed_by = "a value from an earlier batch"
                record.is_count = False

    def mark_graph(self) -> None:
        """Mark the nodes of the last operation. Autograd attaches them only after the operation has returned."""
        while self._unmarked:
            x, mark = self._unmarked.pop()
            if x.grad_fn is not None:
                node: Any = x.grad_fn
                node.metadata.setdefault(MARK, mark)

    def follow(self, operation: Any, args: Any, kwargs: Any, result: Any) -> None:
        """Call it after each operation."""
        try:
            self.mark_graph()
            if isinstance(result, Tensor) and is_dense(result) and _makes_storage(operation):
                self._made.add(result.untyped_storage())
            if _is_arithmetic(operation) and not any(map(self._may_have_record, (*args, *kwargs.values()))):
                return  # An optimizer makes thousands of these.
            arguments = name_arguments(operation, args, kwargs)
            inputs = [x for x in tree_leaves(list(arguments.values())) if isinstance(x, Tensor)]
            call = Operation(name_operation(operation), operation, arguments, inputs, self.read)
            self._follow(call, result)
            self.observe(call, args, result)
        except Exception:  # (a subclass of Tensor may raise anything, and the script must go on)
            self.failure = self.failure or str(operation)

    def _follow(self, call: Operation, result: Any) -> None:
        self._follow_kernels(call, result)
        sources = [self._find(x) for x in call.inputs]
        has_samples = any(one.labels is not None for one in sources)
        if call.name == "local_scalar_dense" and sources[0].mixed_by:
            self._note_number(result, is_count=sources[0].is_count)
        if has_samples and call.operation.namespace.strip("_").startswith("c10d") and "gather" in call.name:
            self._note_gathered(call)
        self.has_batch_norm |= call.uses_batch_statistics
        for x in tree_leaves(result):
            if not isinstance(x, Tensor) or not x.numel():
                continue
            if not is_dense(x):
                self.failure = self.failure or (call.name if has_samples else "")
            elif not has_samples:
                self._follow_constant(call, x, sources)
            elif _is_view(call):
                self._unmarked.append((x, Mark(sources[0].mixed_by)))
                self._note_view(call, x)
            else:
                self._follow_samples(call, x, sources)

    def _follow_kernels(self, call: Operation, result: Any) -> None:
        """Memory that is read before any operation has written it was filled by a kernel, such as one of Triton."""
        outputs = [x for x in tree_leaves(result) if isinstance(x, Tensor) and is_dense(x)]
        if "empty" in call.name:
            outputs = [x for x in outputs if x.dim() > 1]  # PyTorch itself makes a vector of lengths in this way.
            is_like_samples = any(map(self.has_samples, call.inputs))
            self._unwritten |= {x.untyped_storage() for x in outputs if is_like_samples or len(x) == self._rows}
        elif self._unwritten and not (_is_view(call) or call.name.endswith("_like") or call.name.startswith("new_")):
            self._unwritten -= {x.untyped_storage() for x in outputs}
            for x in call.inputs:
                if is_dense(x) and x.untyped_storage() in self._unwritten and x is not call.arguments.get("noise"):
                    self._write(x, uniform(MIXED)).mixed_by = "a custom kernel"

    def _note_view(self, call: Operation, x: Tensor) -> None:
        shape = tuple(call.inputs[0].shape)
        if call.name in ("view", "unsafe_view") and shape[:1] == (self._rows,) and x.dim():
            self.views.add(View(shape[1:], len(x), self._rows))

    def _note_number(self, number: float, *, is_count: bool) -> None:
        """Remember a statistic that the script has in Python, unless a constant could equal it by chance."""
        if is_count and number > self._rows:
            self._counted.add(number)
        if float(f"{number:.4g}") != number:
            self._statistics.add(number)

    def _note_gathered(self, call: Operation) -> None:
        for x in call.inputs[:-1]:
            self._write(x, uniform(MIXED)).mixed_by = call.name

    def _follow_constant(self, call: Operation, x: Tensor, sources: list[_Record]) -> None:
        """Noise and data from Python belong to the samples, if there is a row for each."""
        is_new = call.name in _NEW_DATA
        if is_new or torch.Tag.nondeterministic_seeded in call.operation.tags or any(one.is_data for one in sources):
            self._write(x, uniform(NONE)).is_data = True
        kind = (call.name, x.dim(), x.dtype)
        if is_new and x.dim() and len(x) == self._rows and (self._may_guess or kind in self.new_data):
            self.new_data.add(kind)
            self.label_rows(x)
            self._find(x).is_from_loop = call.name == "lift_fresh" and not points.MODULE_CALL.is_running

    def label_rows(self, x: Tensor, dim: int = 0) -> None:
        """Take each row of a tensor for a part of one sample."""
        if not self.has_samples(x):
            self._write(x, label_samples(torch.arange(x.shape[dim], device="cpu") % self.samples, dim, x.dim()))

    def has_samples(self, x: Tensor) -> bool:
        return self._find(x).labels is not None

    def has_made(self, x: Tensor) -> bool:
        """Return whether the making of a tensor was seen."""
        return x.untyped_storage() in self._made

    def _follow_samples(self, call: Operation, x: Tensor, sources: list[_Record]) -> None:
        labels, cause = self._label(call, x)
        earlier = next((one.mixed_by for one in sources if one.mixed_by), "")
        mixed_by = (earlier or cause) if is_mixed(labels) else ""
        other = call.arguments.get("other")
        if call.name == "div" and not earlier and isinstance(other, (int, float)) and not other % self._rows:
            self.divisors.add((other, self._rows))
        mark = Mark(
            mixed_by,
            self._count_items(call) if mixed_by and not earlier else (),
            is_selected=_selects(call) or any(one.is_selected for one in sources),
            is_from_loop=any(one.is_from_loop for one in sources),
            is_in_model=points.MODULE_CALL.is_running,
            has_statistic=self._has_statistic(call),
            has_count=self._is_count(call.arguments.get("other")),
        )
        is_count = bool(mixed_by) and self._counts(call, is_first=not earlier)
        if not (_makes_storage(call.operation) or self.has_made(x) or self._find(x).is_data):
            self.longest_table = max([self.longest_table, *find_base(x).shape])
        record = self._write(x, labels)
        record.is_from_loop = mark.is_from_loop
        record.mixed_by = record.mixed_by or mixed_by
        record.is_data = True
        record.is_from_model |= any(one.requires_grad or self._find(one).is_from_model for one in call.inputs)
        record.is_selected = mark.is_selected
        record.is_count = is_count
        self._unmarked.append((x, mark))

    def _label(self, call: Operation, x: Tensor) -> tuple[Tensor, str]:
        """Return the labels of a result, and what to blame if they are mixed."""
        if any(not one.numel() for one in call.inputs) and call.name.startswith("index_"):
            return self.read(call.inputs[0]), call.name
        labels = label_result(call, x)
        if is_elementwise(call):
            if any(isinstance(one, float) and one in self._statistics for one in call.arguments.values()):
                return uniform(MIXED), "item"
            if self._may_guess and any(self._differs_by_position(one, labels) for one in call.inputs if one is not x):
                return uniform(MIXED), "a value for each position in the batch"
        return labels, call.name

    def _differs_by_position(self, x: Tensor, labels: Tensor) -> bool:
        if self._find(x).is_data or not x.is_floating_point() or labels.numel() != self._rows:
            return False
        dims = [dim for dim in range(-x.dim(), 0) if labels.shape[dim] == x.shape[dim] > 1]
        return any(not torch.allclose(x, x.narrow(dim, 0, 1), atol=_EPSILON) for dim in dims)

    def _count_items(self, call: Operation) -> tuple[int, ...]:
        """Return nothing if an element of the input meets that of another sample before they are added up."""
        first, *others = call.inputs
        labels = self.read(first)
        if call.name.startswith("nll_loss"):
            labels = merge(labels, self.read(others[0]).unsqueeze(1))
        labels = merge(labels, *(self.read(x) for x in others if x.shape == first.shape))
        counts = labels.flatten().bincount(minlength=self._fewest + 1)
        return () if is_mixed(labels) else tuple(counts[1:].tolist())

    def _has_statistic(self, call: Operation) -> bool:
        other = call.arguments.get("other")
        if isinstance(other, float) and other in self._statistics:
            return True
        return any(not x.requires_grad and self._find(x).labels is not None for x in call.inputs)

    def _is_count(self, value: object) -> bool:
        if isinstance(value, Tensor):
            return value.numel() == 1 and not value.requires_grad and self._find(value).is_count
        return isinstance(value, (int, float)) and value in self._counted

    def _counts(self, call: Operation, *, is_first: bool) -> bool:
        """Return whether a mixed result is a sum over the samples. It may be scaled, or guarded against zero."""
        if is_first:
            return call.name in ("sum", "count_nonzero")
        if not all(self._find(x).is_count for x in call.inputs):
            return False
        other: Any = call.arguments.get("other")
        if call.name == "add":
            return isinstance(other, Tensor) or abs(other) <= _EPSILON
        if call.name in ("clamp", "clamp_min"):
            return call.arguments.get("max") is None and bool(call.arguments["min"] <= 1)
        return call.name in ("sum", "to_copy", "clone", "mul", "div") and len(call.inputs) == 1

    def _may_have_record(self, x: object) -> bool:
        if isinstance(x, Tensor):
            return is_dense(x) and (x.untyped_storage() in self._records or x.untyped_storage() in self._unwritten)
        return isinstance(x, (list, tuple))

    def _find(self, x: Tensor) -> _Record:
        return (self._records.get(x.untyped_storage()) if is_dense(x) else None) or _Record()

    def read(self, x: Tensor) -> Tensor:
        labels = self._find(x).labels
        return uniform(NONE, x.dim()) if labels is None else labels.read(x)

    def _write(self, x: Tensor, labels: Tensor) -> _Record:
        storage = x.untyped_storage()
        record = self._records.setdefault(storage, _Record())
        if record.labels is None and labels.any():
            record.labels = StorageLabels(storage.nbytes())
        if record.labels is not None:
            record.labels.write(x, labels)
        return record


def is_dense(x: Tensor) -> bool:
    return has_storage(x) and not x.is_nested and x.numel() > 0


@cache
def _is_arithmetic(operation: Any) -> bool:
    return torch.Tag.pointwise in operation.tags and torch.Tag.nondeterministic_seeded not in operation.tags


@cache
def _makes_storage(operation: Any) -> bool:
    return name_operation(operation) == "lift_fresh" or not (operation.is_view or is_mutating(operation))


def _is_view(call: Operation) -> bool:
    is_undeclared = call.name.startswith(("unsafe_view", "unsafe_split"))
    return call.operation.is_view or is_undeclared or torch.Tag.inplace_view in call.operation.tags


def _selects(call: Operation) -> bool:
    has_mask = call.name == "index" and any(x.dtype == torch.bool for x in call.inputs[1:])
    return has_mask or call.name in ("nonzero", "masked_select")
