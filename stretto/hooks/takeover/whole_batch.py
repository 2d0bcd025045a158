"""Checks the recorded forward pass, and replaces the gradients of a slice with those of its batch."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext, suppress
from threading import get_ident
from typing import Any, Final, NamedTuple

from torch import Tensor

from ..calls.call import is_ordinary
from ..calls.forward_pass import ForwardPass, Sizes, copy_inputs, list_devices, list_inputs
from ..calls.gradients import differentiate, gradients_aside
from ..data.passes import Pass
from ..data.rank_data import RankData
from ..filling.loop import Filling
from ..intercept import points
from ..intercept.patch import Function
from ..script.gradients.parameters import are_zero, parameters_of
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.generator_states import list_generator_owners
from ..shared.reasons import Cause, because
from ..shared.torch_internals import count_ranks, without_modes

_ROUNDING: Final = 1e-6
_NOISE: Final = 0.2
_HIDDEN_DROPOUT: Final = "the dropout of its RNN allowed only a rough check of a step that was taken over"
_LEAST_COSINE: Final = 0.999
"""The weight of a slice changes how bfloat16 rounds its gradients."""


class _Slice(NamedTuple):
    """The script's latest batch, and the states that the generators had when it got that."""

    of_pass: Pass
    inputs: list[Any]
    generators: list[Tensor]


class WholeBatch:
    """The recorded forward pass of a loop with one rank, whose steps each have one batch and one backward pass."""

    def __init__(
        self,
        rank: Rank,
        data: RankData,
        filling: Filling,
        find_forward: Callable[[], ForwardPass | None],
        is_testing: Callable[[], bool],
        has_sums: Callable[[], bool],
    ) -> None:
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._is_testing = is_testing
        self._has_sums = has_sums
        self._filling = filling
        self._find_forward = find_forward
        self._is_only_pass = False
        self._slice: _Slice | None = None
        self._passes = 0
        self._thread: int | None = None  # The one that steps.

    def install(self) -> None:
        points.BATCH.set(Feature.TAKEOVER, self._on_batch)
        points.BACKWARD.set(Feature.TAKEOVER, self._backward)
        points.STEP_END.set(Feature.TAKEOVER, self._on_step)
        self._rank.gradients.compute_whole_batch = self._compute

    def _on_batch(self, current: Pass, batch: object) -> None:
        if not current.divided or get_ident() != self._thread or self._controller.training.is_run_by_trainer:
            return
        self._slice = None
        is_sliced = self._data.slices.latest is not None
        if is_sliced and self._is_only_pass and self._controller.all_reduce.is_needed and count_ranks() == 1:
            with without_modes() if self._is_testing() else nullcontext():
                states = [owner.get_rng_state() for owner in list_generator_owners()]
            self._slice = _Slice(current, list_inputs(batch), states)

    def _backward(self, proceed: Function, /, tensors: Any, *args: Any, **kwargs: Any) -> None:
        self._passes += 1
        if self._passes > 1 or not is_ordinary(tensors, *args, **kwargs):
            self._is_only_pass = False
        elif self._is_testing():
            self._is_only_pass = not self._has_earlier_gradients()
        proceed(tensors, *args, **kwargs)

    def _has_earlier_gradients(self) -> bool:
        with without_modes():
            gradients = [p.grad for p in parameters_of(self._rank.optimizers) if p.grad is not None]
            return bool(gradients) and not are_zero(gradients)

    def _on_step(self) -> None:
        self._thread = get_ident()
        self._passes = 0
        self._slice = None

    # A step that lacks slices

    def _compute(self) -> float | None:
        """Return the loss if the parameters now have the gradients of the whole batch. Otherwise they keep theirs."""
        if (forward := self._find_forward()) is None or (own := self._slice) is None or not self._is_only_pass:
            return None
        # After an exception, the run says that the step has lacked samples.
        with (
            self._filling.without_inputs([*own.inputs, *forward.older_tensors]),
            gradients_aside(parameters_of(self._rank.optimizers)) as gradients,
            suppress(Exception),
        ):
            follows = next(one for one in Sizes if self._reproduces(forward, own, gradients, one))
            whole = self._data.load_whole_batch(own.of_pass)
            placed = copy_inputs(list_inputs(whole), list_devices(own.inputs))
            with forward.isolated(), self._filling.taking_over(whole):
                if (loss := forward.run(placed, follows=follows)).isfinite():
                    gradients.update(self._take_gradients(loss))
                    return loss.item()
        return None

    def _reproduces(
        self, forward: ForwardPass, own: _Slice, gradients: dict[Tensor, Tensor | None], follows: Sizes
    ) -> bool:
        filled = self._filling.batch
        with forward.isolated(), self._filling.repeating(None if filled is None else filled.fill):
            for owner, state in zip(list_generator_owners(), own.generators, strict=True):
                owner.set_rng_state(state)
            try:
                loss = forward.run(copy_inputs(own.inputs, list_devices(own.inputs)), follows=follows)
            except (RuntimeError, ValueError, IndexError):  # (a size does not fit)
                return False
            self._filling.pause()
            if forward.has_hidden_dropout and math.isclose(
                loss.item(), self._rank.backward.loss or 0.0, rel_tol=_NOISE
            ):
                self._controller.training.note_deviation(because(Cause.INEXACT_SLICES, _HIDDEN_DROPOUT))
                return True
            if not (loss and math.isclose(loss.item(), self._rank.backward.loss or 0.0, rel_tol=_ROUNDING)):
                return False
            # The script may have begun to detach or to reverse a gradient. But sums and means differ in weight.
            pairs = [(gradients[p], gradient) for p, gradient in self._take_gradients(loss).items()]
        if any((own is None) != (gradient is None) for own, gradient in pairs):
            return False
        return self._has_sums() or not _differ_in_direction([pair for pair in pairs if pair[0] is not None])

    def _take_gradients(self, loss: Tensor) -> dict[Tensor, Tensor | None]:
        scaler = self._rank.overflows.describe()
        differentiate(loss, 1.0 if scaler is None else scaler.scale)
        found = {p: p.grad for p in parameters_of(self._rank.optimizers)}
        for p in found:
            p.grad = None
        return found


def _differ_in_direction(pairs: list[tuple[Any, Any]]) -> bool:
    """Return False after an overflow, and for a batch that does not count."""

    def dot(first: int, second: int) -> float:
        return sum(float((pair[first].cpu().float() * pair[second].cpu().float()).sum()) for pair in pairs)

    return dot(0, 1) < _LEAST_COSINE * math.sqrt(dot(0, 0) * dot(1, 1))
