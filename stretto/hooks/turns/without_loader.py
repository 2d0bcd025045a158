"""The turns of a loop that makes its batches itself, so that they can be neither moved nor repeated.

All machines draw the same batches. Each computes those of its own steps, and keeps the gradients until the last step of
the cycle. In all other steps, the model returns the placeholders of ``accumulation``.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ..accumulation.forward_passes import ForwardPasses
from ..accumulation.forward_state import ForwardState
from ..accumulation.micro_batch import MicroBatchPlace
from ..calls.call import is_ordinary
from ..data.random_streams import CommonState
from ..data.rank_data import RankData
from ..intercept.patch import Function
from ..script.rank import Rank
from ..shared.cycles import Turn, find_turn_in_order
from ..shared.errors import UsageError
from ..shared.seeds import derive_seed
from ..shared.shortcuts import TURN_TAKING
from .gradients import TurnGradients

_COMPARED_CYCLES: Final = 8
"""The machines compare their inputs once in so many. That waits for the device."""
_SEVERAL_PASSES: Final = "the loop has no DataLoader, and accumulates gradients or has several losses or optimizers"


class TurnsWithoutLoader:
    """The turns of one rank. Each lasts from the end of one step to the end of the next."""

    def __init__(self, rank: Rank, data: RankData, gradients: TurnGradients, say: Callable[[str], None]) -> None:
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._gradients = gradients
        self._state = ForwardState(partial(CommonState, data.streams), data.shortcuts, say)
        self._forwards = ForwardPasses(self._state, self._place_step)
        self._is_installed = False
        self._passes = 0
        self._is_regular = self._has_one_optimizer = True

    def find_obstacle(self) -> str:
        return "" if self._is_regular and self._has_one_optimizer else _SEVERAL_PASSES

    def before_update(self) -> None:
        self._forwards.before_update()

    def after_update(self) -> None:
        controller = self._controller
        if controller.counter.global_step > 1 and not controller.orders.fast_forwards(controller.counter.global_step):
            self._is_regular &= self._rank.backward.latest_passes == 1
        self._has_one_optimizer = controller.counter.calls.count == 1
        self._passes = 0
        self._controller.orders.set_turn(None)

    def begin_step(self) -> None:
        controller = self._controller
        step = controller.counter.global_step + 1
        assignment = controller.orders.find_turns(step)
        if assignment is None or not self._data.shortcuts.begin(TURN_TAKING):
            return
        if not self._is_installed:
            self._is_installed = True
            self._gradients.install()
            self._forwards.install()
        controller.orders.set_turn(turn := find_turn_in_order(assignment, controller.training.machine, step))
        if turn.batch is not None:
            self._gradients.begin_computing()

    def _place_step(self) -> MicroBatchPlace | None:
        """A step is compared with the one before the last, whose outputs the loop's variables have let go of."""
        if (turn := self._controller.orders.turn) is None or not self._controller.training.draws_batches:
            return None
        step = self._controller.counter.current_step
        is_compared = turn.has_update and not step // turn.length % _COMPARED_CYCLES
        return MicroBatchPlace(
            step % 2, derive_seed(self._data.streams.seed_of_script, step), turn.batch is None, is_compared
        )

    def backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        turn = self._controller.orders.turn
        self._passes += 1
        if turn is not None and self._passes > 1:
            raise UsageError(f"the machines cannot go on with their turns, since {_SEVERAL_PASSES}")
        is_usual = is_ordinary(*args, **kwargs) and not (self._forwards.is_inspected or self._rank.is_in_optimizer)
        self._is_regular &= is_usual
        if turn is not None and is_usual:
            self._take_turn(turn, proceed, args[0])
            return
        self._controller.orders.set_turn(None)
        if self._is_installed:  # (otherwise, any placeholders are those of a loop that accumulates)
            self._forwards.on_whole_backward((args, kwargs))
        with self._state.busy():
            proceed(*args, **kwargs)

    def _take_turn(self, turn: Turn, proceed: Function, loss: Any) -> None:
        all_reduce = self._controller.all_reduce
        batch = self._forwards.on_backward(loss, is_skipped=turn.batch is None)
        if turn.batch is not None:
            all_reduce.set_accumulating(True)
            try:
                with self._state.busy():
                    self._gradients.compute(proceed, loss)
            finally:
                all_reduce.set_accumulating(False)
        else:
            self._gradients.skip()
        if all_reduce.is_needed:
            self._controller.after_backward()
            _ = self._rank.backward.loss  # Wait for the device, whose time belongs to the step.
            self._rank.gradients.complete(inputs=(batch.inputs,) if batch is not None and batch.inputs else ())
