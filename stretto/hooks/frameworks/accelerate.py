"""The adapter of a script's own loop around ``Accelerator.accumulate()``.

A single process is a plain loop, which sees all its batches; only its saves need this adapter. With several ranks, the
loader yields only this machine's micro-batches. That is right only for a loop that leaves the counting of batches to
Accelerate. So the first step is whole, and shows what the loop does.
"""

from __future__ import annotations

import operator
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from torch.utils.data import IterableDataset

from ..data.digests import length_of
from ..data.lazy_batches import load
from ..data.random_streams import is_main_thread
from ..data.sources import sampler_of
from ..intercept import points
from ..intercept.patch import replace
from ..script.gradients.parameters import parameters_of
from ..shared.errors import UsageError
from ..shared.features import Feature
from ..shared.reasons import Cause, because
from ..shared.recipes import Recipe
from ..shared.torch_internals import count_writes
from ..shared.unrecorded import unrecorded
from .context import AdapterContext, MicroBatchQueue, counts_batches_itself

_NAME: Final = "Accelerate"
# The script asks Accelerate whether to step through ``optimizer.step()`` or ``sync_gradients``.
_LOAD: Final = "l"
_ACCUMULATE: Final = "a"
_BACKWARD: Final = "b"
_ASK: Final = "s"
_OTHER: Final = "x"
_REGULAR_STEP: Final = re.compile("(labs)*la(bs?)?")
_MISSED_STEPS: Final = 4
_IDLE_STEPS: Final = 8
_LATER_SAMPLER: Final = object()
"""Matches no loader. A later training may use the same loader again, which must then feed a whole step."""
_SAVING: Final = ("save_state", "save_model", "get_state_dict")
_ENDING: Final = ("wait_for_everyone", "unwrap_model", "save")
"""Some scripts call these in each step, so they exchange weights only after the loop.

``end_training`` exchanges nothing. It often follows the last save, and equal weights would hide unequal files.
"""


class AccelerateAdapter:
    """The patches that turn a loop around Accelerate into calls of the controller.

    ``may_be_plain`` is false in a saved run that has shared the micro-batches of a single process here.
    """

    def __init__(self, context: AdapterContext, *, may_be_plain: bool) -> None:
        self._context = context
        self._may_be_plain = may_be_plain
        self._controller = context.controller
        self._accelerator: Any = None
        self._events: str | None = ""
        """A letter for each thing that the loop has done in its first step; None once that step is judged."""
        self._versions: list[int] = []
        self._clips_early = False
        self._is_sharing = False
        """Whether the first step was regular, so that the loader now yields only this machine's micro-batches."""
        self._sampler: object = None
        """Identifies the training loader."""
        self._latest_sampler: object = None
        self._is_in_loop = False
        self._queue: MicroBatchQueue | None = None
        self._lone_calls: set[str] = set()
        """The methods that only some ranks have called."""

        # Signs that the script counts its micro-batches itself
        self._stepped: set[int] = set()  # The id of each optimizer that it has called in this step.
        self._last_steps: dict[int, int] = {}  # By that id.
        self._has_batch = False
        self._reads_sync = False
        self._is_after_backward = False
        self._rates: list[float] | None = None
        self._idle_steps = 0
        self._steps = 0
        self._missed_steps = 0

    def patch(self, module: Any) -> None:
        kind = module.Accelerator
        loaders = sys.modules["accelerate.data_loader"]
        needs = ("_do_sync", "self._optimizers", "unscale_gradients", "clip_grad_norm_", *_SAVING, *_ENDING)
        if not self._context.knows(_NAME, *((kind, need) for need in needs)):
            return
        replace(kind, "__init__", self._construct)
        replace(kind, "_do_sync", self._accumulate)
        replace(kind, "backward", self._backward)
        replace(module.AcceleratedOptimizer, "step", self._step)
        replace(kind, "unscale_gradients", self._reduce_first)  # (Accelerate's clipping calls it)
        replace(kind, "clip_grad_norm_", self._clip)
        asks = kind.sync_gradients
        kind.sync_gradients = asks.getter(partial(self._read_sync, asks.fget))
        points.SCHEDULER_STEP.set(Feature.FRAMEWORKS, self._step_scheduler)
        for name in (*_SAVING, *_ENDING):
            replace(kind, name, partial(self._sync_first, name))
        kind.save_state = unrecorded(kind.save_state)  # (a replay leaves it out)
        for loader in (loaders.DataLoaderShard, loaders.DataLoaderDispatcher):
            replace(loader, "__iter__", self._iterate)
        points.STEP_END.set(Feature.FRAMEWORKS, self._on_step)

    def _is_plain(self, accelerator: Any) -> bool:
        return self._may_be_plain and accelerator.distributed_type == "NO"

    def _construct(self, original: Callable[..., None], accelerator: Any, /, *args: Any, **kwargs: Any) -> None:
        original(accelerator, *args, **kwargs)
        batches = accelerator.gradient_accumulation_steps
        is_free = self._events is not None and not self._controller.training.is_run_by_trainer
        if is_free and batches > 1 and not (self._is_plain(accelerator) or counts_batches_itself(accelerator)):
            self._accelerator = accelerator
            self._context.data.on_recipe(Recipe(framework=_NAME, micro_batches=batches))
        elif self._is_sharing and not self._is_in_loop:
            self._sampler = _LATER_SAMPLER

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

    def _step_scheduler(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        result = original(*args, **kwargs)
        self._note(_OTHER)
        return result

    def _backward(self, original: Callable[..., Any], accelerator: Any, /, loss: Any, **kwargs: Any) -> Any:
        """If the script writes all gradients between two micro-batches, it clips a sum that no machine will have."""
        is_judged = self._events is not None and not self._controller.training.is_run_by_trainer
        is_judged &= not self._is_plain(accelerator)  # (a look at its gradients would all-reduce them)
        versions = _read_versions(accelerator) if is_judged else []
        if len(versions) == len(self._versions) > 1 and all(map(operator.gt, versions, self._versions)):
            self._clips_early = True
        if is_judged and len(versions) < len(self._versions):  # It has dropped the gradients of a micro-batch.
            self._note(_OTHER)
        result = original(accelerator, loss, **kwargs)
        self._note(_BACKWARD)
        if is_judged:
            self._versions = [] if accelerator.gradient_state.sync_gradients else _read_versions(accelerator)
        self._context.rank.past.on_loss(loss)
        return result

    def _clip(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        norm = original(*args, **kwargs)
        self._context.rank.past.on_norm(norm)
        return norm

    def _accumulate(self, original: Callable[..., None], accelerator: Any, /, *args: Any, **kwargs: Any) -> None:
        original(accelerator, *args, **kwargs)
        if self._controller.training.is_run_by_trainer:
            return
        if self._is_plain(accelerator):
            self._controller.training.note_accumulation(accelerator.gradient_accumulation_steps)
            return
        if self._is_sharing and accelerator is not self._accelerator:
            self._begin_later_training(accelerator)
        self._note(_ACCUMULATE)
        self._controller.all_reduce.set_accumulating(not accelerator.sync_gradients)
        if self._is_sharing and not self._has_batch and accelerator.gradient_accumulation_steps > 1:
            raise UsageError(
                "the script trains batches that do not come from its loader, as with itertools.cycle(), so they "
                "cannot be shared; loop over the loader again, or add --divide epochs"
            )
        self._has_batch = False
        self._watch_rates(accelerator)

    def _begin_later_training(self, accelerator: Any) -> None:
        """Another accelerator has got its first micro-batch. Its first step is whole, and is judged anew."""
        if self._controller.work.plan is not None:
            raise UsageError(
                "the script goes on with another Accelerator and the same loader, so its micro-batches cannot be "
                "shared; keep one Accelerator, or add --divide epochs"
            )
        self._accelerator = accelerator
        self._is_sharing = False
        self._controller.counter.begin_training()
        self._events = _LOAD
        self._sampler = self._latest_sampler
        self._rates = None
        self._context.data.on_recipe(Recipe(framework=_NAME, micro_batches=accelerator.gradient_accumulation_steps))

    def _watch_rates(self, accelerator: Any) -> None:
        """A rate that changes inside a step is set by a count of batches. One that stays 0 is past its schedule."""
        groups = (group for optimizer in vars(accelerator).get("_optimizers", ()) for group in optimizer.param_groups)
        before = self._rates
        self._rates = [group["lr"] for group in groups if isinstance(group.get("lr"), float)]
        if before is not None and before != self._rates:
            self._note(_OTHER)
        self._idle_steps = self._idle_steps + accelerator.sync_gradients if set(self._rates) == {0} else 0
        if self._idle_steps == _IDLE_STEPS:
            self._doubt("trains on with a learning rate of 0")

    def _on_step(self) -> None:
        events = self._events
        self._events = None
        if events is None or self._controller.training.recipe.framework != _NAME:
            return
        if self._clips_early and self._controller.division.is_in_lockstep:
            self._controller.training.note_deviation(because(Cause.CLIPS_EARLY))
        # Several optimizers may take turns by the number of the batch, which the loop would count wrongly.
        optimizers = vars(self._accelerator).get("_optimizers", ())
        take_turns = len(optimizers) > 1 and 0 < len(self._stepped) < len(optimizers)
        if _REGULAR_STEP.fullmatch(events) and self._accelerator.gradient_state.sync_gradients and not take_turns:
            self._is_sharing = self._controller.division.is_in_lockstep
            if self._is_sharing and not self._controller.syncs.has_synced:
                points.STATE_DICT.set(Feature.FRAMEWORKS, self._read_weights)
        else:
            self._context.say_once(
                "this Accelerate loop counts as a plain loop. Otherwise it would need one prepared loader, "
                "accumulate() and one accelerator.backward() for each batch, and optimizers and schedulers that all "
                "step when Accelerate says"
            )
            self._context.data.on_recipe(Recipe(has_other_micro_batches=True))

    # The loader

    def _iterate(self, original: Callable[..., Iterator[Any]], loader: Any) -> Iterator[Any]:
        if self._controller.training.is_run_by_trainer or not self._context.data.may_train:
            return original(loader)
        if self._sampler is _LATER_SAMPLER and isinstance(loader.dataset, IterableDataset):
            self._context.data.name_training(loader)  # (otherwise only the script's first stream would train)
        return self._follow_loader(original(loader), loader)

    def _begin_epoch(self, sampler: object) -> None:
        is_nested = self._is_in_loop and (self._events or "").endswith(_LOAD)
        if self._events is not None and not is_nested:  # Until the first step, any loader may be the one that trains.
            self._events = ""
            self._sampler = sampler
            self._rates = None
        if sampler is self._sampler and self._is_sharing and not self._slot:
            self._queue = None

    def _follow_loader(self, batches: Iterator[Any], loader: Any) -> Iterator[Any]:
        """A loader is shared once it has fed a step. A resumed loader has the sampler of the whole one."""
        controller = self._controller
        sampler = sampler_of(loader)
        self._begin_epoch(sampler)
        steps_before = controller.counter.completed_steps
        try:
            for number, batch in enumerate(self._draw(batches, loader)):
                if controller.counter.completed_steps > steps_before and not self._is_in_loop:
                    self._sampler = sampler
                trains = sampler is self._sampler
                self._is_in_loop |= trains
                self._has_batch = True
                self._latest_sampler = sampler
                self._note(_LOAD if trains else _OTHER)
                yield from self._choose(batch, loader, number) if trains and self._is_sharing else [load(batch)]
        except GeneratorExit:
            if sampler is self._sampler and controller.counter.completed_steps > steps_before and not self._reads_sync:
                self._doubt("has left its loop without ever reading sync_gradients")
            raise
        finally:
            self._is_in_loop &= sampler is not self._sampler

    def _draw(self, batches: Iterator[Any], loader: Any) -> Iterator[Any]:
        """A step that spans two epochs would load from an iterator that has ended, so such a loop loads all."""
        deferral = self._context.data.loading.prepare(loader)
        sampler = sampler_of(loader)
        while True:
            is_shared = self._is_sharing and sampler is self._sampler
            is_lazy = is_shared and self._accelerator.gradient_state.sync_with_dataloader
            with self._context.loading(deferral) if is_lazy else nullcontext():
                drawn = list(islice(batches, 1))
            if not drawn:
                return
            yield drawn.pop()

    def _doubt(self, sign: str) -> None:
        if self._is_sharing:
            self._controller.training.note_deviation(because(Cause.COUNTS_MICRO_BATCHES))
            self._context.say_once(
                f"the script {sign}. If it decides by a number of batches, it trains otherwise than alone, since it "
                "gets only this machine's micro-batches; let it count when accelerator.sync_gradients is true"
            )

    @property
    def _slot(self) -> int:
        """The number of the next batch in its step."""
        return int(self._accelerator.step % self._accelerator.gradient_accumulation_steps)

    def _choose(self, batch: Any, loader: Any, number: int) -> Iterator[Any]:
        """Accelerate counts the other machines' batches too, and so steps when it does alone."""
        accelerator = self._accelerator
        counted = self._accelerator.step
        left = accelerator.gradient_accumulation_steps - self._slot
        ends_with_epoch = accelerator.gradient_state.sync_with_dataloader
        ends_epoch = ends_with_epoch and loader.end_of_dataloader
        if self._queue is None:
            length = length_of(loader) if ends_with_epoch else None
            count = left if length is None else max(1, min(left, length - number))
            self._queue = MicroBatchQueue(self._context, count, scales_loss=True)
        queue = self._queue
        ends_step = left == 1 or ends_epoch
        self._queue = None if ends_step else queue
        if not ends_step and queue.remaining <= self._context.rank.past.count_recorded_passes():
            yield load(batch)  # A replaying script reads as many losses as the record has.
        for own in queue.swap(batch, ends_step=ends_step):
            steps_before = self._controller.counter.completed_steps
            yield load(own)
            self._context.rank.side_effects.after_micro_batch()
            if ends_step and accelerator.step != counted and accelerator.distributed_type != "DEEPSPEED":
                self._check_step(was_made=self._controller.counter.completed_steps > steps_before)
            if accelerator.step == counted and not ends_epoch:
                self._context.say_once(
                    "the script has read its training loader outside accumulate(), and got only this machine's "
                    "batches. If that loop evaluates, put it inside torch.no_grad()"
                )
        accelerator.step = 0 if ends_epoch else counted + 1

    def _step(self, original: Callable[..., Any], optimizer: Any, /, *args: Any, **kwargs: Any) -> Any:
        result = self._reduce_first(original, optimizer, *args, **kwargs)
        self._note(_ASK)
        self._stepped.add(id(optimizer))
        return result

    def _reduce_first(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """The step needs its all-reduce even if the script has skipped the last backward pass.

        A plain loop that shares its micro-batches closes its own sums, which would be reduced twice.
        """
        controller = self._controller
        training = controller.training
        has_own_sums = training.runs_whole_loop and training.recipe.ranks == 1
        is_own_loop = self._accelerator is not None and not (training.is_run_by_trainer or has_own_sums)
        if is_own_loop and controller.all_reduce.is_owed and self._accelerator.gradient_state.sync_gradients:
            self._context.rank.gradients.complete()
        return original(*args, **kwargs)

    def _check_step(self, *, was_made: bool) -> None:
        """A script may leave out a step now and then, as after a loss that is not finite."""
        self._steps += 1
        if any(step < self._steps - 1 for key, step in self._last_steps.items() if key in self._stepped):
            self._doubt("lets its optimizers take turns")
        self._last_steps |= dict.fromkeys(self._stepped or self._last_steps, self._steps)
        self._stepped.clear()
        self._missed_steps += not was_made
        if self._missed_steps >= max(_MISSED_STEPS, self._steps / _MISSED_STEPS):
            raise UsageError(
                "the script does not step when Accelerate says so, and so its batches cannot be shared; call "
                "optimizer.step() whenever accelerator.sync_gradients is true, or add --divide epochs"
            )

    # Checkpoints and the end

    def _read_weights(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """After its loop, a script may save without Accelerate. The all-reduce has kept its weights equal anyway."""
        if is_main_thread() and not self._controller.all_reduce.is_enabled:
            return self._sync_first("state_dict", original, *args, **kwargs)
        return original(*args, **kwargs)

    def _sync_first(self, name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        context = self._context
        folder = next(iter(args[1:]), kwargs.get("output_dir"))
        is_replayed_save = name == "save_state" and not context.controller.orders.may_save
        if is_replayed_save and folder and any(Path(folder).glob("random_states_*")):
            return folder  # (that checkpoint has the weights of its step, which this script lacks)
        has_ended = self._sampler is not None and not self._is_in_loop
        is_due = has_ended or (name in _SAVING and context.controller.division.is_in_lockstep)
        may_sync = not context.controller.training.is_run_by_trainer and name not in self._lone_calls
        if is_due and may_sync and not context.rank.try_before_save():
            self._lone_calls.add(name)
            if name in _SAVING and not context.controller.all_reduce.is_enabled:
                context.say_once(
                    f"only some ranks call {name}(), so what it saves lacks the other machines' steps since the last "
                    "exchange. Call it on all ranks to avoid that"
                )
        return original(*args, **kwargs)


def _read_versions(accelerator: Any) -> list[int]:
    """Return how often each gradient was written in place."""
    parameters = parameters_of(vars(accelerator).get("_optimizers", ()))
    return [count_writes(p.grad) for p in parameters if p.grad is not None]
