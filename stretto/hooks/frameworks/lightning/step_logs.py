"""Makes what ``training_step`` logs cover the whole step, on every machine.

Each machine logs its own values at once. They then travel with the gradients, and Lightning's results are updated
again from their former state: with each micro-batch in its order, and with the mean of a batch's slices.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from ...intercept.patch import Function, assigned, replaced
from ...shared.dtypes import pack_tensors, unpack_tensors
from ...shared.torch_internals import count_ranks, without_modes
from ...shared.unrecorded import unrecorded
from ..context import AdapterContext
from ..signatures import has
from .metric_states import MetricStates

_OF_TRAINING_STEP: Final = "training_step."
_STATE: Final = ("value", "cumulated_batch_size")


class _Logged(NamedTuple):
    """One call of ``log()``. For an object of TorchMetrics, ``value`` is that of its latest batch, if it has one."""

    key: str
    value: Any
    batch_size: int


class _Part(NamedTuple):
    """What a machine has logged for its ``fraction`` of one micro-batch. ``tokens`` is what its ``loss`` counts for."""

    micro_batch: int
    fraction: float
    samples: int
    logged: list[_Logged]
    loss: float | None = None
    tokens: float | None = None


class StepLogs:
    """The logs of one ``fit()``."""

    def __init__(self, context: AdapterContext, trainer: Any) -> None:
        self._context = context
        self._controller = context.controller
        self._trainer = trainer
        self._results = trainer.fit_loop.epoch_loop._results
        self._is_known = has(type(self._results), "update_metrics(self, key, value, batch_size)")
        self._states = MetricStates(trainer)
        self._parts: list[_Part] = []
        self._is_computing = False
        self._before: dict[str, dict[str, Any]] = {}
        self.inexact: set[str] = set()
        """The names whose latest value was this machine's, or a mean over slices of something other than the loss."""

    def follow(self) -> AbstractContextManager[None]:
        return replaced(type(self._results), update_metrics=self._update) if self._is_known else nullcontext()

    @property
    def are_shared(self) -> bool:
        return self._is_known and count_ranks() == 1 and self._controller.orders.turn is None

    @contextmanager
    def computing(self, index: int) -> Iterator[None]:
        """Surround each of this machine's micro-batches with it."""
        if count_ranks() > 1 and self._controller.all_reduce.is_needed and self._controller.syncs.has_synced:
            self._controller.training.note_estimates("each machine has several ranks")
        if not (self.are_shared and self._controller.all_reduce.is_needed):
            yield
            return
        if not self._parts:
            with without_modes(), unrecorded:
                self._states.begin_step()
        data = self._context.data
        sliced = self._controller.work.sliced
        samples = 0 if data.progress.latest is None else data.slices.count_indices(data.progress.latest)
        self._parts.append(_Part(index, 1.0 if sliced is None else sliced, samples, []))
        with assigned(self, "_is_computing", True):
            yield

    def _update(self, original: Function, results: Any, /, key: str, value: Any, batch_size: int) -> None:
        if self._is_computing and self._parts and results is self._results and key.startswith(_OF_TRAINING_STEP):
            self._keep_state(key)
            number = value if isinstance(value, Tensor) else value._forward_cache
            is_number = isinstance(number, Tensor) and number.numel() == 1
            self._parts[-1].logged.append(_Logged(key, number.detach().clone() if is_number else None, int(batch_size)))
        original(results, key, value, batch_size)

    def _keep_state(self, key: str) -> None:
        """An update replaces these tensors, and does not write into them."""
        self._before.setdefault(key, {name: x for name, x in vars(self._results[key]).items() if name in _STATE})

    def pack(self, loss: Tensor | None) -> bytes:
        """Return what travels with the gradients. ``loss`` is that of the step's last micro-batch."""
        if not self._parts:
            return b""
        with without_modes(), unrecorded:
            parts = [part._replace(logged=[*map(_to_float, part.logged)]) for part in self._parts]
            if loss is not None and self._trainer.accumulate_grad_batches == 1:
                tokens = self._controller.work.tokens
                parts[-1] = parts[-1]._replace(loss=loss.sum().item(), tokens=tokens and tokens.own)
            return pack_tensors(parts, self._states.list_changes(parts[-1].fraction))

    def end_step(self, attachments: Sequence[bytes], micro_batches: int) -> None:
        """Take what :meth:`pack` has returned on all machines. This one's is the first. Alone, it has none."""
        if self._parts and attachments:
            with without_modes(), unrecorded, torch.no_grad():
                self._log_again([*map(_unpack, filter(None, attachments))], micro_batches)
        self._parts = []
        self._before = {}

    def _log_again(self, machines: list[tuple[list[_Part], dict[str, Tensor]]], micro_batches: int) -> None:
        note_estimates = self._controller.training.note_estimates
        if _covers(machines[0][0], micro_batches):
            return
        whole = [one for one in machines if _covers(one[0], micro_batches)]
        chosen = whole[:1] or [one for one in machines if any(part.fraction for part in one[0])]
        parts = [part for own, _ in chosen for part in own]
        if not _covers(parts, micro_batches):
            note_estimates("a step has lacked some of its samples")
            self.inexact |= set(map(_name_of, self._results))
            return
        if failed := self._states.merge([changes for _, changes in chosen]):
            note_estimates(f"the machines cannot add up the state of {min(failed)}", is_lasting=True)
            self._distrust(failed.values())
        by_call = defaultdict[tuple[int, str, int], list[tuple[_Part, _Logged]]](list)
        for part in parts:
            for number, one in enumerate(part.logged):
                earlier = sum(other.key == one.key for other in part.logged[:number])
                by_call[part.micro_batch, one.key, earlier].append((part, one))
        for key, state in self._before.items():
            vars(self._results[key]).update(state)
        for (_, key, _), calls in sorted(by_call.items()):
            if key in self._results:
                self._log(key, calls)
            elif self._context.rank.leader.is_here:
                note_estimates(f"only other machines have logged {_name_of(key)!r}")

    def _distrust(self, metrics: Collection[Any]) -> None:
        """The script may log these objects, or what they compute at the end of an epoch."""
        for key, result in self._results.items():
            if not key.startswith(_OF_TRAINING_STEP) or any(vars(result).get("value") is one for one in metrics):
                self.inexact.add(_name_of(key))

    def _log(self, key: str, calls: list[tuple[_Part, _Logged]]) -> None:
        """Update a result with the slices of one micro-batch."""
        result = self._results[key]
        if any(one.value is None for _, one in calls):
            return
        is_loss = all(one.value == part.loss for part, one in calls)
        if result.is_tensor and len(calls) > 1 and not is_loss:
            self.inexact.add(name := _name_of(key))
            if not (result.meta.is_mean_reduction or _are_counts(calls, result.meta)):
                clause = f"{name!r} may be a sum, a mean or an extreme of its batch"
                self._controller.training.note_estimates(clause, is_lasting=True)
        value, batch_size = _combine(calls, result.meta, is_loss=is_loss)
        if result.is_tensor:
            self._results.update_metrics(key, result.value.new_tensor(value), batch_size)
        elif result._forward_cache is not None:
            result._forward_cache = result._forward_cache.new_tensor(value)


def _name_of(key: str) -> str:
    """Return the name under which the script has logged a result. Its key begins with that of the hook."""
    return key.partition(".")[2]


def _to_float(one: _Logged) -> _Logged:
    return one._replace(value=None if one.value is None else float(one.value))


def _unpack(attachment: bytes) -> tuple[list[_Part], dict[str, Tensor]]:
    described, changes = unpack_tensors(attachment)
    parts = (_Part(*fields) for fields in described)
    return [part._replace(logged=[_Logged(*one) for one in part.logged]) for part in parts], changes


def _covers(parts: Sequence[_Part], micro_batches: int) -> bool:
    fractions = (sum(part.fraction for part in parts if part.micro_batch == index) for index in range(micro_batches))
    return all(math.isclose(fraction, 1) for fraction in fractions)


def _are_counts(calls: list[tuple[_Part, _Logged]], meta: Any) -> bool:
    return meta.is_sum_reduction and all(one.value.is_integer() for _, one in calls)


def _combine(calls: list[tuple[_Part, _Logged]], meta: Any, *, is_loss: bool) -> tuple[float, int]:
    """Return the value and the size of a batch. A script may pass its size as a constant, or may count its tokens."""
    values = [one.value for _, one in calls]
    sizes = [one.batch_size for _, one in calls]
    is_constant = len(set(sizes)) == 1 and any(one.batch_size != part.samples for part, one in calls)
    batch_size = sizes[0] if is_constant else sum(sizes)
    if _are_counts(calls, meta) and not is_loss:
        return sum(values), batch_size
    if (meta.is_max_reduction or meta.is_min_reduction) and not is_loss:
        return (max if meta.is_max_reduction else min)(values), batch_size
    weights: Sequence[float] = [part.fraction for part, _ in calls] if is_constant else sizes
    if is_loss and any(part.tokens for part, _ in calls) and all(part.tokens is not None for part, _ in calls):
        weights = [part.tokens or 0.0 for part, _ in calls]
    total = sum(x * weight for x, weight in zip(values, weights, strict=True) if weight)
    return total / (sum(weights) or 1), batch_size
