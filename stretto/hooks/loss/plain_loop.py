"""Decides whether the slices of a plain loop are filled, and notices what only its later steps can show."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from ..data.passes import Pass
from ..data.rank_data import RankData
from ..data.slice_loading import Filler
from ..filling.guards import Guards
from ..filling.layouts import Layout, fill_up, take_samples
from ..filling.loop import Filling
from ..filling.rows import Fill
from ..filling.whole_values import WholeValues
from ..intercept import points
from ..intercept.patch import Function
from ..shared.features import Feature
from ..shared.reasons import Cause, because
from ..shared.torch_internals import count_ranks
from .findings import Findings
from .loop_test import LoopTest
from .schedule import Schedule
from .trace import Trace

_ROUNDING: Final = 1e-4


class PlainLoop:
    """The filled slices of one rank.

    Args:
        is_plain: returns whether the script runs its own loop, without an adapter.
        gather: returns the texts of all machines at a place.
        allows_short: whether the user has asked for slices, so that they are cut even if they cannot be filled.
    """

    def __init__(
        self,
        data: RankData,
        is_plain: Callable[[], bool] = lambda: False,
        gather: Callable[[str, str], list[str]] = lambda _, own: [own],
        values: WholeValues | None = None,
        *,
        allows_short: bool = False,
    ) -> None:
        self._slices = data.slices
        self._controller = data.controller
        self._progress = data.progress
        self._gather = gather
        self._tests_next_epoch = False
        self._misfits: set[str] = set()
        self.allows_short = allows_short
        self.is_plain = is_plain
        self.filling = Filling(values or WholeValues())
        self.filling.values.count_items_of_loss = self._count_items_of_loss
        self.test = LoopTest(data, self.filling, allows_short=allows_short)

    def _count_items_of_loss(self) -> float | None:
        return None if (tokens := self._controller.work.tokens) is None else tokens.own

    def is_filled(self, findings: Findings) -> bool:
        """Return whether this training gets no short slices. It never changes from filled ones to those."""
        is_short = self.allows_short and (findings.fill_obstacle or findings.obstacle) and not findings.has_filled
        return self.is_plain() and not is_short

    def find_obstacle(self, findings: Findings) -> str:
        """Return why its batches must stay whole. Short slices that the user has asked for need no comparison."""
        is_strict = self.is_filled(findings) or not self.allows_short
        return findings.obstacle or (findings.fill_obstacle if is_strict else "")

    def list_fills(self) -> dict[Any, Filler]:
        found = {}
        for source, layout in self.filling.layout.batches.items():
            loads_whole = self.filling.layout.keeps_padding.get(source, False)
            found[source] = Filler(partial(_fill_from_batch if loads_whole else _fill_slice, layout), loads_whole)
        return found

    @property
    def _can_gather(self) -> bool:
        """Of several ranks, only one may read its loss."""
        controller = self._controller
        return controller.all_reduce.is_needed and controller.syncs.has_synced and count_ranks() == 1

    def on_filled_batch(
        self, current: Pass, content: object, fill: Fill, findings: Findings, doubt: Callable[[str], None]
    ) -> None:
        def on_overruled(is_not_finite: bool) -> None:
            if not is_not_finite or (findings.has_masks and findings.has_inner_terms):  # (it may have had no token)
                doubt("its loop decides by a value that has differed among the slices of a batch")

        findings.has_filled = True
        layout = self.filling.layout
        values = self.filling.values
        guards = None
        if self._can_gather and not self._controller.orders.has_whole_steps:
            guards = Guards(layout.guards, self._slices.latest or 0.0, self._gather, on_overruled, values.is_whole_loss)
            own = self._slices.find_own_rows(current)
            rows = layout.batches.get(current.source, False)
            values.count_items = findings.count_items
            values.begin_batch(rows, content, fill, own, findings.passes, has_masks=findings.has_masks)
        elif self._controller.all_reduce.is_needed and count_ranks() > 1:
            self._controller.training.note_estimates("each machine has several ranks")
        self.filling.begin(fill, current, guards)

    def end_batch(self) -> None:
        self.filling.end()
        self.filling.values.end_batch(is_last=False)
        self.test.end_batch()

    def needs_test(self, current: Pass, findings: Findings) -> bool:
        """A new loader does. So does the second epoch, which may read what the first has left."""
        if self._tests_next_epoch and findings.has_filled and current is not self._progress.leading:
            self._tests_next_epoch = False
            return True
        return current.source.trains and current.source not in self.filling.layout.batches

    def check_pass(self, findings: Findings, schedule: Schedule, doubt: Callable[[str], None]) -> None:
        """A module that has computed all rows has counted some samples more often than others, or has mixed them."""
        filled = self.filling.batch
        if filled is None or self._controller.orders.is_fast_forwarding or (filled.has_cut and not filled.misfit):
            return
        if filled.misfit or not filled.fill.is_even or findings.has_inner_terms:
            doubt(f"{filled.misfit or 'its model'} has got other inputs than the repeated samples of a slice")
        if filled.misfit not in self._misfits:
            self._misfits.add(filled.misfit)
            schedule.request()
        elif filled.misfit and not (schedule.is_due or findings.has_python_data_in_loop):
            findings.fill_obstacle = "its loop sometimes changes the rows of a batch, as mixup does"

    def watch_compiled(self) -> None:
        """A test runs compiled functions eagerly. Afterward, they may hide the calls of the model."""
        self.filling.observe = self._on_visible_call

    def _on_visible_call(self, proceed: Function, module: nn.Module, args: Any, kwargs: Any) -> Any:
        if torch.is_grad_enabled():
            self.filling.observe = None
        return proceed(module, *args, **kwargs)

    def check_compiled(self, findings: Findings) -> None:
        if self.filling.observe == self._on_visible_call:
            self.filling.observe = None
            findings.fill_obstacle = findings.fill_obstacle or "a compiled function hides the calls of its model"

    def end_test(self, trace: Trace, findings: Findings) -> None:
        self.test.end(findings)
        self._compare_older_tensors(findings)
        self._tests_next_epoch |= bool(findings.older_tensors) and not findings.is_complete
        latest = self._progress.latest
        samples = (latest and latest.source.size) or math.inf
        if tables := [x for x in findings.older_tensors if x.ndim and samples <= len(x) <= 2 * samples]:
            points.STEP_END.set(Feature.RECORDING, self._watch_replay)
        findings.fills_table |= trace.longest_table >= samples
        if tables or findings.fills_table:
            findings.note_table()
        if not self.allows_short:
            findings.fill_obstacle = findings.fill_obstacle or findings.unchecked

    def _watch_replay(self) -> None:
        """A replay would fill the table that the loss reads with the outputs of other weights."""
        if self._controller.orders.is_fast_forwarding:
            self._controller.training.note_deviation(because(Cause.LACKS_STATE, "its table with a row for each sample"))

    def _compare_older_tensors(self, findings: Findings) -> None:
        """A tensor that no tested step has made is no constant: each machine may have made it from its own slices."""
        if not (findings.older_tensors and findings.has_filled and self._can_gather):
            return
        dense = [x for x in findings.older_tensors if x.layout is torch.strided and x.ndim and not x.is_complex()]
        own = [float(x[:: 1 + x.numel() // (1 << 20)].cpu().double().nan_to_num(0, 0, 0).norm()) for x in dense]
        for other in map(json.loads, self._gather("older tensors", json.dumps(own))):
            are_equal = len(own) != len(other) or all(map(partial(math.isclose, rel_tol=_ROUNDING), own, other))
            if not (are_equal or findings.has_python_data_in_loop):
                findings.fill_obstacle = "its loss depends on a tensor from earlier steps that differs by machine"


def _fill_slice(layout: Layout, places: range, size: int, own: Any) -> Any:
    return fill_up(layout, len(places), size, own)


def _fill_from_batch(layout: Layout, places: range, size: int, whole: Any) -> Any:
    own = take_samples(layout, places, size, whole)
    return None if own is None else _fill_slice(layout, places, size, own)
