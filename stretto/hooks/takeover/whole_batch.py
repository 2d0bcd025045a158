"""Decides when the forward pass is recorded, checks it, and replaces a slice's gradients with those of its batch."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext, suppress
from threading import get_ident
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ..calls.call import is_ordinary
from ..calls.trees import list_tensors
from ..data.passes import Pass
from ..data.random_streams import keeping_generators, list_generator_owners
from ..data.rank_data import RankData
from ..intercept import points
from ..intercept.patch import Function
from ..script.gradients.tiled import are_zero, parameters_of
from ..script.rank import Rank
from ..shared.features import Feature
from ..shared.torch_internals import count_ranks, without_modes
from .recording import ForwardPass, Recording

_ROUNDING: Final = 1e-6
_LEAST_COSINE: Final = 0.999
"""The weight of a slice changes how bfloat16 rounds its gradients."""


class _Slice(NamedTuple):
    """The script's latest batch, and the states that the generators had when it got that."""

    of_pass: Pass
    tensors: list[Tensor]
    generators: list[Tensor]


class WholeBatch:
    """The recorded forward pass of a loop with one rank, whose steps each have one batch and one backward pass."""

    def __init__(
        self, rank: Rank, data: RankData, is_testing: Callable[[], bool], has_sums: Callable[[], bool]
    ) -> None:
        self._rank = rank
        self._data = data
        self._controller = data.controller
        self._is_testing = is_testing
        self._has_sums = has_sums
        self._recording: Recording | None = None
        self._forward: ForwardPass | None = None
        self._slice: _Slice | None = None
        self._passes = 0
        self._thread: int | None = None  # The one that steps.

    def install(self) -> None:
        points.BATCH.set(Feature.TAKEOVER, self._on_batch)
        points.BACKWARD.set(Feature.TAKEOVER, self._backward)
        points.BEFORE_UPDATE.set(Feature.TAKEOVER, self._stop_recording)
        points.STEP_END.set(Feature.TAKEOVER, self._on_step)
        self._rank.gradients.compute_whole_batch = self._compute

    def _on_batch(self, current: Pass, batch: object) -> None:
        if not current.divided or get_ident() != self._thread or self._controller.training.is_run_by_trainer:
            return
        self._stop_recording()
        self._slice = None
        if self._data.slices.latest is None:
            if self._is_testing() and not (self._passes or count_ranks() > 1):  # Nothing is compiled now.
                self._recording = Recording(list_tensors(batch))
        elif self._forward is not None and self._controller.all_reduce.is_needed:
            with without_modes() if self._is_testing() else nullcontext():
                states = [owner.get_rng_state() for owner in list_generator_owners()]
            self._slice = _Slice(current, list_tensors(batch), states)

    def _backward(self, proceed: Function, /, tensors: Any, *args: Any, **kwargs: Any) -> None:
        self._passes += 1
        if self._passes > 1 or not is_ordinary(tensors, *args, **kwargs):
            self._forward = None
        elif self._recording is not None:
            forward = self._recording.finish(self._rank.backward.unscale(tensors))
            self._forward = None if self._has_earlier_gradients() else forward
        proceed(tensors, *args, **kwargs)

    def _has_earlier_gradients(self) -> bool:
        with without_modes():
            gradients = [p.grad for p in parameters_of(self._rank.optimizers) if p.grad is not None]
            return bool(gradients) and not are_zero(gradients)

    def _on_step(self) -> None:
        self._thread = get_ident()
        self._passes = 0
        self._slice = None

    def _stop_recording(self) -> None:
        if self._recording is not None and get_ident() == self._thread:
            self._recording.close()
            self._recording = None

    # A step that lacks slices

    def _compute(self) -> bool:
        """Return whether the parameters now have the gradients of the whole batch. Otherwise they keep theirs."""
        if self._forward is None or self._slice is None:
            return False
        with suppress(Exception), keeping_generators():  # The run then says that the step has lacked samples.
            if (loss := self._find_loss(self._forward, self._slice)) is not None and loss.isfinite():
                for p, gradient in self._find_gradients(loss).items():
                    p.grad = gradient
                return True
        return False

    def _find_loss(self, forward: ForwardPass, own: _Slice) -> Tensor | None:
        for follows_sizes in (False, True):
            if self._reproduces(forward, own, follows_sizes=follows_sizes):
                whole = list_tensors(self._data.load_whole_batch(own.of_pass))
                placed = [x.to(like.device) for x, like in zip(whole, own.tensors, strict=True)]
                return forward.run(placed, follows_sizes=follows_sizes)
        return None

    def _reproduces(self, forward: ForwardPass, own: _Slice, *, follows_sizes: bool) -> bool:
        for owner, state in zip(list_generator_owners(), own.generators, strict=True):
            owner.set_rng_state(state)
        try:
            loss = forward.run([x.detach().clone() for x in own.tensors], follows_sizes=follows_sizes)
        except (RuntimeError, ValueError, IndexError):  # (a size does not fit)
            return False
        if not (loss and math.isclose(loss.item(), self._rank.backward.loss or 0.0, rel_tol=_ROUNDING)):
            return False
        # The script may have begun to detach or to reverse a gradient. But a slice's sums and means differ in weight.
        pairs = [(p.grad, gradient) for p, gradient in self._find_gradients(loss).items()]
        if any((own is None) != (gradient is None) for own, gradient in pairs):
            return False
        return self._has_sums() or not _differ_in_direction([pair for pair in pairs if pair[0] is not None])

    def _find_gradients(self, loss: Tensor) -> dict[Tensor, Tensor | None]:
        """The parameters keep those that they have. ``autograd.grad()`` would fail with reentrant checkpointing."""
        kept = {p: p.grad for p in parameters_of(self._rank.optimizers)}
        scaler = self._rank.overflows.describe()
        try:
            for p in kept:
                p.grad = None
            with torch.enable_grad():
                points.BACKWARD.run(loss if scaler is None else loss * scaler.scale)
            return {p: p.grad for p in kept}
        finally:
            for p, gradient in kept.items():
                p.grad = gradient


def _differ_in_direction(pairs: list[tuple[Any, Any]]) -> bool:
    """Return False after an overflow, and for a batch that does not count."""

    def dot(first: int, second: int) -> float:
        return sum(float((pair[first].float() * pair[second].float()).sum()) for pair in pairs)

    return dot(0, 1) < _LEAST_COSINE * math.sqrt(dot(0, 0) * dot(1, 1))
