"""The turns of a loop over a ``DataLoader``. Each lasts from a batch to the end of its step."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from threading import get_ident
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary, proxy

from torch import nn
from torch.utils.data import RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from ..calls.call import Call, is_ordinary
from ..calls.gradients import free_activations
from ..data.passes import Pass
from ..data.rank_data import RankData
from ..data.sources import sampler_of
from ..intercept import points
from ..intercept.patch import Function
from ..shared.errors import UsageError
from ..shared.features import Feature
from ..shared.generator_states import GeneratorStates
from ..shared.recipes import NO_LOADER
from ..shared.shortcuts import TURN_TAKING
from ..shared.torch_internals import has_parameters, is_transforming
from ..shared.unrecorded import unrecorded
from .batches import TurnIterator
from .gradients import TurnGradients
from .outputs import TurnOutputs, keeping_statistics
from .rhythm import Rhythm

_PATIENCE: Final = 8
"""After so many turns in a row, an idle step may give the model other inputs."""
_KEEPS_BATCHES: Final = "the script keeps its batches, as itertools.cycle() does"
_SHUFFLING: Final = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)
_KEEPS_STATE: Final = "the model keeps a tensor from each batch, and the batches may continue each other"
_OTHER_INPUTS: Final = (
    "the model gets other inputs for the same batch, as from a generator of the script's own or from the batch before"
)


class TurnsWithLoader:
    """The turns of one rank. ``is_forced``: whether the user has asked for them."""

    def __init__(
        self, data: RankData, gradients: TurnGradients, say: Callable[[str], None], *, is_forced: bool
    ) -> None:
        self._data = data
        self._controller = data.controller
        self._say_once = cache(say)
        self._is_forced = is_forced
        self._rhythms = WeakKeyDictionary[Pass, Rhythm]()
        self._iterators = WeakValueDictionary[Pass, TurnIterator]()
        self._outputs = TurnOutputs(data.streams, gradients.make_room)
        self._gradients = gradients
        self._is_installed = False
        self._misfits = 0
        self._has_misfit: bool | None = None  # Of the idle steps since the last turn, if there were any.

        self._step: int | None = None  # The one in progress, while the run has turns.
        self._batches = 0
        self._has_gradients = False  # That await an optimizer.
        self._generators: list[GeneratorStates] = []  # At each batch of the latest step that was computed.
        self._before_repeating: GeneratorStates | None = None

    def _install(self) -> None:
        self._is_installed = True
        self._gradients.install()
        points.MODULE_CALL.set(Feature.TURN_TAKING, self._on_module)
        points.EPOCH_END.set(Feature.TURN_TAKING, self._end_epoch)

    def wrap(self, current: Pass, iterator: Any) -> Any:
        is_disabled = TURN_TAKING in self._data.shortcuts.disabled
        if is_disabled or not (current.divided and self._controller.division.is_in_lockstep):
            return iterator
        rhythm = self._rhythms[current] = Rhythm(proxy(current))
        wrapper = self._iterators[current] = TurnIterator(self._data, current, rhythm, iterator)
        return wrapper

    # Whether the loop can take turns

    def find_obstacle(self) -> str:
        progress = self._data.progress
        if (current := progress.leading) is None or current not in self._rhythms or not current.source.trains:
            return NO_LOADER
        rhythm = self._rhythms[current]
        draws_anew = progress.epoch + 1 >= progress.steps > 1 and not current.drew_last
        lacks_batch = progress.steps - current.last_step > current.drew_last
        obstacles = {
            "another thread draws the batches": current.thread != progress.stepping_thread,
            "a step draws from several loaders": sum(map(self._feeds_each_step, self._rhythms)) > 1,
            "the loop begins a pass over its loader for each step": draws_anew,
            "the steps do not each draw as many batches": lacks_batch or not rhythm.is_regular,
            "the loop draws several batches ahead": rhythm.has_queue,
            "the loader saves its position, or has in_order=False": not current.may_be_shortened,
            _KEEPS_BATCHES: rhythm.are_batches_kept,
            _OTHER_INPUTS: self._misfits >= _PATIENCE and not self._is_forced,
            _KEEPS_STATE: self._may_keep_state and not self._is_forced,
        }
        return next(filter(obstacles.get, obstacles), "")

    @property
    def _may_keep_state(self) -> bool:
        if not self._outputs.memory.keeps_activations or (current := self._data.progress.leading) is None:
            return False
        loader = current.find_loader()
        return loader is None or not isinstance(sampler_of(loader), _SHUFFLING)

    def _feeds_each_step(self, current: Pass) -> bool:
        is_recent = current.last_step == self._data.progress.steps and not current.finished
        return is_recent and current.streak > 1 and current.drew_with_gradients

    # A step

    def on_batch(self, current: Pass, batch: object) -> None:
        if (iterator := self._iterators.get(current)) is None:
            return
        rhythm = self._rhythms[current]
        rhythm.watch(batch)
        if get_ident() != self._data.progress.stepping_thread:
            return
        if current is not self._data.progress.leading:
            if current.drawn == 1 and current.drew_with_gradients and not self._has_gradients:
                self._end_step()  # The loop has left its pass with a batch in hand, and begins another.
            return
        if iterator.has_repeated and rhythm.are_batches_kept:
            raise UsageError(
                f"{_KEEPS_BATCHES}, but turns repeat some and leave out others; loop over the loader again"
            )
        if self._step != (step := self._controller.counter.global_step + 1):
            self._begin_step(step, iterator)
        if self._step is None:
            return
        self._outputs.on_batch()
        if self._before_repeating is None:
            self._generators.append(GeneratorStates(without_cpu=self._data.streams.keeps_orders))
        elif self._batches < len(self._generators):
            self._generators[self._batches].restore()
        self._batches += 1

    def _begin_step(self, step: int, iterator: TurnIterator) -> None:
        self._end_step()
        orders = self._controller.orders
        if orders.find_turns(step) is None:
            self._forget_last_turn()
            return
        if not self._is_installed:
            self._install()
        self._data.shortcuts.begin(TURN_TAKING)
        orders.set_turn(iterator.find_turn(step))
        self._step = step
        self._batches = 0
        if self._controller.work.is_idle and self._generators:
            self._before_repeating = GeneratorStates(without_cpu=self._data.streams.keeps_orders)
            self._outputs.begin_idle_step()
        else:
            self._forget_last_turn()

    def _forget_last_turn(self) -> None:
        if self._is_installed:
            self._judge_last_turn()
            self._generators = []
            self._outputs.forget()
            self._gradients.begin_computing()

    def _on_module(self, proceed: Function, module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        if points.BACKWARD.is_running or is_transforming() or not has_parameters(module):
            return proceed(module, *args, **kwargs)
        if self._step is None:
            self._outputs.make_room()
            return proceed(module, *args, **kwargs)
        turn = self._controller.orders.turn
        with unrecorded:
            call = Call(proceed, args, kwargs, module)
            if self._before_repeating is not None:
                return self._outputs.repeat(module, call)
            with keeping_statistics(module) if turn is not None and turn.batch is None else nullcontext():
                return self._outputs.record(module, call)

    def backward(self, proceed: Function, /, *args: Any, **kwargs: Any) -> None:
        self._has_gradients = True
        if self._step is None:
            self._gradients.take_back()
            proceed(*args, **kwargs)
        elif self._controller.work.is_idle and self._outputs.pop_may_skip_backward():
            if is_ordinary(*args, **kwargs):
                free_activations(args[0].grad_fn)
            self._gradients.skip()
        else:
            self._outputs.parking.make_room()
            self._gradients.compute(proceed, *args, **kwargs)

    def after_update(self) -> None:
        """An optimizer that steps now and then belongs to the turn. But a newcomer may join at any sync point."""
        counter = self._controller.counter
        self._has_gradients = False
        may_go_on = counter.calls.may_go_on and counter.global_step == self._step and not self._controller.syncs.is_due
        if counter.is_step_complete and not may_go_on:
            self._end_step()

    def _end_step(self) -> None:
        self._step = None
        self._controller.orders.set_turn(None)
        if self._before_repeating is None:
            return
        self._before_repeating.restore()
        self._before_repeating = None
        self._has_misfit = self._has_misfit or self._outputs.has_other_inputs

    def _end_epoch(self) -> None:
        """The next step is computed, and an evaluation may need the memory."""
        self._end_step()
        self._outputs.forget()

    def _judge_last_turn(self) -> None:
        if self._has_misfit is not None and self._misfits < _PATIENCE:
            self._misfits = self._misfits + 1 if self._has_misfit else 0
        self._has_misfit = None
        if self._misfits == _PATIENCE and (current := self._data.progress.leading) is not None:
            rhythm = self._rhythms.get(current)
            if rhythm is not None and rhythm.prefetches:  # It may have put its first batch aside instead.
                rhythm.is_regular = False
                self._misfits = 0
        if self._is_forced and self._may_keep_state:
            self._say_once(f"Turns may break the model's sequences, because {_KEEPS_STATE}")
        if self._misfits == _PATIENCE and self._is_forced:
            self._say_once(
                f"Turns save little time, because {_OTHER_INPUTS}. If the model carries a state from batch to batch, "
                "they also break its sequences; leave --divide turns out"
            )
