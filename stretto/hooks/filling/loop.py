"""Gives a model the real rows of a filled batch, and fills its outputs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from threading import get_ident
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn

from ..calls.parking import parked
from ..calls.trees import list_tensors
from ..data.passes import Pass
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..shared.features import Feature
from ..shared.torch_internals import has_parameters, is_in_backward, is_transforming
from ..shared.unrecorded import unrecorded
from .guards import Guards
from .layouts import CallLayout, LoopLayout, fill_up, fits, has_rows, list_rows, map_rows
from .operations import LoopOperations
from .rows import Fill
from .whole_values import WholeValues


class FilledBatch:
    """A filled batch that the loop is computing.

    Attributes:
        of_pass: None if Stretto only repeats the loop's calls.
        has_cut: whether a model has got its real rows.
        misfit: the name of a module that was trained on all rows, if any was.
    """

    def __init__(self, fill: Fill, operations: LoopOperations, of_pass: Pass | None) -> None:
        self.fill = fill
        self.operations = operations
        self.of_pass = of_pass
        self.thread = get_ident()
        self.has_cut = False
        self.misfit = ""

    @property
    def is_left(self) -> bool:
        """Whether the script has left its loop."""
        return self.of_pass is not None and (self.of_pass.finished or self.of_pass.source.is_dropped)


class Filling:
    """The handlers of filled batches. The tests of the loss write ``layout``, ``has_masks`` and ``observe``.

    A call is cut only if its rows really repeat each other. So an evaluation gets true outputs wherever it stands.

    Attributes:
        has_masks: whether the samples may count unequally in a loss.
        observe: gets the calls of a whole batch.
        is_loading: whether a loader runs, in place of the loop.
    """

    def __init__(self, values: WholeValues) -> None:
        self.values = values
        self.layout = LoopLayout()
        self.has_masks = False
        self.observe: Function | None = None
        self.batch: FilledBatch | None = None
        self.is_loading = False
        self._inputs = WeakValueDictionary[int, Tensor]()  # What the models have got since the last batch.

    def install(self) -> None:
        points.MODULE_CALL.set(Feature.FILLING, self._on_module)
        points.NEXT_BATCH.set(Feature.FILLING, self._load)
        points.BEFORE_UPDATE.set(Feature.FILLING, self.pause)
        points.AFTER_SYNC.set(Feature.FILLING, self.await_noise)
        points.EPOCH_END.set(Feature.FILLING, self._end_pass)

    def begin(self, fill: Fill, current: Pass | None = None, guards: Guards | None = None) -> None:
        self.end()
        self.batch = FilledBatch(fill, LoopOperations(self.layout, fill, guards, has_masks=self.has_masks), current)
        self.batch.operations.start()

    def pause(self) -> None:
        """Leave the operations alone until a model is trained on this batch again."""
        if self.batch is not None:
            self.batch.operations.stop()

    def await_noise(self) -> None:
        if self.batch is not None and not points.BACKWARD.is_running:
            self.batch.operations.await_noise()

    def end(self) -> None:
        self.pause()
        self.batch = None

    def _end_pass(self) -> None:
        self.end()
        self.values.end_batch(is_last=True)

    @contextmanager
    def taking_over(self, whole_batch: Any) -> Iterator[None]:
        """Inside, the loop's calls are repeated on this batch, whose outputs the other machines then get."""
        with self.repeating(None), self.values.taking_over(whole_batch) as add_outputs:

            def observe(proceed: Function, module: nn.Module, args: Any, kwargs: Any) -> Any:
                result = proceed(module, *args, **kwargs)
                if known := self.layout.calls.get(module):
                    add_outputs(type(module).__name__, [one.result for one in known], result)
                return result

            self.observe = observe
            yield

    @contextmanager
    def repeating(self, fill: Fill | None) -> Iterator[None]:
        """Inside, the loop's calls are repeated on a batch with this fill, or on one that has none."""
        with assigned(self, "batch", None), assigned(self, "observe", None):
            if fill is not None:
                self.begin(fill)
            try:
                yield
            finally:
                self.end()

    def without_inputs(self, needed: Iterable[object]) -> AbstractContextManager[None]:
        """Inside, the inputs that the loop's variables still have make room for those of a repeated pass."""
        kept = set(map(id, needed))
        return parked([x for x in self._inputs.values() if id(x) not in kept])

    def _load(self, proceed: Function, iterator: Any) -> Any:
        self._inputs.clear()
        batch = self.batch
        was_on = batch is not None and batch.operations.is_on and batch.thread == get_ident()
        if was_on:
            self.pause()
        with assigned(self, "is_loading", True):
            loaded = proceed(iterator)
        if batch is not None and was_on and not batch.is_left:
            batch.operations.start()
        return loaded

    def _on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if self.batch is not None and self.batch.is_left:
            self._end_pass()
        if not (self.batch or self.observe) or self.is_loading or is_in_backward() or is_transforming():
            return proceed(module, *args, **kwargs)
        if not has_parameters(module):  # A loss or a metric is a part of the loop.
            call = partial(proceed, module)
            is_of_loop = self.batch is not None and self.batch.of_pass is not None
            return self.values.call_module(call, module, args, kwargs) if is_of_loop else call(*args, **kwargs)
        self._inputs.update({id(x): x for x in list_tensors((args, kwargs))})
        if (batch := self.batch) is None:
            assert self.observe is not None
            return self.observe(proceed, module, args, kwargs)

        was_on = batch.operations.is_on
        batch.operations.stop()
        with unrecorded:
            result = self._call(batch, module, (args, kwargs), lambda x: proceed(module, *x[0], **x[1]))
        if was_on or (torch.is_grad_enabled() and module.training):
            batch.operations.start(has_outputs=True)
        return result

    def _call(self, batch: FilledBatch, module: nn.Module, arguments: Any, call: Callable[[Any], Any]) -> Any:
        fill = batch.fill
        known = [one for one in self.layout.calls.get(module, ()) if fits(one.arguments, arguments, fill.size)]
        if (layout := next((one for one in known if _can_cut(one, arguments, fill)), None)) is not None:
            result = call(map_rows(lambda rows, x: rows.cut(x, fill), layout.arguments, arguments))
            for one in known:
                if one.arguments == layout.arguments and fits(one.result, result, fill.own):
                    batch.has_cut = True
                    filled = fill_up(one.result, *fill, result)
                    if batch.of_pass is not None:
                        self.values.on_outputs(type(module).__name__, one.result, result, filled)
                    return filled
            del result

        result = call(arguments)
        if batch.of_pass is not None:
            self.values.on_unfollowed_results(result, arguments)
        if all(has_rows(one.arguments) for one in known):
            for x in list_tensors(result):
                if x.grad_fn is not None:
                    x.register_hook(lambda _: setattr(batch, "misfit", type(module).__name__))
        return result


def _can_cut(layout: CallLayout, arguments: Any, fill: Fill) -> bool:
    parts = list(list_rows(layout.arguments, arguments))
    return bool(parts) and all(rows.are_repeated(x, fill) for rows, x in parts)
