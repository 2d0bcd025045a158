"""Tests the loss of a rank, and tells its loaders whether they may cut slices."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from threading import get_ident
from typing import Any

from torch import Tensor
from torch.optim import LBFGS

from ..data.lazy_batches import LazyBatch
from ..data.passes import Pass
from ..data.rank_data import RankData
from ..data.slices import LossVerdict
from ..data.sources import Source
from ..filling.rows import Fill
from ..intercept import points
from ..intercept.patch import Function, assigned
from ..shared.features import Feature
from ..shared.shortcuts import LOSS_TEST
from ..shared.torch_internals import count_ranks, has_compiled_functions, without_dispatch_modes, without_modes
from ..shared.unrecorded import unrecorded
from .batches import Batch, Batches, label_batch
from .findings import Findings
from .plain_loop import PlainLoop
from .schedule import TESTED_STEPS, Schedule
from .short_slices import ShortSlices
from .terms import ObstacleError
from .trace import Trace
from .watcher import Watcher
from .weighing import LEAST_FOR_BATCH_NORM, Weighing
from .weights import Reference


class LossCheck:
    """The tests of one rank. ``is_forced``: whether the user has asked for slices, whatever the loss.

    A plain ``loop`` is tested on whole batches, and a framework on whatever it gets. Inside ``untimed()``, the time
    does not count as that of a step.
    """

    def __init__(
        self,
        data: RankData,
        say: Callable[[str], None],
        loop: PlainLoop | None = None,
        untimed: Callable[[], AbstractContextManager[None]] = nullcontext,
        *,
        is_forced: bool,
    ) -> None:
        self._loop = loop or PlainLoop(data)
        self._untimed = untimed
        self._slices = data.slices
        self._shortcuts = data.shortcuts
        self._collators = data.collators
        self._controller = data.controller
        self._is_forced = is_forced
        self._batches = Batches()
        self._findings = Findings()
        self._short = ShortSlices(data.controller, data.slices)
        self._weighing = Weighing(data.controller, data.slices, say)
        self._watcher = Watcher()
        self._thread: int | None = None  # The one that has created the optimizer.
        self._ordinal = 0
        self._drawn: dict[int, Callable[[], None]] = {}
        """What begins the recording of each batch of a tested step, by its ``id``."""
        self._schedule = Schedule()
        self._needs_whole_batch = False
        self._announced = ""
        self._is_paused = False
        self._has_sliced = False
        self._publish()

    def install(self, unscale: Callable[[object], object]) -> None:
        """``unscale`` returns a loss as it was before a ``GradScaler`` multiplied it."""

        def backward(proceed: Function, tensors: Any, /, *args: Any, **kwargs: Any) -> None:
            loss = tensors[0] if isinstance(tensors, (list, tuple)) and len(tensors) == 1 else tensors
            with self.backward(unscale(loss)):
                proceed(tensors, *args, **kwargs)

        points.NEW_OPTIMIZER.set(Feature.LOSS_WEIGHTS, self.on_optimizer)
        points.BATCH.set(Feature.LOSS_WEIGHTS, self.on_batch)
        points.MICRO_BATCH.set(Feature.LOSS_WEIGHTS, self._on_micro_batch)
        points.BACKWARD.set(Feature.LOSS_WEIGHTS, backward)
        points.STEP_END.set(Feature.LOSS_WEIGHTS, self.on_step)
        os.register_at_fork(after_in_child=self.after_fork)

    @property
    def _is_needed(self) -> bool:
        training = self._controller.training
        recipe = training.recipe
        if recipe.is_known or not recipe.can_slice or self._findings.obstacle or self._thread is None:
            return False
        if self._controller.orders.has_whole_steps:  # A test still finds the tables that turns or a replay spoil.
            return self._loop.is_plain() and not self._controller.syncs.has_synced
        if self._controller.syncs.has_synced:
            return self._slices.are_cut and not training.is_alone
        return training.division.is_in_lockstep and self._may_get_slices

    def on_optimizer(self, optimizer: object) -> None:
        """A new optimizer may begin another training, whose batches stay whole until its loss is tested."""
        self._thread = get_ident()
        if self._findings.is_complete:
            self._end_test()
            self._findings = Findings()
            self._has_sliced = False
            self._schedule.request()
        if isinstance(optimizer, LBFGS):
            self._findings.obstacle = "L-BFGS decides by the value of the loss"
            self._findings.is_complete = True
        self._publish()

    @property
    def is_watching(self) -> bool:
        return self._watcher.is_watching

    @property
    def has_sums(self) -> bool:
        return self._findings.has_sums

    @property
    def _is_filled(self) -> bool:
        return self._loop.is_filled(self._findings)

    @property
    def _obstacle(self) -> str:
        return self._loop.find_obstacle(self._findings)

    def paused(self) -> AbstractContextManager[None]:
        """Inside, the script computes nothing. A test that is due goes on afterward."""
        self._drop_trace()
        return assigned(self, "_is_paused", True)

    def _drop_trace(self) -> None:
        self._loop.test.end(self._findings)
        self._shortcuts.end(LOSS_TEST)
        self._watcher.trace = None
        self._watcher.update()

    def after_fork(self) -> None:
        self._loop.filling.values.drop()
        self._loop.end_batch()
        self._watcher.trace = None
        self._thread = None

    def on_batch(self, current: Pass, content: object) -> None:
        indices = self._slices.count_indices(current)
        fill = Fill(indices, self._slices.count_rows(current))
        is_in_loop = get_ident() == self._thread
        if indices and is_in_loop:
            self._loop.end_batch()
        if self._is_paused or not indices:
            return
        if self._is_needed and not isinstance(content, LazyBatch):
            self._follow_batch(current, content, fill)
        if fill.own < fill.size and is_in_loop:
            self._loop.on_filled_batch(current, content, fill, self._findings, self._weighing.doubt)

    def _follow_batch(self, current: Pass, content: object, fill: Fill) -> None:
        batch = self._batches.add(current.source, content, fill, self._slices.latest)
        self._has_sliced |= batch.sliced is not None
        is_in_loop = get_ident() == self._thread
        if not is_in_loop:
            self._findings.fill_obstacle = "another thread draws its batches"
        if batch.sliced and (mixing := self._find_mixing(current.source)):
            self._weighing.doubt(mixing)
        if self._is_filled:
            self._plan_whole_test(current, batch)
        else:
            self._watch_short_slices(current, batch)
        if self._schedule.is_due and batch.samples > 1 and self._may_get_slices and not self._schedule.is_postponed:
            self._begin_test()
        if is_in_loop:
            self._end_batch()
            self._watcher.update()
        if (trace := self._watcher.trace) is not None:
            with without_modes():
                trace.add_batch(label_batch(content, batch), batch.samples, fill.own)
            if is_in_loop and self._can_test(trace, batch):
                self._record(trace, current, content, batch)

    def _record(self, trace: Trace, current: Pass, content: object, batch: Batch) -> None:
        is_plain = self._loop.is_plain()
        if batch.sliced is None or not is_plain:
            samples = min(batch.samples, batch.indices)
            begin = partial(self._loop.test.begin_batch, may_fill=is_plain, is_whole=batch.sliced is None)
            begin(trace, current, content, samples)
            if len(self._drawn) < self._controller.training.recipe.micro_batches and not is_plain:
                self._drawn[id(content)] = partial(begin, trace, current, content, samples)

    def _on_micro_batch(self, content: object) -> None:
        """``Trainer`` draws all micro-batches of a step before it computes one."""
        if len(self._drawn) > 1 and id(content) in self._drawn and self._watcher.trace is not None:
            self._drawn[id(content)]()

    def _plan_whole_test(self, current: Pass, batch: Batch) -> None:
        if self._obstacle and self._findings.is_complete:
            self._end_test()
        elif self._loop.needs_test(current, self._findings):
            self._schedule.request(1)
        is_behind = self._controller.orders.is_fast_forwarding
        is_unsuited = batch.sliced is not None or is_behind
        self._schedule.postpone(is_unsuited, holds_slices=not is_behind)
        if is_unsuited and self._watcher.trace is not None:
            self._drop_trace()
        self._publish()

    def _watch_short_slices(self, current: Pass, batch: Batch) -> None:
        if get_ident() == self._thread and not self._controller.training.is_run_by_trainer:
            self._short.on_batch(current, batch)
        if batch.sliced == 0:
            self._weighing.on_dummy_batch(is_in_background=get_ident() != self._thread)
        if batch.sliced and self._findings.may_use_batch_size and not self._short.has_trained:
            self._schedule.request(1)  # The first slice shows whether that is a constant.

    def _begin_test(self) -> None:
        if self._shortcuts.begin(LOSS_TEST):
            self._watcher.trace = self._watcher.trace or Trace(self._findings.new_data)
        else:
            self._findings.obstacle = "it has failed while its loss was tested"
            self._findings.is_complete = True
            self._publish()

    def _find_mixing(self, source: Source) -> str:
        """The trace and the comparison begin behind the collator."""
        if source in self._collators.findings:
            return self._collators.findings[source]
        with self._untimed(), without_modes():
            return self._collators.find_mixing(source)

    @property
    def _may_get_slices(self) -> bool:
        return self._slices.are_cut or self._controller.training.may_lack_micro_batches

    def _end_batch(self) -> None:
        if self._ordinal and self._watcher.trace is not None:
            with without_modes():
                self._watcher.trace.end_batch()
        self._ordinal = 0

    def on_step(self) -> None:
        self._drawn.clear()
        if self._is_paused:
            return
        self._short.on_step()
        self._loop.test.on_step()
        is_whole = self._controller.training.is_alone or self._controller.orders.has_whole_steps
        if is_whole and self._controller.syncs.has_synced:
            self._schedule.request()  # The test is due when slices begin.
            if self._watcher.trace is not None:
                self._drop_trace()
            return
        if self._batches.thread != self._thread:  # (it reads ahead, so its batches do not tell the passes)
            self._ordinal = 0
        if self._schedule.is_due and self._batches.thread is not None:
            if self._schedule.count_step():
                self._end_test()
        elif not self._controller.orders.is_fast_forwarding:
            self._schedule.request_regular(self._controller.counter.current_step)
        self._watcher.update()

    @contextmanager
    def backward(self, loss: object) -> Iterator[None]:
        """Surround each outermost backward pass with it."""
        self._loop.filling.pause()
        with self._watcher.paused(), self._loop.test.backward(loss), ExitStack() as hooks:
            tested = None
            work = self._controller.work
            batch = self._batches.find(self._slices.latest if work.plan is None else work.sliced)
            if batch is not None and self._is_needed:
                with without_modes():
                    tested = self._examine(loss, batch, hooks)
            elif work.plan is None:
                work.weigh_by_count(None)
            yield
            if tested is not None and isinstance(loss, Tensor):
                with self._untimed(), unrecorded, without_dispatch_modes():
                    self._loop.test.examine(self._findings, loss, tested, self._ordinal_of_loss)
            self._weighing.end_pass()
            self._loop.check_pass(self._findings, self._schedule, self._weighing.doubt)
        self._ordinal += 1
        has_failed = self._obstacle if self._findings.is_complete else self._findings.obstacle
        # A compiled model must not run eagerly for longer than it has to.
        is_enough = self._loop.test.accumulates and not self._findings.is_complete and has_compiled_functions()
        if has_failed or is_enough or self._schedule.has_enough_passes:
            self._end_test()
        self._watcher.update()
        self._loop.filling.await_noise()

    @property
    def _ordinal_of_loss(self) -> int:
        return self._ordinal if self._controller.training.recipe.micro_batches == 1 else 0

    def _examine(self, loss: object, batch: Batch, hooks: ExitStack) -> Reference | None:
        """Weigh a loss. Return its reference if it has just passed a test."""
        ordinal = self._ordinal_of_loss
        tested = None
        if self._needs_whole_batch and batch.sliced is None and not self.is_watching:
            self._loop.check_compiled(self._findings)
        self._short.on_backward(batch)
        self._needs_whole_batch &= batch.sliced is not None
        try:
            if not (isinstance(loss, Tensor) and loss.numel() == 1 and loss.grad_fn is not None):
                raise ObstacleError("its backward pass does not begin with a single loss")
            if self._watcher.trace is not None:
                self._test(self._watcher.trace, loss, ordinal, batch)
                tested = self._findings.match(loss, ordinal)
            doubt = self._weighing.weigh(self._findings, loss, ordinal, batch, self._loop.filling.batch, hooks)
            if doubt is None:
                self._await_formula()
            elif doubt and not (self._findings.is_complete or self._is_forced or count_ranks() > 1):
                raise ObstacleError(doubt)  # (it depends on the data, so several ranks might not agree)
        except ObstacleError as error:
            self._refuse(str(error), batch)
        except (RuntimeError, AttributeError, TypeError) as error:  # (a library may hide what a node has saved)
            self._refuse(f"the graph of its loss cannot be read ({error})", batch)
        self._publish()
        return None if tested is None or self._findings.obstacle else tested[0]

    def _test(self, trace: Trace, loss: Tensor, ordinal: int, batch: Batch) -> None:
        self._schedule.count_pass()
        trace.mark_graph()
        if trace.failure:
            raise ObstacleError(f"its samples cannot be followed through {trace.failure}")
        if not self._can_test(trace, batch):
            return
        if not (self._is_filled and self._findings.is_complete):
            self._findings.compare_divisors(trace.divisors)
            self._findings.compare_views(trace.views)
        self._findings.new_data = trace.new_data
        self._findings.has_batch_norm |= trace.has_batch_norm
        if (reference := self._findings.add(loss, ordinal, batch.samples)) is None:
            return
        self._needs_whole_batch |= reference.has_sums and batch.sliced is not None
        was_sliced = self._schedule.awaits_formula and self._findings.has_filled
        self._schedule.on_new_formula()
        if (batch.sliced is not None or was_sliced) and not reference.has_plain_means:
            self._weighing.doubt("its loss has changed, and the first slices of the new one had estimated weights")

    def _can_test(self, trace: Trace, batch: Batch) -> bool:
        return min(trace.samples, batch.samples) > 1 and self._watcher.is_watching

    def _await_formula(self) -> None:
        if self._controller.training.is_run_by_trainer and self._controller.orders.is_fast_forwarding:
            return  # Lightning computes the last batch of an epoch, which was loaded unseen and does not count.
        if self._findings.is_complete:
            self._schedule.await_formula()

    def _refuse(self, obstacle: str, batch: Batch) -> None:
        self._findings.obstacle = obstacle
        self._schedule.on_new_formula()
        if self._controller.work.plan is None:
            self._controller.work.weigh_by_count(None)
        if batch.sliced is not None:
            self._weighing.doubt(obstacle)

    def _announce_obstacle(self) -> None:
        """The run itself names one that the first test has found."""
        if self._findings.has_filled or (self._has_sliced and not self._is_filled):
            self._weighing.doubt(self._obstacle)
        if self._controller.syncs.has_synced and (self._is_filled or not self._is_forced):
            self._weighing.say_once(f"From now on, the batches stay whole, because {self._obstacle}.")

    def _end_test(self) -> None:
        if self._schedule.awaits_formula:
            self._weighing.doubt("some steps had another loss, which could not be tested")
        if self._schedule.passes and not self._findings.has_samples:
            self._findings.obstacle = self._findings.obstacle or "its loss cannot be followed back to its batch"
        if self._watcher.trace is not None:
            with without_modes(), unrecorded:
                self._loop.end_test(self._watcher.trace, self._findings)
                self._test_collators()
        if self._obstacle and self._obstacle != self._announced:
            self._announced = self._obstacle
            self._announce_obstacle()
        if not self._findings.is_complete and (self._findings.has_sums or self._is_filled) and has_compiled_functions():
            self._needs_whole_batch = True  # It shows whether the compiler hides the sum, or the calls of the model.
            self._loop.watch_compiled()
        self._findings.end_test()
        self._schedule.end()
        self._watcher.trace = None
        self._shortcuts.end(LOSS_TEST)
        self._publish()

    def _test_collators(self) -> None:
        """The slices that the user has asked for are cut anyway."""
        for source in () if self._loop.allows_short or self._obstacle else self._batches.sources:
            self._findings.fill_obstacle = self._findings.fill_obstacle or self._find_mixing(source)

    def _publish(self) -> None:
        found = self._findings
        keeps_loss = found.has_samples and not found.obstacle
        is_filled = self._is_filled
        obstacle = self._obstacle
        is_allowed = (keeps_loss and not obstacle) or (self._is_forced and not is_filled)
        is_waiting = self._needs_whole_batch or (
            is_filled and (self._schedule.awaits_formula or self._schedule.holds_slices)
        )
        self._slices.verdict = LossVerdict(
            may_cut=found.is_complete and is_allowed and not is_waiting,
            keeps_loss=keeps_loss,
            obstacle=obstacle,
            fills=self._loop.list_fills() if is_filled else None,
            whole_steps=TESTED_STEPS,
            least_samples=LEAST_FOR_BATCH_NORM if found.has_batch_norm and not self._is_forced else 1,
            pass_seconds=tuple(found.pass_seconds.values()),
            fills_table=found.fills_table,
        )
