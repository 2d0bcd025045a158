"""The adapter of a plain loop that accumulates. Its first steps are whole, and show their micro-batches."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Final

from torch import Tensor

from ..calls.call import is_ordinary
from ..data.random_streams import CommonState
from ..data.rank_data import RankData
from ..intercept import points
from ..intercept.patch import Function
from ..intercept.tensors import GradientReads
from ..script.gradients.parameters import parameters_of
from ..script.rank import Rank
from ..settings import Settings
from ..shared.features import Feature
from ..shared.seeds import derive_seed
from ..shared.torch_internals import never_compiled
from ..shared.unrecorded import unrecorded
from ..step.divisions import choose_division
from .forward_passes import ForwardPasses
from .forward_state import ForwardState
from .frozen.calls import FrozenCalls
from .micro_batch import MicroBatchPlace
from .sums import OpenSum
from .takeover import Rehearsal

_COMPARED_STEPS: Final = 8
"""The machines compare their inputs in so many first steps, and then once in so many. That waits for the device."""
_COMPARED_WITH_FROZEN: Final = 64
"""The outputs of a frozen module are inputs too, so each machine computes all of them in such a step."""


class AccumulatingLoop:
    """The handlers that deal out the backward passes of each step, and close their sum in time."""

    def __init__(self, rank: Rank, data: RankData, settings: Settings, say: Callable[[str], None]) -> None:
        self._rank = rank
        self._data = data
        self._settings = settings
        self._controller = data.controller
        self._state = ForwardState(partial(CommonState, data.streams), data.shortcuts, say, self._on_estimates)
        self._state.may_estimate_metrics = not settings.keeps_training
        self._frozen = FrozenCalls(self._state, self._may_skip_frozen, say)
        self._forwards = ForwardPasses(self._state, self._begin_micro_batch, self._frozen)
        self._compared_interval = _COMPARED_STEPS
        self._reads = GradientReads(self._on_read)
        self._rehearsal = Rehearsal()
        self._sum: OpenSum | None = None
        self._expected: int | None = None  # The micro-batches of a step, once they are shared.
        self._was_deferred = False  # Of the latest micro-batch of another machine.
        self._passes_in_step = 0
        self._sums: list[int] = []  # The passes of each sum since the last update.
        self._updates = deque[list[int]](maxlen=2)

    def install(self) -> None:
        points.BACKWARD.set(Feature.MICRO_BATCHES, self._backward)
        points.UNSCALE.set(Feature.MICRO_BATCHES, self._sum_first)
        points.SCALER_STEP.set(Feature.MICRO_BATCHES, self._sum_first)
        points.BEFORE_UPDATE.set(Feature.MICRO_BATCHES, self._before_update)
        points.STEP_END.set(Feature.MICRO_BATCHES, self._on_step)
        points.TENSOR_USE.set(Feature.MICRO_BATCHES, self._on_use)
        points.BEFORE_FIRST_SYNC.set(Feature.MICRO_BATCHES, self._judge)

    def _on_estimates(self, clause: str) -> None:
        """A replay reads the recorded values instead."""
        if not self._controller.orders.is_fast_forwarding:
            self._controller.training.note_estimates(clause)

    @property
    def _is_in_charge(self) -> bool:
        """False with several ranks, which must all run the micro-batch after which DDP or FSDP communicates."""
        is_plain = self._controller.training.runs_whole_loop and self._data.recipe.ranks == 1
        return is_plain and self._rank.is_training and not self._is_alone

    @property
    def _is_alone(self) -> bool:
        """The first steps are counted all the same, since machines may be added."""
        return self._controller.training.is_alone and self._controller.syncs.has_synced

    @property
    def _dealt(self) -> int | None:
        """The micro-batches that the machines deal out in this step; None if this one computes them all."""
        return None if self._controller.orders.has_whole_steps else self._expected

    @property
    def advances_generator(self) -> bool:
        """Whether even a deferred forward pass moves the generator with which the script draws its batches."""
        return self._state.draws.has_any

    # The number of micro-batches

    def _before_update(self) -> None:
        if points.BACKWARD.is_running:
            return
        self._close_sum()
        self._forwards.before_update()
        self._frozen.before_update()
        if self._sums:
            self._updates.append(self._sums)
            self._sums = []

    def _judge(self) -> None:
        """Tell the run what the first steps have accumulated. After ``i % n == 0``, the very first one is short."""
        if not self._is_in_charge or not self._updates or len(self._updates[-1]) > 1:
            return
        counts = {sums[-1] for sums in self._updates}
        if len(self._updates) == 1:  # A resume may begin with an epoch's last step, which may be short.
            counts = {max(*counts, self._controller.training.configured_micro_batches)}
        take_turns = len(counts) > 1 and len(self._rank.optimizers) > 1  # A GAN has two passes, and then one.
        recipe = replace(self._data.recipe, micro_batches=max(counts))
        division = choose_division(self._settings, recipe, is_complete=True)
        if max(counts) > 1 and not take_turns and Feature.MICRO_BATCHES in division.features:
            self._data.on_recipe(recipe)
            self._expected = max(counts)
            self._forwards.install()

    def _on_step(self) -> None:
        """Follow a script that has changed its accumulation."""
        self._passes_in_step = 0
        self._compared_interval = _COMPARED_WITH_FROZEN if self._frozen.has_approved else _COMPARED_STEPS
        if self._expected is not None and len(counts := {sum(sums) for sums in self._updates}) == 1:
            self._expected = counts.pop()

    # A micro-batch

    def _find_place(self) -> MicroBatchPlace | None:
        if (dealt := self._dealt) is None or not self._is_in_charge or self._rank.is_in_optimizer:
            return None
        step = self._controller.counter.current_step
        if self._sum is None:
            is_foreign = 0 not in self._controller.orders.assignment_for(step, dealt).micro_batches
        else:
            is_foreign = self._sum.skips_next
        seed = derive_seed(self._data.streams.seed_of_script, step, self._passes_in_step)
        is_compared = step < _COMPARED_STEPS or not step % self._compared_interval
        is_rehearsed = self._rehearsal.is_due and not self._controller.orders.is_fast_forwarding
        is_first = self._sum is None or not self._sum.has_own
        serves_takeover = not is_foreign and (is_first or self._passes_in_step == dealt - 1)
        return MicroBatchPlace(self._passes_in_step, seed, is_foreign, is_compared, is_rehearsed or serves_takeover)

    def _may_skip_frozen(self) -> bool | None:
        if (place := self._find_place()) is None or self._controller.orders.is_fast_forwarding:
            return None
        return place.is_foreign and not (place.is_compared or place.is_checked)

    def _begin_micro_batch(self) -> MicroBatchPlace | None:
        if (place := self._find_place()) is not None and not place.is_foreign:
            if self._was_deferred:
                self._rank.side_effects.before_micro_batch(None)
            self._rank.micro_batches.begin()
        return place

    def _backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_alone or not (self._is_in_charge or self._expected):
            return proceed(*args, **kwargs)
        self._passes_in_step += 1
        self._frozen.after_forward()
        is_shared = self._is_in_charge and not (self._rank.is_in_optimizer or self._forwards.is_inspected)
        if is_shared and is_ordinary(*args, **kwargs):
            return self._share_pass(proceed, args[0])
        self._close_sum()
        self._sums.append(1)
        self._forwards.on_whole_backward((args, kwargs))
        if self._is_in_charge:
            self._controller.drop_plan()
        with self._state.busy():
            return proceed(*args, **kwargs)

    def _share_pass(self, proceed: Function, loss: Tensor) -> None:
        self._reads.stop()
        if self._sum is None:
            history = self._state.numbers
            self._sum = OpenSum(self._rank, self._controller, self._dealt, proceed, self._rehearsal, history)
        current = self._sum
        is_skipped = current.skips_next
        batch = None if current.plan is None else self._forwards.on_backward(loss, is_skipped=is_skipped)
        if is_skipped:
            self._was_deferred = batch is not None and batch.is_deferred
            self._rank.skip_backward()
        elif current.plan is not None:
            # An early send waits for all machines, so no forward passes may remain.
            self._controller.work.begin_pass(current.passes, may_send_early=self._was_deferred)
        current.add(batch)
        try:
            if not is_skipped:
                with self._accumulating():
                    proceed(loss)
        finally:  # A script may catch a lack of memory, and go on.
            if current.is_full or (current.plan is None and not self._has_plain_gradients()):
                self._close_sum()
            else:
                self._reads.watch()

    @contextmanager
    def _accumulating(self) -> Iterator[None]:
        all_reduce = self._controller.all_reduce
        before = all_reduce.is_accumulating
        all_reduce.set_accumulating(True)
        try:
            with self._state.busy():
                yield
        finally:
            all_reduce.set_accumulating(before)

    def _has_plain_gradients(self) -> bool:
        """DeepSpeed and FSDP accumulate elsewhere."""
        return {type(p.grad) for p in parameters_of(self._rank.optimizers) if p.grad is not None} == {Tensor}

    # The sum

    def _on_use(self, name: str, arguments: Any) -> None:
        if self._sum is not None:
            self._sum.numbers.on_use(name, arguments)

    def _sum_first(self, proceed: Function, /, *args: Any, **kwargs: Any) -> Any:
        """A ``GradScaler`` reads its scale before the gradients, and the all-reduce may give it another one."""
        if self._sum is not None:
            self._on_read()
        return proceed(*args, **kwargs)

    def _on_read(self) -> None:
        if not (self._state.is_busy or self._controller.is_waiting):
            never_compiled(self._close_sum)()

    @unrecorded
    def _close_sum(self) -> None:
        self._reads.stop()
        if (current := self._sum) is not None:
            self._sum = None
            self._sums.append(current.passes)
            with self._accumulating():
                current.close()
