"""The adapter of a script's own loop around ``Accelerator.accumulate()``.

The script computes whatever its loader yields, so the loader yields only this machine's batches. That is right only for
a loop that leaves the counting of batches to Accelerate. So the first step is whole, and shows what the loop does.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
from torch.optim.lr_scheduler import LRScheduler

from ...data.digests import length_of
from ...data.sources import sampler_of
from ...shared.errors import UsageError
from ...shared.reasons import Cause, because
from ...shared.recipes import Recipe
from .loop import Hand, Loop, counts_batches_itself
from .patching import replace

_NAME: Final = "Accelerate"
_LOAD, _ACCUMULATE, _BACKWARD, _ASK, _OTHER = "l", "a", "b", "s", "x"
"""The script asks Accelerate whether to step through ``optimizer.step()`` or ``sync_gradients``."""
_REGULAR_STEP: Final = re.compile("(labs)*la(bs?)?")
_MISSED_STEPS, _IDLE_STEPS = 4, 8
_SAVING: Final = ("save_state", "save_model", "get_state_dict")
_ENDING: Final = ("wait_for_everyone", "unwrap_model", "save")
"""Some scripts call these in each step, so they exchange weights only after the loop.

``end_training`` exchanges nothing. It often follows the last save, and equal weights would hide unequal files.
"""


class AccelerateAdapter:
    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._accelerator: Any = None
        self._events: str | None = ""
        """Of the first step; None after it."""
        self._sampler: object = None
        self._is_sharing = self._is_in_loop = self._has_batch = self._reads_sync = self._is_after_backward = False
        self._rates: list[float] | None = None
        self._idle_steps = 0
        self._hand: Hand | None = None
        self._steps = self._missed_steps = 0
        self._lone_calls: set[str] = set()
        """The methods that only some ranks have called."""

    def patch(self, module: Any) -> None:
        kind, loaders = module.Accelerator, sys.modules["accelerate.data_loader"]
        if not self._loop.knows(_NAME, *((kind, name) for name in ("_do_sync", *_SAVING, *_ENDING))):
            return
        replace(kind, "__init__", self._construct)
        replace(kind, "_do_sync", self._accumulate)
        replace(kind, "backward", partial(self._note_call, _BACKWARD))
        replace(module.AcceleratedOptimizer, "step", partial(self._note_call, _ASK))
        asks = kind.sync_gradients
        kind.sync_gradients = asks.getter(partial(self._read_sync, asks.fget))
        replace(LRScheduler, "step", partial(self._note_call, _OTHER))
        for name in (*_SAVING, *_ENDING):
            replace(kind, name, partial(self._share_weights, name))
        for loader in (loaders.DataLoaderShard, loaders.DataLoaderDispatcher):
            replace(loader, "__iter__", self._iterate)
        self._loop.rank.on_step = self._on_step

    def _construct(self, original: Callable[..., None], accelerator: Any, /, *args: Any, **kwargs: Any) -> None:
        original(accelerator, *args, **kwargs)
        batches = accelerator.gradient_accumulation_steps
        is_free = self._events is not None and not self._loop.has_trainer
        if is_free and batches > 1 and not counts_batches_itself(accelerator):
            self._accelerator = accelerator
            self._loop.division.on_recipe(Recipe(framework=_NAME, micro_batches=batches))

    # The first step

    def _read_sync(self, original: Callable[[Any], bool], accelerator: Any) -> bool:
        """Between the backward pass and the next batch, only the script reads it."""
        self._reads_sync |= self._is_after_backward
        self._note(_ASK)
        return original(accelerator)

    def _note(self, event: str) -> None:
        self._is_after_backward = event == _BACKWARD or (self._is_after_backward and event in (_ASK, _OTHER))
        if self._events is not None and (event != _ASK or self._events.endswith(_BACKWARD)):
            self._events += event

    def _note_call(self, event: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        self._note(event)
        return result

    def _accumulate(self, original: Callable[..., None], accelerator: Any, /, *args: Any, **kwargs: Any) -> None:
        original(accelerator, *args, **kwargs)
        self._note(_ACCUMULATE)
        if self._loop.has_trainer:
            return
        self._loop.step.accumulates = not accelerator.sync_gradients
        if self._is_sharing and not self._has_batch:
            raise UsageError(
                "the script trains batches that do not come from its loader, as with itertools.cycle(), so they "
                "cannot be dealt; loop over the loader again, or add --divide epochs"
            )
        self._has_batch = False
        self._watch_rates(accelerator)

    def _watch_rates(self, accelerator: Any) -> None:
        """A rate that changes inside a step is set by a count of batches. One that stays 0 is past its schedule."""
        groups = (group for optimizer in vars(accelerator).get("_optimizers", ()) for group in optimizer.param_groups)
        before, self._rates = self._rates, [group["lr"] for group in groups if isinstance(group.get("lr"), float)]
        if before is not None and before != self._rates:
            self._note(_OTHER)
        self._idle_steps = self._idle_steps + accelerator.sync_gradients if set(self._rates) == {0} else 0
        if self._idle_steps == _IDLE_STEPS:
            self._doubt("trains on with a learning rate of 0")

    def _on_step(self) -> None:
        events, self._events = self._events, None
        if events is None or self._loop.parts.recipe.framework != _NAME:
            return
        if _REGULAR_STEP.fullmatch(events) and self._accelerator.gradient_state.sync_gradients:
            self._is_sharing = self._loop.parts.are_shared
        else:
            self._loop.say_once(
                "Accelerate's batches cannot be dealt. That needs one prepared loader, accumulate() and one "
                "accelerator.backward() for each batch, and optimizers and schedulers that step when Accelerate says"
            )
            self._loop.division.on_recipe(Recipe())

    # The loader

    def _iterate(self, original: Callable[..., Iterator[Any]], loader: Any) -> Iterator[Any]:
        if self._loop.has_trainer or not torch.is_grad_enabled():
            return original(loader)
        return self._assign(original(loader), loader)

    def _assign(self, batches: Iterator[Any], loader: Any) -> Iterator[Any]:
        """A loader is dealt once it has fed a step. A resumed loader has the sampler of the whole one."""
        sampler, parts = sampler_of(loader), self._loop.parts
        if self._events is not None and not (self._is_in_loop and self._events.endswith(_LOAD)):
            self._events, self._sampler, self._rates = "", sampler, None
        if sampler is self._sampler and self._is_sharing and not self._slot:
            self._hand = None
        global_step = parts.global_step
        try:
            for number, batch in enumerate(batches):
                if parts.global_step > global_step and not self._is_in_loop:
                    self._sampler = sampler
                trains = sampler is self._sampler
                self._is_in_loop |= trains
                self._has_batch = True
                self._note(_LOAD if trains else _OTHER)
                yield from self._choose(batch, loader, number) if trains and self._is_sharing else [batch]
        except GeneratorExit:
            if sampler is self._sampler and parts.global_step > global_step and not self._reads_sync:
                self._doubt("has left its loop without ever reading sync_gradients")
            raise
        finally:
            self._is_in_loop &= sampler is not self._sampler

    def _doubt(self, sign: str) -> None:
        if self._is_sharing:
            self._loop.rank.sums.deviation = because(Cause.COUNTS_MICRO_BATCHES)
            self._loop.say_once(
                f"the script {sign}. If it ends after a number of batches, it makes more steps than alone, since it "
                "gets only this machine's batches; let it count when accelerator.sync_gradients is true"
            )

    @property
    def _slot(self) -> int:
        """The number of the next batch in its step."""
        return int(self._accelerator.step % self._accelerator.gradient_accumulation_steps)

    def _choose(self, batch: Any, loader: Any, number: int) -> Iterator[Any]:
        """Accelerate counts the other machines' batches too, and so steps when it does alone."""
        accelerator, counted = self._accelerator, self._accelerator.step
        left = accelerator.gradient_accumulation_steps - self._slot
        ends_with_epoch = accelerator.gradient_state.sync_with_dataloader
        ends_epoch = ends_with_epoch and loader.end_of_dataloader
        if self._hand is None:
            length = length_of(loader) if ends_with_epoch else None
            self._hand = Hand(
                self._loop.step, left if length is None else max(1, min(left, length - number)), scales_loss=True
            )
        hand, ends_step = self._hand, left == 1 or ends_epoch
        self._hand = None if ends_step else hand
        for own in hand.take(batch, ends_step=ends_step):
            global_step = self._loop.parts.global_step
            yield own
            if ends_step and accelerator.step != counted and accelerator.distributed_type != "DEEPSPEED":
                self._check_step(was_made=self._loop.parts.global_step > global_step)
            if accelerator.step == counted and not ends_epoch:
                self._loop.say_once(
                    "the script has read its training loader outside accumulate(), and got only this machine's "
                    "batches. If that loop evaluates, put it inside torch.no_grad()"
                )
        accelerator.step = 0 if ends_epoch else counted + 1

    def _check_step(self, *, was_made: bool) -> None:
        """A script may leave out a step now and then, as after a loss that is not finite."""
        self._steps += 1
        self._missed_steps += not was_made
        if self._missed_steps >= max(_MISSED_STEPS, self._steps / _MISSED_STEPS):
            raise UsageError(
                "the script does not step when Accelerate says so, and so its batches cannot be dealt; call "
                "optimizer.step() whenever accelerator.sync_gradients is true, or add --divide epochs"
            )

    # Checkpoints and the end

    def _share_weights(self, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        loop, folder = self._loop, next(iter(args[1:]), kwargs.get("output_dir"))
        if name == "save_state" and loop.rank.has_passed and folder and any(Path(folder).glob("random_states_*")):
            return folder  # (that checkpoint has the weights of its step, which this script lacks)
        has_ended = self._sampler is not None and not self._is_in_loop
        is_due = has_ended or (name in _SAVING and loop.parts.are_shared)
        if is_due and not loop.has_trainer and name not in self._lone_calls and not loop.rank.propose_end():
            self._lone_calls.add(name)
            if name in _SAVING and not loop.rank.sums.are_due:
                loop.say_once(
                    f"only some ranks call {name}(), so what it saves lacks the other machines' steps since the last "
                    "exchange. Call it on all ranks to avoid that"
                )
        return original(*args, **kwargs)
