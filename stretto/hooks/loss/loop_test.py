"""What a test of the loss adds to its trace: it finds the rows, records the calls, and compares gradients."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import default_collate

from ..calls.forward_pass import ForwardPass, RepeatError, list_devices, list_inputs
from ..calls.recording import Recording
from ..calls.trees import list_tensors, map_leaves
from ..data.passes import Pass
from ..data.rank_data import RankData
from ..filling.layouts import Layout, fits, has_rows, list_rows
from ..filling.loop import Filling
from ..intercept import points
from ..shared.features import Feature
from ..shared.torch_internals import without_modes
from ..shared.unrecorded import unrecorded
from .comparison import INNER_SUM, GradientComparison, MismatchError, ShapeError
from .findings import Findings
from .row_search import DRAWS_AHEAD, NO_ROWS, RowSearch
from .trace import Trace
from .trial_slices import TrialSlices, collate_slices, take_rows
from .weights import Reference

# A loss that has passed a comparison gets another only while all of them have taken less than one of these.
_PART_OF_TIME: Final = 0.005
_FREE_SECONDS: Final = 1.0
_LEAST_IN_SLICE: Final = 4
"""A smaller slice of a compared loss is not cut again, since a model may fail on a single sample."""
_PYTHON_DATA: Final = "values of the batch pass through Python or NumPy"


class _KeptBatch(NamedTuple):
    """A copy of the script's batch on the host. The loop may change its own. A framework's may be a slice."""

    of_pass: Pass
    content: Any
    samples: int
    devices: list[torch.device | None]
    is_whole: bool


class LoopTest:
    """The recordings and the comparisons of one rank. ``allows_short``: whether slices that cannot be filled are cut.

    Attributes:
        forward: the calls of the latest whole batch of a test, if that had one backward pass and they can be repeated.
    """

    def __init__(self, data: RankData, filling: Filling, *, allows_short: bool) -> None:
        self._data = data
        self._filling = filling
        self._allows_short = allows_short
        self._search: RowSearch | None = None
        self._recording: Recording | None = None
        self._closed: Recording | None = None
        self._batch: _KeptBatch | None = None
        self._may_fill = False
        self._updates = self._updates_before_pass = 0  # Since the batch.
        self._steps: dict[int, int] = {}  # That of each trained batch of the present test, by its number.
        self._batches = 0
        self._awaits_closure = False  # Whether optimizer.step() has begun before the backward pass of its batch.
        self._own_loss: float | None = None  # The all-reduce replaces it in the script's tensor.
        self._begun = time.monotonic()
        self._seconds = 0.0
        self.forward: ForwardPass | None = None

    @property
    def accumulates(self) -> bool:
        """Whether the present test has seen backward passes for two batches of one step."""
        return len(set(self._steps.values())) < len(self._steps)

    def begin_batch(
        self, trace: Trace, current: Pass, content: Any, samples: int, *, may_fill: bool, is_whole: bool
    ) -> None:
        """Call it for each batch that the trace has labeled. Only a plain loop ``may_fill`` its slices."""
        self.end_batch()
        points.BEFORE_UPDATE.set(Feature.RECORDING, self._before_update)
        points.BEFORE_CLOSURE.set(Feature.RECORDING, self._before_closure)
        points.AFTER_SYNC.set(Feature.RECORDING, self._resume)
        with without_modes():
            inputs = list_inputs(content)
            self._may_fill = may_fill
            self._search = self._search or RowSearch(trace, self._filling)
            trace.observe = self._search.on_operation
            self._filling.install()
            self._filling.observe = self._search.on_module
            self._search.on_batch(current.source, content, samples)
            layout = self._filling.layout.batches[current.source]
            if is_whole or _has_only_rows(layout, content):
                with suppress(Exception):  # (a container of the script may refuse to be copied)
                    kept = map_leaves(lambda x: x.to("cpu", copy=True) if isinstance(x, Tensor) else x, content)
                    self._batch = _KeptBatch(current, kept, samples, list_devices(inputs), is_whole)
        self._recording = Recording(inputs, lambda: self._filling.is_loading and self._batches in self._steps)
        self._batches += 1
        self._updates = 0

    def end_batch(self) -> None:
        self._closed = self._recording or self._closed
        if self._closed is not None:
            self._closed.close()
        self._recording = self._batch = None

    def on_step(self) -> None:
        if self._search is not None:
            self._search.on_step(has_all_passes=self._data.controller.work.plan is None)

    def end(self, findings: Findings) -> None:
        self.end_batch()
        if self._search is not None and self._may_fill:
            findings.fill_obstacle = findings.fill_obstacle or self._search.obstacle
        self._search = self._filling.observe = None
        self._steps = {}

    def _before_update(self) -> None:
        self._updates += 1
        if self._recording is None:
            self.end_batch()
        else:
            self._recording.is_paused = True

    def _before_closure(self) -> None:
        """The update comes only after the backward pass."""
        if self._recording is not None and self._batches not in self._steps:
            self._updates -= 1
            self._resume()
            self._awaits_closure = True

    def _resume(self) -> None:
        self._awaits_closure = False
        if self._recording is not None:
            self._recording.is_paused = False

    @contextmanager
    def backward(self, loss: object) -> Iterator[None]:
        """Surround the script's backward pass and :meth:`examine` with it."""
        self._updates_before_pass = self._updates
        if self._search is not None:
            self._search.on_backward(loss)
        if self._recording is not None:
            self._recording.is_paused = True
            with without_modes(), unrecorded:
                self._own_loss = loss.item() if isinstance(loss, Tensor) and loss.numel() == 1 else None
            self._steps.setdefault(self._batches, self._data.controller.counter.global_step)
        try:
            yield
        finally:
            if self._awaits_closure:
                self._before_update()
            else:
                self._resume()

    def examine(self, findings: Findings, loss: Tensor, reference: Reference, ordinal: int) -> None:
        """Note in ``findings`` and in the ``reference`` of this loss what slices would do to its gradient."""
        if self._recording is None:  # A test of a slice. A takeover checks whether the earlier calls still fit.
            return
        self.forward = None
        if self._search is not None and self._may_fill:
            inner_sum = INNER_SUM if reference.may_have_inner_sum else ""
            findings.fill_obstacle = findings.fill_obstacle or self._search.obstacle or inner_sum
            self._filling.has_masks |= reference.may_have_masks
        begun = time.monotonic()
        try:
            forward = self._recording.find_pass(loss)
            self.forward = forward if self._may_fill and forward.uses_batch and not ordinal else None
            findings.note_python_numbers(reference, forward.python_numbers)
            findings.older_tensors += [x for x in forward.older_tensors if not x.requires_grad]
            is_needed = reference.unchecked or findings.has_python_data_in_loop
            batch = self._batch
            if batch is not None and (is_needed or self._may_be_padded(batch) or self._may_compare_again(batch)):
                self._compare(findings, forward, loss, ordinal, batch)
                reference.unchecked = ""
        except MismatchError as error:
            # The script's own code has just run on a slice, so only the recording can be at fault for that.
            is_of_recording = isinstance(error, ShapeError) and self._batch is not None and not self._batch.is_whole
            if reference.unchecked or not is_of_recording:
                reference.unchecked = str(error)
                findings.fill_obstacle = findings.fill_obstacle or str(error)
        except Exception as error:  # (the script's own code may raise anything)
            is_explained = isinstance(error, RepeatError)
            if reference.unchecked or (is_explained and loss.isfinite() and loss):
                cause = error if is_explained else f"its forward pass raises {type(error).__name__} when it is repeated"
                reference.unchecked = f"its gradients could not be checked: {cause}"
        self._seconds += time.monotonic() - begun

    def _may_be_padded(self, batch: _KeptBatch) -> bool:
        """Return whether a loop with padded batches has a new dataset.

        Its slices keep the padding of their batches only after a comparison.
        """
        known = self._filling.layout.keeps_padding
        return any(known.values()) and batch.of_pass.source not in known

    def _may_compare_again(self, batch: _KeptBatch) -> bool:
        is_cheap = self._seconds < max(_FREE_SECONDS, _PART_OF_TIME * (time.monotonic() - self._begun))
        return is_cheap and not self.accumulates and (batch.is_whole or batch.samples >= _LEAST_IN_SLICE)

    def _compare(self, findings: Findings, forward: ForwardPass, loss: Tensor, ordinal: int, batch: _KeptBatch) -> None:
        assert self._search is not None
        layout = self._filling.layout.batches[batch.of_pass.source]
        if self._updates > self._updates_before_pass:
            raise RepeatError("its optimizer steps inside the backward pass")
        if findings.has_python_data_in_loop:
            raise RepeatError(_PYTHON_DATA)
        if findings.fill_obstacle and not self._allows_short:
            raise RepeatError(findings.fill_obstacle)
        if not has_rows(layout):
            raise RepeatError(NO_ROWS)
        if self._search.has_earlier_inputs and not self._may_fill:  # (the comparison would not cut those)
            raise RepeatError(DRAWS_AHEAD)

        match = partial(findings.match, ordinal=ordinal)
        comparison = GradientComparison(forward, loss, batch.devices, self._filling, match)
        with comparison.prepared(batch.content, None if self._updates else self._own_loss):
            trial = take_rows(batch.content, layout, batch.samples)
            collated = self._collate_anew(batch, layout)
            has_other_sizes = collated is not None and collated.has_other_shapes(layout)
            if self._may_fill and collated is not None and collated.has_other_numbers(layout):
                raise MismatchError("its collate_fn returns a number that depends on the size of the batch")
            trial = collated if collated and has_other_sizes else trial
            fills = self._may_fill and not findings.fill_obstacle
            keeps_padding = self._filling.layout.keeps_padding
            if fills and has_other_sizes and keeps_padding.get(batch.of_pass.source, True):
                keeps_padding[batch.of_pass.source] = _may_keep_padding(comparison, trial, layout)
            try:
                comparison.compare(trial, layout if fills else None, may_resize=has_other_sizes)
                if fills and not self._allows_short and ordinal not in findings.pass_seconds:
                    findings.pass_seconds[ordinal] = comparison.time_slice(trial, layout)
            except MismatchError as error:
                if not (fills and self._allows_short):
                    raise
                findings.fill_obstacle = str(error)
                comparison.compare(trial, None, may_resize=True)
            findings.ignores_padding |= has_other_sizes

    def _collate_anew(self, batch: _KeptBatch, layout: Layout) -> TrialSlices | None:
        """Return the slices that the script's collator makes. They may have less padding than rows of the batch."""
        loader = batch.of_pass.find_loader()
        is_complete = batch.is_whole and batch.samples == self._data.slices.count_indices(batch.of_pass)
        if loader is not None and loader.collate_fn is not default_collate and is_complete:
            with suppress(Exception), without_modes():  # (it may need the GPU)
                found: TrialSlices | None = self._data.load_whole_batch(batch.of_pass, collate=collate_slices)
                if found is not None and found.samples == batch.samples and fits(layout, found.whole, batch.samples):
                    return found
        if not _has_only_rows(layout, batch.content):
            raise MismatchError("a tensor of its batch has no row for each sample")
        return None


def _may_keep_padding(comparison: GradientComparison, collated: TrialSlices, layout: Layout) -> bool:
    """Return whether rows of the whole batch can serve as slices.

    They cannot if the collator sorts the samples, or if the script trims a tensor to the longest sample. Only slices
    that lack the longest sample of each tensor show that.
    """
    if not (collated.narrows_all and collated.keeps_order(layout)):
        return False
    try:
        comparison.compare(take_rows(collated.whole, layout, collated.samples), layout, may_resize=False)
    except MismatchError:
        return False
    return True


def _has_only_rows(layout: Layout, batch: Any) -> bool:
    return len(list_tensors([x for _, x in list_rows(layout, batch)])) == len(list_tensors(batch))
