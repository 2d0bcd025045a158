"""Gradients that an agent pushes to parameter servers, and the parameter values that it gets back.

Parameters lie in flat buckets. Their values are views of memory that the communicator writes, so values that it pulls
are in place for the next forward pass. Parameters on a GPU get a copy after each pull. The weight of an embedding
with ``sparse=True`` is a bucket of its own, of which only some rows are pushed.

Some parameters may be pushed only every few steps (the schedule ``per_layer``). They are in other buckets than those
that are pushed at every step. The first bucket is always pushed at every step, since the message that samples are
trained is sent with it. The other buckets are in the order in which backward reaches their parameters.

Gradients of several steps are pushed as their mean, with the sum of their weights; the server multiplies the learning
rate by this weight. So parameters move as far as if each step had been pushed, also with optimizers that do not depend
on the size of gradients.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce
from types import MappingProxyType

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from stretto.core import ParameterInfo
from stretto.core.devices import copy_each, each_to_cpu
from stretto.core.round import BucketLayout
from stretto.core.storages import own_storage
from stretto.errors import UsageError
from stretto.hooks.shared.manual_edits import ManualEdits
from stretto.parameter_server.optimizers import OptimizerSpec
from stretto.parameter_server.partitioning import BUCKET_BYTES, ServedBucket
from stretto.parameter_server.sparse_embeddings import RowBuffer, RowCache, rows_of, sparse_parameters
from stretto.parameter_server.training.batch_weights import BatchWeights
from stretto.training.buckets.bucket import BucketOptions, exchanged_parameters, plan_buckets


class GradientAccumulator(ABC):
    """The weighted mean of the gradients of one bucket since its last push.

    Attributes:
        weight: the sum of the weights; 0 if there are no gradients.
        has_gradient: for each parameter, whether it had a gradient in any of the steps.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self.weight = 0.0
        self._parameters = parameters
        self.has_gradient = [False] * len(parameters)

    def add(self, weight: float) -> None:
        """Add the present gradients of the parameters with this ``weight``."""
        if not self.weight:
            self.has_gradient = [False] * len(self.has_gradient)
        self.has_gradient = [
            had or p.grad is not None for had, p in zip(self.has_gradient, self._parameters, strict=True)
        ]
        self.weight += weight
        self._add(weight / self.weight if self.weight else 1.0)

    def take(self) -> tuple[Tensor, ...]:
        """Return the mean, in memory that the communicator can access, and start again from nothing."""
        mean = self._mean() if self.weight else ()
        self.weight = 0.0
        return mean

    @abstractmethod
    def _add(self, fraction: float) -> None:
        """Let the present gradients be this ``fraction`` of the mean."""

    @abstractmethod
    def _mean(self) -> tuple[Tensor, ...]: ...


class DenseAccumulator(GradientAccumulator):
    """Accumulates the gradients of ``parameters``, one after the other, in ``flat``."""

    def __init__(self, parameters: Sequence[nn.Parameter], flat: Tensor) -> None:
        super().__init__(parameters)
        self._flat = flat
        self._pieces = list(zip(parameters, flat.split([p.numel() for p in parameters]), strict=True))

    def _add(self, fraction: float) -> None:
        for p in self._parameters:
            if p.grad is not None and p.grad.is_sparse:
                raise UsageError(
                    f"a parameter of shape {list(p.shape)} has a sparse gradient, and is not an embedding's weight: "
                    "parameter servers support sparse gradients of nn.Embedding and nn.EmbeddingBag only"
                )
        gradients = iter(each_to_cpu([p.grad for p in self._parameters if p.grad is not None]))
        for p, mean in self._pieces:
            gradient = mean.new_zeros(()) if p.grad is None else next(gradients).reshape(-1)
            if fraction == 1:
                mean.copy_(gradient)
            else:
                mean.lerp_(gradient, fraction)

    def _mean(self) -> tuple[Tensor, ...]:
        return (self._flat,)


class SparseAccumulator(GradientAccumulator):
    """Accumulates the sparse gradients of an embedding's weight. The rows are pushed from ``buffer``."""

    def __init__(self, embedding: nn.Parameter, buffer: RowBuffer) -> None:
        super().__init__([embedding])
        self._embedding, self._buffer = embedding, buffer
        self._sum: Tensor | None = None

    def _add(self, fraction: float) -> None:
        terms = (None if fraction == 1 else self._sum, 1 - fraction), (self._embedding.grad, fraction)
        weighted = [x if factor == 1 else x * factor for x, factor in terms if x is not None]
        self._sum = reduce(torch.add, weighted) if weighted else None

    def _mean(self) -> tuple[Tensor, ...]:
        mean, self._sum = self._sum, None
        if mean is None:
            return ()
        rows = self._buffer.copy_in(rows_of(mean))
        return rows.rows, rows.values.reshape(-1)


@dataclass(frozen=True, slots=True)
class ServerBucket:
    """Parameters that lie one after the other.

    Attributes:
        flat: what is pushed; empty for an embedding, whose rows are pushed from a :class:`RowBuffer`.
        values: the values that come from the servers.
        width: elements of a row, for an embedding with sparse gradients; else 0.
    """

    parameters: tuple[nn.Parameter, ...]
    flat: Tensor
    values: Tensor
    width: int = 0

    def split(self, flat: Tensor) -> list[Tensor]:
        """Split a tensor with all elements of the bucket by parameter."""
        pieces = torch.split(flat, [p.numel() for p in self.parameters])
        return [piece.view_as(p) for piece, p in zip(pieces, self.parameters, strict=True)]

    def served_bucket(self, groups: Mapping[int, int]) -> ServedBucket:
        """Describe the bucket for servers. ``groups`` has the index of each parameter's param group, by its ``id``."""
        dtype = str(self.values.dtype).removeprefix("torch.")
        return ServedBucket(dtype, tuple((p.numel(), groups[id(p)]) for p in self.parameters), self.width)

    def layout(self, infos: Mapping[int, ParameterInfo]) -> BucketLayout:
        """Describe the bucket for codecs. ``infos`` has an entry for each parameter, by its ``id``."""
        dtype = str(self.values.dtype).removeprefix("torch.")
        return BucketLayout(self.values.numel(), tuple(infos[id(p)] for p in self.parameters), dtype)


def make_server_bucket(parameters: tuple[nn.Parameter, ...], options: BucketOptions, width: int = 0) -> ServerBucket:
    """Allocate a bucket. ``width``: elements of a row, for an embedding with sparse gradients."""
    numel, dtype = sum(p.numel() for p in parameters), parameters[0].dtype
    values = options.allocate(numel * dtype.itemsize)[: numel * dtype.itemsize].view(dtype)
    flat = values[:0] if width else options.allocate(values.nbytes)[: values.nbytes].view(dtype)
    return ServerBucket(parameters, flat, values, width)


class ServerGradients:
    """The parameters of ``models`` that ``optimizer`` updates. The servers make its steps.

    Args:
        allocate_local: ``allocate_local(nbytes)`` returns memory (uint8) that the communicator can access. Each agent
            may allocate other sizes.
        every: for parameters that are not pushed at every step, after how many steps, by ``id``.
        lazy: pull only those rows of embeddings that are looked up.

    Attributes:
        row_cache: which rows are up to date, if ``lazy``.
        weights: the weight of each bucket in the last push; 0 if it was not pushed.

    Raises:
        UsageError: servers do not support this optimizer, or no parameter is pushed at every step.
    """

    def __init__(
        self,
        models: Sequence[nn.Module],
        optimizer: Optimizer,
        options: BucketOptions,
        allocate_local: Callable[[int], Tensor],
        max_bytes: int = BUCKET_BYTES,
        every: Mapping[int, int] = MappingProxyType({}),
        *,
        lazy: bool = False,
    ) -> None:
        self.optimizer_spec = OptimizerSpec.from_optimizer(optimizer)
        self._optimizer, self._weight = optimizer, 1.0
        groups = {id(p): i for i, group in enumerate(optimizer.param_groups) for p in group["params"]}
        whole = {id(p): id(getattr(p, "whole", p)) for p in _all_parameters(models)}  # (p may be a part of a parameter)
        self._groups = {key: groups[known] for key, known in whole.items() if known in groups}
        sparse = {id(p) for p in sparse_parameters(models)}
        parameters = [p for p in exchanged_parameters(models) if id(p) in self._groups]
        members = _assign_to_buckets(parameters, sparse, max_bytes, every)
        self.buckets = [make_server_bucket(ps, options, ps[0].shape[1] if id(ps[0]) in sparse else 0) for ps in members]
        self._values = [bucket.split(bucket.values) for bucket in self.buckets]
        self._accumulators: list[GradientAccumulator] = [
            SparseAccumulator(b.parameters[0], RowBuffer(b.parameters[0], allocate_local))
            if b.width
            else DenseAccumulator(b.parameters, b.flat)
            for b in self.buckets
        ]
        self._intervals = [every.get(id(ps[0]), 1) for ps in members]
        self.weights = [0.0] * len(members)
        self.row_cache = RowCache({i: b.parameters[0] for i, b in enumerate(self.buckets) if b.width and lazy})
        self._steps, self._has_new_gradients = 0, False
        self._batch_weights = BatchWeights(parameters)
        self.edits = ManualEdits([p for bucket in self.buckets for p in bucket.parameters])
        self._unused: list[int] = []
        self._hidden_gradients: list[tuple[nn.Parameter, Tensor]] = []

    @property
    def served_buckets(self) -> tuple[ServedBucket, ...]:
        """The buckets as servers need to know them: sizes and param groups."""
        return tuple(bucket.served_bucket(self._groups) for bucket in self.buckets)

    def layouts(self, infos: Mapping[int, ParameterInfo]) -> list[BucketLayout]:
        """Describe the buckets for codecs. ``infos`` has an entry for each parameter, by its ``id``."""
        return [bucket.layout(infos) for bucket in self.buckets]

    @property
    def hyperparameters(self) -> tuple[float, ...]:
        """The present hyperparameters of the optimizer, then the indices of parameters without gradients in the last
        push.
        """
        return *self.optimizer_spec.read_hyperparameters(self._optimizer), *self._unused

    @property
    def push_due(self) -> bool:
        """Always True: at least one bucket is pushed at every step."""
        return True

    @property
    def has_unpushed(self) -> bool:
        """Whether gradients of earlier steps have not been pushed yet."""
        return any(accumulator.weight for accumulator in self._accumulators)

    def set_weight(self, weight: float) -> None:
        """Set the weight of the batch that is being trained."""
        self._batch_weights.on_batch(weight)

    def forget_step(self) -> None:
        """The script has left the optimizer's step out, so its gradients so far are not pushed."""
        self._batch_weights.forget_step()

    def batch_trained(self) -> None:
        """Backward has ended: the next push includes its gradients."""
        self._weight, self._has_new_gradients = self._batch_weights.end_step(), True

    def apply_values(self, *, all_rows: bool = False) -> None:
        """New values were pulled. Only parameters that are no views of them need a copy.

        Args:
            all_rows: whether all rows of embeddings were pulled, too.
        """
        self.edits.clear()
        self.row_cache.values_received(all_rows=all_rows)
        for parameters, values in self._separate():
            copy_each(parameters, values)

    def _separate(self) -> Iterator[tuple[list[Tensor], list[Tensor]]]:
        """For each bucket with such: the parameters that have memory of their own, as on a GPU, and their values."""
        for bucket, values in zip(self.buckets, self._values, strict=True):
            pairs = [
                (p.data, x) for p, x in zip(bucket.parameters, values, strict=True) if p.data_ptr() != x.data_ptr()
            ]
            if pairs:
                yield [p for p, _ in pairs], [x for _, x in pairs]

    def reset(self) -> None:
        """Drop gradients that were not pushed: other agents train these samples again."""
        self.edits.clear()
        self._read_parameters()
        self._has_new_gradients = False
        self.forget_step()
        for accumulator in self._accumulators:
            accumulator.weight = 0.0

    def shared_tensors(self) -> dict[int, Tensor]:
        """Return nothing: the parameters themselves have the values that all agents share."""
        return {}

    @torch.no_grad()
    def attach(self) -> None:
        """Let the parameters in CPU memory be views of the memory that the communicator writes."""
        self._read_parameters()
        for bucket, values in zip(self.buckets, self._values, strict=True):
            for p, x in zip(bucket.parameters, values, strict=True):
                if p.is_cpu:
                    p.data = own_storage(x)

    def _read_parameters(self) -> None:
        for parameters, values in self._separate():
            copy_each(values, each_to_cpu(parameters))

    @torch.no_grad()
    def close(self) -> None:
        """Give the parameters memory of their own again, and remove the hooks that weight gradients."""
        self._batch_weights.close()
        for bucket in self.buckets:
            for p in bucket.parameters:
                p.data = p.data.clone()

    @torch.no_grad()
    def take_push(self, *, everything: bool = False) -> list[tuple[Tensor, ...]]:
        """Return what to push, by bucket, and set :attr:`weights`.

        Parameters then have no gradients until :meth:`restore_gradients` is called. So ``optimizer.step()`` changes
        nothing in between.

        Args:
            everything: push all that was accumulated, not only the buckets that are due at this step.
        """
        if self._has_new_gradients:
            self._accumulate()
        due = [everything or self._steps % interval == 0 for interval in self._intervals]
        self.weights = [accumulator.weight * now for accumulator, now in zip(self._accumulators, due, strict=True)]
        has_gradient = [has for accumulator in self._accumulators for has in accumulator.has_gradient]
        self._unused = [parameter for parameter, has in enumerate(has_gradient) if not has]
        return [accumulator.take() if now else () for accumulator, now in zip(self._accumulators, due, strict=True)]

    def _accumulate(self) -> None:
        self._has_new_gradients = False
        self._steps += 1
        self.row_cache.check_gradients()
        for bucket, accumulator in zip(self.buckets, self._accumulators, strict=True):
            accumulator.add(self._weight)
            for p in bucket.parameters:
                if p.grad is not None:
                    self._hidden_gradients.append((p, p.grad))
                    p.grad = None

    def restore_gradients(self) -> None:
        """Give parameters the gradients back that :meth:`take_push` has removed."""
        for p, grad in self._hidden_gradients:
            p.grad = grad
        self._hidden_gradients.clear()

    @property
    def is_finite(self) -> bool:
        """Whether all values are finite."""
        return all(bool(bucket.values.isfinite().all()) for bucket in self.buckets)


def _assign_to_buckets(
    parameters: Sequence[nn.Parameter], sparse: set[int], max_bytes: int, every: Mapping[int, int]
) -> list[tuple[nn.Parameter, ...]]:
    """Return the parameters of each bucket: the last layers first, embeddings at the end.

    The first bucket is one that is pushed at every step.
    """
    order = {id(p): i for i, p in enumerate(parameters)}
    buckets = []
    for steps in {every.get(id(p), 1) for p in parameters}:
        dense = [p for p in parameters if id(p) not in sparse and every.get(id(p), 1) == steps]
        plans = plan_buckets([(p.numel(), p.dtype) for p in dense], max_bytes=max_bytes)
        buckets += [tuple(dense[entry.parameter] for entry in plan.entries) for plan in plans]
    buckets.sort(key=lambda ps: -order[id(ps[0])])
    buckets += [(p,) for p in parameters if id(p) in sparse]
    first = next((ps for ps in buckets if every.get(id(ps[0]), 1) == 1), None)
    if buckets and first is None:
        raise UsageError(
            "per_layer: at least one parameter must be pushed at every step: leave some parameters out, or push all of "
            f"them every few steps with delayed_nesterov({min(every.values(), default=16)})"
        )
    return sorted(buckets, key=lambda ps: ps is not first)


def _all_parameters(models: Sequence[nn.Module]) -> list[nn.Parameter]:
    return list({id(p): p for model in models for p in model.parameters()}.values())
