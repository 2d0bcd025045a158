"""Gives the loss of each slice its weight, and withdraws the claim of the same model where that is not exact."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, Final

from torch import Tensor

from ..data.slices import Slices
from ..filling.loop import FilledBatch
from ..shared.reasons import Cause, because
from ..shared.torch_internals import count_ranks
from ..step.controller import StepController
from .batches import Batch
from .findings import Findings
from .terms import ObstacleError, Term
from .weights import Reference, Weights

LEAST_FOR_BATCH_NORM: Final = 16


class Weighing:
    """The weight of each slice: what its loss was divided by, if the all-reduce can add that up, or its indices."""

    def __init__(self, controller: StepController, slices: Slices, say: Callable[[str], None]) -> None:
        self._controller = controller
        self._slices = slices
        self.say_once = cache(say)
        self._count_of_sample: dict[int, float] = {}  # By ordinal.
        self._has_accumulated = False
        self._draws_ahead = False
        self._sliced_losses: list[Reference] = []

    def on_dummy_batch(self, *, is_in_background: bool) -> None:
        """Call it for a batch that must not count. If the script draws ahead, another one is left out in its place."""
        if (is_in_background or self._draws_ahead) and self._controller.all_reduce.is_needed:
            self.doubt("the loop draws its batches ahead, and one was too small for all machines")

    def weigh(
        self, findings: Findings, loss: Tensor, ordinal: int, batch: Batch, filled: FilledBatch | None, hooks: ExitStack
    ) -> str | None:
        """Prepare a backward pass. Return why its weight is not exact, if so; None if its formula is new."""
        can_count = self._can_count(findings)
        self._controller.work.note_factors(())
        if (found := findings.match(loss, ordinal)) is None:
            self._count(self._estimate(ordinal, batch) if can_count else None, batch)
            references = findings.match_compiled(loss, ordinal)
            doubt = _judge_hidden(references, batch)
        else:
            reference, terms = found
            weights = reference.compare(terms, batch.samples, is_padded=batch.is_padded, filled=filled)
            references = [reference]
            doubt = self._use_count(weights, loss, ordinal, batch) if can_count else self._use_indices(weights, batch)
            self._controller.work.note_factors(weights.factors)
            self._draws_ahead |= weights.has_other_size
            scale_terms(terms, weights, batch.sliced, hooks)
        if batch.sliced not in (None, 1):
            self._report(doubt, findings, references, batch)
        return doubt

    def _can_count(self, findings: Findings) -> bool:
        """An all-reduce has one denominator, so it must follow a single backward pass of a single rank."""
        controller = self._controller
        if controller.training.recipe.micro_batches > 1 or count_ranks() > 1:
            return False
        if controller.work.plan is not None:
            return findings.passes == 1
        if not controller.training.runs_whole_loop:  # (there, every all-reduce is postponed)
            self._has_accumulated |= controller.all_reduce.is_accumulating
        return not self._has_accumulated

    def _use_count(self, weights: Weights, loss: Tensor, ordinal: int, batch: Batch) -> str:
        if weights.count is None and weights.doubt:
            self._count(self._estimate(ordinal, batch), batch)  # (the other machines may have counts)
        elif weights.count is None and self._slices.fills is not None:
            self._count_of_sample[ordinal] = 1.0  # A sum over all rows must count like one over filled rows.
            self._count(batch.samples, batch)
        elif weights.count is None:
            self._count_of_sample.pop(ordinal, None)
            return self._use_indices(weights, batch)
        else:
            is_clamped = weights.count <= 1 and not weights.follows_samples and not loss.detach().any()
            self._count_of_sample[ordinal] = weights.count / max(1, batch.samples)
            self._count(0.0 if is_clamped else weights.count, batch)
        return weights.doubt

    def _use_indices(self, weights: Weights, batch: Batch) -> str:
        work = self._controller.work
        if work.plan is not None and work.tokens is not None and work.tokens.divisor == weights.count:
            return weights.doubt  # The framework has counted the tokens of the whole step.
        self._count(None, batch)
        if not weights.follows_samples or (batch.lacks_samples and any(weights.powers)):
            return weights.doubt or "its loss is a mean over a varying number of items, which this loop cannot add up"
        return weights.doubt

    def _estimate(self, ordinal: int, batch: Batch) -> float | None:
        return self._count_of_sample[ordinal] * batch.samples if ordinal in self._count_of_sample else None

    def _count(self, count: float | None, batch: Batch) -> None:
        work = self._controller.work
        if not (self._slices.are_cut and self._controller.all_reduce.is_enabled):
            if work.plan is None:
                work.weigh_by_count(None)
        elif count is None:
            work.weigh_by_count(None)
        else:
            work.weigh_by_count(count * (work.batch_fraction(None) if batch.sliced is None else batch.sliced > 0))

    def _report(self, doubt: str | None, findings: Findings, references: list[Reference], batch: Batch) -> None:
        if doubt := doubt or findings.table:
            self.doubt(doubt)
        self._sliced_losses = references
        if batch.is_padded and not findings.ignores_padding:
            self.doubt("a slice may have less padding than its batch, which matters unless the model ignores it")
        if findings.has_batch_norm:
            self._controller.training.note_deviation(because(Cause.SLICED_BATCH_NORM))
            self._warn_of_small_slices()

    def end_pass(self) -> None:
        """Call it after a backward pass and its comparison. Slices that have passed none get no claim."""
        while self._sliced_losses:
            if unchecked := self._sliced_losses.pop().unchecked:
                self.doubt(unchecked)

    def _warn_of_small_slices(self) -> None:
        """Only slices that the user has asked for get so small."""
        if self._slices.verdict.least_samples == 1 and 0 < self._slices.usual_size < LEAST_FOR_BATCH_NORM:
            self.say_once(
                f"Batch norm gets slices of fewer than {LEAST_FOR_BATCH_NORM} samples, which can cost several points "
                "of accuracy. Use fewer machines, or --divide turns, which keeps the batches whole."
            )

    def doubt(self, clause: str) -> None:
        """Withdraw the claim. The run tells only its first reason, so later ones get a line of their own."""
        reason = because(Cause.INEXACT_SLICES, clause)
        self._controller.training.note_deviation(reason)
        if self._controller.training.deviation != reason:
            self.say_once(f"Slices may change this run, because {clause}.")


def _judge_hidden(references: list[Reference], batch: Batch) -> str | None:
    if not references:
        return None
    if any(one.has_sums for one in references):
        raise ObstacleError("its loss has a sum whose factors torch.compile hides")
    is_plain = all(one.has_plain_means for one in references) and not batch.is_padded
    return "" if is_plain else "torch.compile hides how many items its loss is a mean over"


def scale_terms(terms: list[Term], weights: Weights, sliced: float | None, hooks: ExitStack) -> None:
    """A slice is weighted like a mean. So scale each sum up to the size that it would have in the whole batch."""
    found = zip(terms, weights.powers, weights.scales, strict=True)
    for node, factor in {term.node: scale * (sliced or 1) ** (power - 1) for term, power, scale in found}.items():
        if factor != 1:
            hooks.enter_context(node.register_prehook(partial(_scale, factor)))


def _scale(factor: float, gradients: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(None if x is None else x * factor for x in gradients)
