"""Shares the micro-batches of ``Trainer``.

``Trainer`` draws all micro-batches of a step, and counts their tokens. Then it calls ``training_step`` for each.
In Transformers 4, the short list at the end of an epoch may get no step, and counts toward the next one. So only a full
list is planned ahead, and loaded in part. Other micro-batches wait until ``Trainer`` says that their step ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Final

from torch import Tensor

from ...calls.effects import list_values
from ...data.lazy_batches import load, load_all
from ...intercept import points
from ...intercept.patch import assigned
from ...shared.errors import UsageError
from ...shared.reasons import Cause, because
from ...shared.torch_internals import without_modes
from ...step.values import StepPlan, TokenCount
from ..context import AdapterContext
from .denominator import Denominator
from .step import TrainerStep
from .tokens import LoadedTokens

_CHECKED_STEPS: Final = 2
_DIVISOR: Final = "current_gradient_accumulation_steps"
_COUNTING: Final = ("get_batch_samples", "_get_num_items_in_batch")


@dataclass(frozen=True)
class _MicroBatch:
    """A call of ``training_step``, with this machine's slice of its samples and the number that divides its loss."""

    train: Callable[[], Tensor]
    sliced: float | None
    divisor: int | None


class SharedMicroBatches:
    """The wrappers of ``get_batch_samples`` and ``training_step`` that compute only this machine's part."""

    def __init__(self, context: AdapterContext, trainer: Any, step: TrainerStep, loader: Any) -> None:
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._step = step
        self._deferral = context.data.loading.prepare(loader, self._choose_loaded)
        self._obstacle = _find_obstacle(trainer)
        self._denominator = Denominator(context, trainer)
        self._slices: list[float | None] = []
        """One for each drawn micro-batch that ``Trainer`` has yet to give to ``training_step``."""
        self._micro_batches: list[_MicroBatch] = []
        """The micro-batches that it has given in this step."""
        self._count: int | None = None
        """The number of micro-batches in this step, once it is planned."""
        self._tokens = LoadedTokens(trainer, [], None)
        """Empty unless all micro-batches are loaded."""
        self._planned_steps = 0
        self._repeats_batches = False
        self._losses: list[Tensor] = []

    # get_batch_samples

    def _choose_loaded(self, count: int) -> range | None:
        is_full = count == self._controller.training.recipe.micro_batches
        return None if is_full and self._context.data.loading.leaves_out_batches else range(count)

    def draw(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not self._obstacle and len(args) >= 2:
            iterator, most, *rest = args
            return self._draw_lazily(iterator, most, lambda some: original(iter(some), len(some), *rest, **kwargs))
        if self._obstacle:
            self._context.data.loading.explain(self._obstacle)
        loaded = original(*args, **kwargs)
        if loaded[0]:
            self._on_drawn(loaded[0])
            self._on_loaded(*loaded[:2])
        return loaded

    def _draw_lazily(self, iterator: Iterator[Any], most: int, collect: Callable[[list[Any]], Any]) -> Any:
        with self._context.loading(self._deferral):
            batches = list(islice(iterator, most))
        if not batches:
            return collect([])
        self._on_drawn(batches)
        self._tokens = LoadedTokens(self._trainer, [], None)
        if self._step.is_skipped:
            return batches, None
        if self._is_full(batches) and self._context.data.loading.leaves_out_batches:
            self._begin_step(len(batches))
            is_lazy = self._deferral.is_lazy
            with self._context.timing(self._deferral):
                return batches, self._denominator.find(batches, lambda batch: collect([batch])[1], is_lazy=is_lazy)
        with self._context.timing(self._deferral) if self._is_full(batches) else nullcontext():  # (slices)
            loaded = collect(load_all(batches))
        self._on_loaded(*loaded)
        return loaded

    def _on_drawn(self, batches: list[Any]) -> None:
        self._step.announce()
        count = len(batches)
        self._slices = self._context.data.slices.find_latest(count) or [None] * count
        if self._planned_steps < _CHECKED_STEPS and count > 1:
            first, second = map(list_values, load_all(batches[:2]))
            self._repeats_batches = bool(first) and first == second

    def _on_loaded(self, batches: list[Any], total: object) -> None:
        self._tokens = LoadedTokens(self._trainer, batches, total)
        if self._is_full(batches):
            self._begin_step(len(batches))

    def _is_full(self, batches: list[Any]) -> bool:
        return len(batches) == self._controller.training.recipe.micro_batches and not self._micro_batches

    def _begin_step(self, count: int) -> None:
        self._count = count
        self._losses = []
        self._planned_steps += 1
        plan = self._step.begin(count)
        if self._controller.all_reduce.is_needed:
            self._weigh_slices(plan)

    def _weigh_slices(self, plan: StepPlan) -> None:
        """``Trainer`` has counted the tokens of only this machine's slices."""
        tokens = self._tokens
        slices = [*(one.sliced for one in self._micro_batches), *self._slices]
        is_one_mean = plan.count == 1 and tokens.has_labels and self._controller.training.recipe.is_known
        if None in slices or not (tokens.is_mean_of_step or is_one_mean):
            return
        if tokens.are_equal_on_ranks and len(tokens) == plan.count:
            own = tokens.count(index for index in plan.assigned if slices[index])
            total = tokens.count(range(plan.count))
            with without_modes():  # (the test of the loss would take this for the script's read)
                self._controller.work.weigh_by_tokens(TokenCount(float(total), float(own)))
        elif tokens.has_sequences:
            self._controller.training.note_deviation(because(Cause.UNCOUNTED_TOKENS))

    # training_step

    def train(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Return zero, and with the last micro-batch the loss of the whole step."""

        def train() -> Any:
            points.MICRO_BATCH.fire(args[1] if args[1:] else kwargs.get("inputs"))
            call = partial(original, *map(load, args), **{name: load(x) for name, x in kwargs.items()})
            return self._context.carried_state.compute((call.args, call.keywords), call)

        if not self._slices:
            return train()
        self._micro_batches.append(_MicroBatch(train, self._slices.pop(0), getattr(self._trainer, _DIVISOR, None)))
        if self._count is None and self._trainer.accelerator.sync_gradients:
            self._begin_step(len(self._micro_batches))
        ends_step = len(self._micro_batches) == self._count
        self._step.on_batch(ends_step=ends_step)
        loss = self._step.zero()
        if self._count is not None and not self._step.is_skipped:
            self._compute_due(ends_step=ends_step)
            if ends_step:
                loss = loss + self._complete_step()
                self._step.count_loss(loss, self._losses)
        if ends_step:
            self._micro_batches = []
            self._count = None
            self._denominator.end_step()
        return loss

    def _compute_due(self, *, ends_step: bool) -> None:
        due = self._controller.work.take_micro_batches(len(self._micro_batches) - 1, ends_step=ends_step)
        for index in due:
            # DeepSpeed steps after any backward pass that synchronizes.
            with assigned(self._trainer.accelerator, "sync_gradients", ends_step and index == due[-1]):
                self._compute_own(index)

    def _compute_own(self, index: int) -> None:
        micro_batch = self._micro_batches[index]
        with assigned(self._trainer, _DIVISOR, micro_batch.divisor):
            self._context.begin_micro_batch(micro_batch.sliced, self._trainer)
            self._losses.append(self._compute([index]))
            self._context.rank.micro_batches.extend()
            self._context.rank.side_effects.after_micro_batch()
        if self._repeats_batches and self._controller.training.deviation is not None:
            raise UsageError(
                f"{type(self._trainer).__name__} repeats its batches and counts its calls of training_step, so "
                "machines that share a step would drop samples. Add --data own, and give each machine its own files"
            )

    def _compute(self, indices: Sequence[int]) -> Tensor:
        loss = self._step.zero()
        for micro_batch in (self._micro_batches[index] for index in indices):
            with assigned(self._trainer, _DIVISOR, micro_batch.divisor):
                own = self._denominator.observe(micro_batch.train)
            if scale := self._controller.work.loss_scale():  # (a loss that does not count may be NaN)
                loss = loss + scale * own
        return loss

    def _take_over(self, indices: Sequence[int]) -> Tensor:
        self._denominator.add(indices)
        return self._compute(indices)

    def _complete_step(self) -> Tensor | float:
        """Complete the gradients, and return the loss to log. With local steps, that is a mean over the own tokens."""
        plan = self._controller.work.plan
        assert plan is not None
        tokens = self._tokens
        is_local = not self._controller.all_reduce.is_enabled
        loss = self._context.rank.gradients.complete(sum(self._losses, 0.0), self._take_over)
        if is_local and tokens.is_mean_of_step and len(tokens) == plan.count:
            expected = tokens.count(range(plan.count)) * len(plan.computed) / plan.count
            return loss * expected / tokens.count(plan.computed)
        return loss * self._denominator.own_factor if is_local else loss


def _find_obstacle(trainer: Any) -> str:
    """Return why this trainer must see all batches."""
    if getattr(trainer.args, "include_num_input_tokens_seen", "no") not in ("no", False, None):
        return "include_num_input_tokens_seen counts them"
    if trainer.args.n_gpu > 1 and not trainer.args.average_tokens_across_devices:
        return "average_tokens_across_devices is off"
    for name in _COUNTING:
        if hasattr(trainer, name) and getattr(trainer, name).__module__ != "transformers.trainer":
            return f"{type(trainer).__name__} has its own {name}"
    return ""
