"""Reads from a trace where the samples are: in the batch, in the calls of the model, and in the loop's operations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final, Literal, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor, nn

from ..calls.forward_pass import list_inputs
from ..calls.trees import leaves, list_children, list_tensors
from ..filling.guards import READ, ReadCounter, is_check
from ..filling.layouts import CallLayout, Layout, has_rows
from ..filling.loop import Filling
from ..filling.operations import identify_count, identify_draw
from ..filling.rows import ANY, Rows, count_items
from ..intercept import points
from ..intercept.patch import Function
from ..shared.torch_internals import has_saving_hooks, is_in_backward, is_in_custom_function, without_modes
from ..shared.unrecorded import unrecorded
from .labels import DISTINCT, NONE, is_mixed
from .rules import Operation
from .trace import Trace, is_dense

_MOST_GUARDS: Final = 4
DRAWS_AHEAD: Final = "its loop draws batches ahead, or from several loaders"
NO_ROWS: Final = "its batches have no row for each sample"
_Place = Literal["batch", "arguments", "outputs"]


class _Number(NamedTuple):
    """A statistic of the batch that the loop has read."""

    key: object
    storage: object
    requires_grad: bool


class RowSearch:
    """The search of one test. It adds what it finds to the layout of ``filling``.

    Attributes:
        obstacle: why the loop's batches cannot be filled, as a clause; empty if nothing was found.
        has_earlier_inputs: whether a model has got samples of another batch since the latest one.
    """

    def __init__(self, trace: Trace, filling: Filling) -> None:
        self._trace = trace
        self._filling = filling
        self._layout = filling.layout
        self._samples = 0
        self._lists: dict[int, Any] = {}  # Those of the batch, such as its texts.
        self._inner = WeakSet[Any]()  # The storages with samples that a model has made, and has not returned.
        self._returned = WeakSet[Any]()  # Those that it has returned, with samples or without.
        self._latest = WeakSet[Any]()  # Those that follow from the latest batch.
        self._draws = Counter[object]()
        self._reads = ReadCounter()
        self._batches = 0
        self._guards: dict[int, dict[object, float]] = {}  # For each batch that has trained.
        self._pending: dict[object, float] = {}
        self._numbers: list[_Number] = []
        self._has_checked = False  # Since the last read.
        self._is_in_forward = False
        self._computed: int | None = None  # The batch of this step's latest forward pass.
        self._trained: int | None = None  # That of its latest backward pass.
        self._may_guess = False
        self.obstacle = ""
        self.has_earlier_inputs = False

    def _refuse(self, obstacle: str) -> None:
        self.obstacle = self.obstacle or obstacle

    def on_batch(self, source: object, batch: Any, samples: int) -> None:
        self._samples = samples
        self._lists = {id(x): x for x in list_inputs(batch) if not isinstance(x, Tensor)}
        self._latest = WeakSet(_list_storages(batch))
        self._draws = Counter()
        self._reads = ReadCounter()
        self._pending = {}
        self._numbers = []
        self._batches += 1
        self.has_earlier_inputs = False
        self._is_in_forward = True
        self._layout.batches[source] = layout = self._find_layout(batch, "batch")
        if not has_rows(layout):
            self._refuse(NO_ROWS)

    def on_backward(self, loss: object) -> None:
        """Keep what has led here. A guard is a read that each batch has, unlike the print of every hundredth loss."""
        self._is_in_forward = False
        if isinstance(loss, Tensor) and self._trace.has_samples(loss):
            self._check_latest(self._computed)
            self._trained = self._batches
        self._layout.draws |= self._draws
        # Of the numbers, only one is compared: the loss, or else the last one with a gradient.
        of_loss = [one for one in self._numbers if isinstance(loss, Tensor) and one.storage is loss.untyped_storage()]
        if last := of_loss or [one for one in self._numbers if one.requires_grad]:
            self._pending[next(one.key for one in self._numbers if one.storage is last[-1].storage)] = 0.0
        self._numbers = []
        (latest := self._guards.setdefault(self._batches, {})).update(self._pending)
        self._pending = {}
        common = [(key, value) for key, value in latest.items() if all(key in one for one in self._guards.values())]
        self._layout.guards = dict(common[:_MOST_GUARDS])

    def on_step(self, *, has_all_passes: bool) -> None:
        """``has_all_passes``: whether no other machine has computed a micro-batch in this one's place."""
        if has_all_passes:
            self._check_latest(self._trained)
        self._computed = self._trained = None

    def _check_latest(self, batch: int | None) -> None:
        """A batch that is drawn between a forward pass and its update would be cut and filled for the wrong step."""
        if batch not in (None, self._batches):
            self._refuse(DRAWS_AHEAD)

    # The calls of a model

    def on_module(self, proceed: Function, module: nn.Module, args: Any, kwargs: Any) -> Any:
        with without_modes(), unrecorded:
            inputs = [x for x in list_tensors((args, kwargs)) if self._has_rows(x)]
            is_of_step = self._is_in_forward or (torch.is_grad_enabled() and module.training)
            if is_of_step and inputs:
                self._check_call(inputs)
                self._computed = self._batches
            self._may_guess = bool(inputs)  # (not in an evaluation)
            arguments: Layout = {
                0: {place: self._find_layout(x, "arguments") for place, x in enumerate(args)},
                1: self._find_layout(kwargs, "arguments"),
            }
            is_recorded = has_rows(arguments) or (torch.is_grad_enabled() and module.training)
        result = proceed(module, *args, **kwargs)
        self._is_in_forward = is_of_step
        with without_modes(), unrecorded:
            self._inner -= _list_storages(result)
            self._returned |= _list_storages(result)
            found = CallLayout(arguments, has_rows(arguments) and self._find_layout(result, "outputs"))
        if is_recorded and found not in (known := self._layout.calls.setdefault(module, [])):
            known.append(found)
        return result

    def _check_call(self, inputs: list[Tensor]) -> None:
        if any(x.untyped_storage() not in self._latest for x in inputs):
            self.has_earlier_inputs = True
            self._refuse(DRAWS_AHEAD)
        if has_saving_hooks() or is_in_custom_function():
            self._refuse("it checkpoints activations outside its model")

    def _find_layout(self, tree: Any, place: _Place) -> Layout:
        if isinstance(tree, Tensor):
            return self._find_tensor_layout(tree, place)
        if count_items(tree) == self._samples and self._has_item_for_each(tree, place):
            return Rows()
        if (children := list_children(tree)) is not None:
            return {key: self._find_layout(child, place) for key, child in children}
        if place == "outputs" and type(tree) is int:
            self._refuse("its model returns a count")
        return False

    def _has_item_for_each(self, items: Any, place: _Place) -> bool:
        for number, item in enumerate(items):
            for x in list_tensors(item):
                labels = self._trace.read(x)
                if x.requires_grad or not ((labels == NONE) | (labels == number % DISTINCT + 1)).all():
                    return False
        if place == "arguments" and not (self._may_guess or id(items) in self._lists):
            return False
        return place == "batch" or any(x is not None for x in leaves(items))

    def _find_tensor_layout(self, x: Tensor, place: _Place) -> Layout:
        labels = self._trace.read(x)
        if not labels.any():
            return self._guess_rows(x, place) or True
        if is_mixed(labels):
            if place == "outputs" and not x.is_floating_point():
                self._refuse("its model returns a count")
            return True
        if (rows := self._find_rows(x, is_fixed=place == "batch")) is None:
            self._refuse(f"the samples cannot be found in the {place} of its model")
        return rows or True

    def _guess_rows(self, x: Tensor, place: _Place) -> Rows | None:
        """A first hidden state, and noise that a model returns, depend on no sample. The comparison checks this."""
        if not (self._may_guess and is_dense(x)) or x.requires_grad or self._samples not in x.shape:
            return None
        dim = x.shape.index(self._samples)
        if place == "arguments":
            return Rows(x.ndim, dim) if (x == x.narrow(dim, 0, 1)).all() else None
        return Rows(x.ndim) if place == "outputs" and not dim and self._trace.has_made(x) else None

    def _find_rows(self, x: Tensor, *, is_fixed: bool = False) -> Rows | None:
        """Return None unless the samples follow each other along one dimension."""
        labels = self._trace.read(x)
        numbers = (torch.arange(self._samples, device="cpu") % DISTINCT + 1).byte()[:, None]
        for dim, outer, inner in _list_arrangements(labels.shape, self._samples):
            arranged = labels.movedim(dim, -1).unflatten(-1, (outer, self._samples, inner))
            if ((arranged == numbers) | (arranged == NONE)).all():
                if is_fixed or outer == inner == 1:
                    return Rows(x.ndim, dim, outer, inner)
                return Rows(x.ndim, dim, ANY, 1) if inner == 1 else Rows(x.ndim, dim, outer, ANY)
        return None

    def _has_rows(self, x: Tensor) -> bool:
        labels = self._trace.read(x)
        return bool(labels.any()) and not is_mixed(labels)

    # The other operations

    def on_operation(self, call: Operation, args: Any, result: Any) -> None:
        if self._filling.is_loading:
            return
        is_in_loop = not (points.MODULE_CALL.is_running or is_in_backward())
        if is_in_loop and (draw := identify_draw(call.name, result, self._samples)):
            self._draws[draw] += 1
            self._trace.label_rows(result, draw[0].dim)
        elif is_in_loop and self._is_in_forward:
            self._watch_forward(call, args, result)
        inputs = {x.untyped_storage() for x in call.inputs if self._trace.has_samples(x)}
        outputs = {x.untyped_storage() for x in list_tensors(result) if self._trace.has_samples(x)}
        is_new = call.name == "lift_fresh" or torch.Tag.nondeterministic_seeded in call.operation.tags
        if all(one in self._latest for one in inputs - outputs) and (inputs - outputs or is_new):
            self._latest |= outputs
        if points.MODULE_CALL.is_running:
            self._inner |= outputs - inputs
        elif is_in_loop and inputs:
            self._check_operation(call)

    def _check_operation(self, call: Operation) -> None:
        with_rows = [x for x in call.inputs if self._has_rows(x)]
        if any(x.untyped_storage() in self._inner for x in with_rows):
            self._refuse("its loop uses activations that the model does not return")
        weights = [x for x in call.inputs[call.name == "copy" :] if x.requires_grad and not self._trace.has_samples(x)]
        if not (with_rows and weights and torch.is_grad_enabled()):
            return
        if any(storage in self._returned for storage in _list_storages(weights)):
            self._refuse("it trains a model on inputs that are not from the batch, as from a replay buffer")
        else:
            self._refuse("it uses weights outside the call of a module, as after model.forward(x) in place of model(x)")

    def _watch_forward(self, call: Operation, args: Any, result: Any) -> None:
        if call.name == READ:
            key = self._reads.identify(result)
            if type(result) is float and is_mixed(self._trace.read(args[0])):
                self._numbers.append(_Number(key, args[0].untyped_storage(), args[0].requires_grad))
            elif type(result) is bool and self._has_checked and is_mixed(self._trace.read(args[0])):
                self._pending[key] = result
            self._has_checked = False
        elif is_check(call.name, args):
            self._has_checked = True
        elif (found := identify_count(call.name, args, result)) and (rows := self._find_rows(found[1])):
            self._layout.counts[found[0]] = rows


def _list_storages(tree: Any) -> set[Any]:
    return {x.untyped_storage() for x in list_tensors(tree) if is_dense(x)}


def _list_arrangements(shape: torch.Size, samples: int) -> Iterator[tuple[int, int, int]]:
    for dim, length in enumerate(shape):
        others = 0 if length % samples else length // samples
        yield from ((dim, outer, others // outer) for outer in range(1, others + 1) if not others % outer)
