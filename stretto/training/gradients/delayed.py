"""Delayed gradients: gradients are averaged while the next ones are computed, and their mean is used one step later.

At the end of each backward, the synchronizer

1. waits for the exchange that was started at the end of the last backward,
2. starts to exchange the gradients of this backward, and
3. sets ``.grad`` to the mean of the gradients that the same backward of the last step had.

"The same backward" matters if a step has several. Then two losses are still added up, and networks that train against
each other (GANs) each get the gradient of their own loss. Every optimizer step uses gradients of weights that are one
step old; the first step uses zeros. If losses are scaled, the mean is rescaled to the present scale.

If a waiting agent is to join, if the strategy is to be changed, if this agent finds that it was disconnected, and after
the last batch, agents wait for the means of one step. The means that have not been used yet are added to what each
agent sends, so both are used in the same step, and no exchange is in progress. Waiting agents join only there.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from stretto.core.devices import to_devices
from stretto.core.round import DELAYED_BACKWARD, RoundResult
from stretto.training.buckets.bucket import (
    BUCKET_BYTES,
    NEGLIGIBLE_WEIGHT,
    BucketOptions,
    exchanged_parameters,
    make_buckets,
)
from stretto.training.buckets.model_buffers import ModelBuffers
from stretto.training.buckets.nonfinite import NonFiniteParameters
from stretto.training.gradients.backward_end import BackwardEnd
from stretto.training.gradients.earlier_gradients import EarlierGradients
from stretto.training.interface import (
    BucketExchange,
    Communication,
    Progress,
    read_status,
    write_status,
)
from stretto.training.synchronizer import Synchronizer


class GradientContext(Protocol):
    """What else the synchronizer must know about the gradients."""

    @property
    def loss_scale(self) -> float:
        """The factor by which losses are multiplied now."""
        ...

    @property
    def non_finite(self) -> NonFiniteParameters:
        """The parameters whose gradients had NaN or infinity in the exchange that ended last."""
        ...

    def set_non_finite(self, found: NonFiniteParameters) -> None:
        """Say which gradients that the next optimizer step uses had NaN or infinity."""
        ...


class Unscaled:
    """The context if losses are not scaled, and gradients are not checked for NaN and infinity."""

    loss_scale = 1.0
    non_finite = NonFiniteParameters()

    def set_non_finite(self, found: NonFiniteParameters) -> None: ...


@dataclass(slots=True)
class PendingExchange:
    """An exchange in progress, or whose result has not been read yet.

    Attributes:
        backward: the index of its backward within the step.
        trained_until: all batches up to this one are in it.
        loss_scale: the loss scale of its gradients.
        exchange: await this to get the result; None if the result was loaded from another agent.
    """

    backward: int
    trained_until: int
    loss_scale: float
    exchange: Awaitable[RoundResult] | None
    result: RoundResult | None = None


@dataclass(slots=True)
class MeanGradients:
    """The mean gradients of one backward.

    Attributes:
        buckets: for each bucket, the mean.
        flags: for each bucket, the mean flags of its parameters; 0 if no agent had a gradient.
        loss_scale: the loss scale of these gradients.
    """

    buckets: list[Tensor]
    flags: list[list[float]]
    loss_scale: float
    non_finite: NonFiniteParameters = field(default_factory=NonFiniteParameters)

    def add(self, other: MeanGradients) -> None:
        """Add other gradients, rescaled to the loss scale of these."""
        for mean, more in zip(self.buckets, other.buckets, strict=True):
            mean.add_(more, alpha=self.loss_scale / other.loss_scale)
        self.flags = [
            [*map(max, flags, others, strict=True)] for flags, others in zip(self.flags, other.flags, strict=True)
        ]
        self.non_finite |= other.non_finite


class DelayedGradientSynchronizer(Synchronizer):
    """Averages the gradients of ``models``, and sets ``.grad`` to the mean one step later.

    Args:
        status: memory for this agent's status and the mean of all
            (:func:`stretto.training.interface.status_tensors`).
        joining: this agent joins others that are training already.
        on_backward_end: called at the end of each backward; it must run :meth:`exchange`.

    Attributes:
        weight: the weight of this agent's next gradients in the mean.
        backward_ran: set to True when backward reaches a parameter.
    """

    stored_as = "Delayed"
    exchanges_between_steps = True
    regular_call = DELAYED_BACKWARD
    averages_gradients = True
    model_buffers: ModelBuffers

    def __init__(
        self,
        models: Sequence[nn.Module],
        options: BucketOptions,
        status: tuple[Tensor, Tensor],
        communication: Communication,
        progress: Progress,
        *,
        joining: bool,
        on_backward_end: Callable[[DelayedGradientSynchronizer], None],
        max_bytes: int = BUCKET_BYTES,
        context: GradientContext | None = None,
    ) -> None:
        self.model_buffers = ModelBuffers(models, options)
        numel, dtype = self.model_buffers.numel, self.model_buffers.dtype
        self.buckets = make_buckets(exchanged_parameters(models), numel, options, max_bytes, dtype)
        self._buffer_changes = torch.zeros(numel, dtype=dtype, device="cpu")
        self._status, self._communication, self._progress = status, communication, progress
        self._on_backward_end, self._context = on_backward_end, context or Unscaled()
        self._backward_end = BackwardEnd(lambda: on_backward_end(self))
        self.weight = 1.0
        self.backward_ran = False
        self._pending: PendingExchange | None = None
        self._means: dict[int, MeanGradients] = {}
        """Means that have not been used yet, by the index of their backward within the step."""
        self._due_in_step: dict[int, MeanGradients | None] = {}
        """The same for the means that wait for the optimizer step of the present batch."""
        self._step: tuple[int, int] | None = None
        self._optimizer_steps = 0
        self._backwards = 0
        self._backwards_of_last_step = 0
        self._non_finite = NonFiniteParameters()
        self._wait_next = joining
        """Whether agents wait for their means in the next step."""
        self._waits = False
        self._accumulates = False
        self._running = False
        parameters = [p for bucket in self.buckets for p in bucket.parameters]
        self._earlier = EarlierGradients(parameters)
        self._hooks = [p.register_post_accumulate_grad_hook(self._on_gradient) for p in parameters]

    @property
    def in_sync(self) -> bool:
        """Whether no exchange is in progress, and all means have been used."""
        return self._pending is None and not self._means

    def close(self) -> None:
        """Remove the hooks: backward leaves this agent's own gradients again."""
        self._earlier.close()
        for hook in self._hooks:
            hook.remove()

    def _on_gradient(self, _: Tensor) -> None:
        self.backward_ran = True
        if not self._accumulates and (not self._running or self._backward_end.was_interrupted):
            self._running = True
            self._backward_end.expect()

    @contextmanager
    def accumulate(self) -> Iterator[None]:
        """Inside the ``with`` block, backward only accumulates gradients; the next one outside exchanges the sum."""
        before, self._accumulates = self._accumulates, True
        try:
            yield
        finally:
            self._accumulates = before

    def release(self) -> None:
        """Exchange the accumulated gradients now, without another backward."""
        self._on_backward_end(self)

    async def on_optimizer_step(self) -> None:
        """The last optimizer has made a step. Without ``agent.shard()`` this tells where a step ends."""
        self._optimizer_steps += 1
        self._due_in_step.clear()

    async def before_batch(self, end: bool) -> None:
        self._due_in_step.clear()

    async def undo_backward_passes(self) -> None:
        """The script ends before the optimizer step: drop its gradients, and keep the means that it has not used."""
        if self._due_in_step:
            await self._receive_pending()
        for backward, means in self._due_in_step.items():
            self._means.pop(backward, None)
            if means is not None:
                self._means[backward] = means

    async def exchange(self) -> None:
        """Start to exchange the gradients in ``.grad``, and replace them by the mean that is due.

        Runs without autograd.
        """
        self._running = False
        if self.model_buffers.numel:
            self.model_buffers.copy_in(self._buffer_changes)
        await self._receive_pending()
        backward = self._next_backward()
        means = self._due_in_step[backward] = self._take_due(backward)
        earlier = [[self._earlier.take(p) for p in bucket.parameters] for bucket in self.buckets]
        loss_scale = self._context.loss_scale
        for number, bucket in enumerate(self.buckets):
            for index in range(len(bucket.parameters)):
                bucket.copy_gradient(index)
            bucket.copy_missing()
            weight, share = self.weight, self.accumulated_share
            if self._waits and means is not None:
                if not weight:  # (if all agents with samples are lost, the means must still arrive)
                    weight, share = NEGLIGIBLE_WEIGHT, None
                    bucket.local_elements.zero_()
                # The means get the weight of the whole step, by which the result is divided if an agent is lost.
                share = share or weight
                alpha = loss_scale / means.loss_scale * (share / weight)
                bucket.local_elements.add_(means.buckets[number], alpha=alpha)
                for index, flag in enumerate(means.flags[number]):
                    bucket.flags[index] = max(flag, float(bucket.flags[index]))
            if bucket.buffer_elements.numel():
                bucket.buffer_elements.copy_(self._buffer_changes)
            bucket.prepare_to_send(weight, share=share)
        own, mean = self._status
        write_status(own, self._progress.requests())
        exchanges = [BucketExchange(len(self.buckets), own, mean)]
        exchanges += [BucketExchange(number, bucket.flat, bucket.mean) for number, bucket in enumerate(self.buckets)]
        barrier = self._waits and backward == 0
        exchange = self._communication.all_reduce(exchanges, barrier=barrier)
        pending = PendingExchange(backward, self._progress.batches_drawn or 0, loss_scale, exchange)
        if self._waits:
            pending.result = result = await exchange  # (this may load the state of the others)
            self._handle_result(result, 0)
            self._wait_next &= not barrier
            means = self._read_means(pending, result)
        else:
            self._pending = pending
        self._set_gradients(means, earlier, loss_scale, first=backward == 0)

    def _next_backward(self) -> int:
        """Return the index within the step of the backward that has ended. At the first one, decide whether to wait."""
        batches = self._progress.batches_drawn
        step = (batches, 0) if batches is not None else (0, self._optimizer_steps)
        if step != self._step:
            self._step, self._backwards_of_last_step, self._backwards = step, self._backwards, 0
            last, switch = self._progress.last_batch_drawn, self._progress.switch_pending
            self._waits = self._wait_next or last or switch
        self._backwards += 1
        return self._backwards - 1

    def _take_due(self, backward: int) -> MeanGradients | None:
        """Return the means that are used after this backward.

        If agents wait in this step, none may be left afterwards. So the first backward also gets those of backwards
        that only earlier steps had.
        """
        due = self._means.pop(backward, None)
        for other in [*self._means] if self._waits and backward == 0 else ():
            if other >= self._backwards_of_last_step:
                left_over = self._means.pop(other)
                if due is None:
                    due = left_over
                else:
                    due.add(left_over)
        return due

    def _set_gradients(
        self, means: MeanGradients | None, earlier: list[list[Tensor | None]], loss_scale: float, *, first: bool
    ) -> None:
        """Set each ``.grad`` to the mean, plus the mean that it held before this backward."""
        found = means.non_finite if means is not None else NonFiniteParameters()
        self._non_finite = found if first else self._non_finite | found
        self._context.set_non_finite(self._non_finite)
        for number, bucket in enumerate(self.buckets):
            flags = means.flags[number] if means is not None else [1.0] * len(bucket.parameters)
            elements = means.buckets[number] if means is not None else torch.zeros_like(bucket.mean_elements)
            if means is not None and means.loss_scale != loss_scale:
                elements = elements * (loss_scale / means.loss_scale)
            pieces = to_devices(bucket.split(elements), bucket.parameters)
            for p, mean, flag, before in zip(bucket.parameters, pieces, flags, earlier[number], strict=True):
                if flag > 0:
                    self._earlier.set_gradient(p, mean if before is None else before.add_(mean))
                else:
                    self._earlier.set_gradient(p, before)

    async def wait_for_exchange(self) -> None:
        """Wait for the exchange in progress. Its means are used one step later."""
        pending = self._pending
        if pending is not None and pending.exchange is not None and pending.result is None:
            pending.result = await pending.exchange
            batches = self._progress.batches_drawn or 0
            self._handle_result(pending.result, max(0, batches - pending.trained_until))

    def _handle_result(self, result: RoundResult, not_included: int) -> None:
        """Read what an exchange has told about the other agents.

        Args:
            not_included: the number of batches that were drawn and are not in this exchange.
        """
        requests, _ = read_status(self._status[1])
        self._wait_next |= result.not_in_world or requests.join
        if not result.not_in_world:
            self._progress.on_weights_exchanged(result, requests, pending=not_included)

    async def _receive_pending(self) -> None:
        """Wait for the exchange in progress, and keep its means for the next step."""
        await self.wait_for_exchange()
        pending, self._pending = self._pending, None
        if pending is not None and pending.result is not None:
            means = self._read_means(pending, pending.result)
            if means is not None:
                self._means[pending.backward] = means

    def _read_means(self, pending: PendingExchange, result: RoundResult) -> MeanGradients | None:
        """Copy the means out of the buckets; None if this agent was disconnected."""
        if result.not_in_world:
            return None
        means = MeanGradients([], [], pending.loss_scale, self._context.non_finite)
        for bucket in self.buckets:
            buffers, flags = bucket.finish(result)
            means.buckets.append(bucket.mean_elements.clone())
            means.flags.append(flags)
            self.model_buffers.copy_out(buffers)
        return means

    # State for joining agents and checkpoints

    def shared_state(self) -> list[Any]:
        """Return the means that have not been used yet, in plain values."""
        pending, result = self._pending, self._pending.result if self._pending is not None else None
        received = None
        if pending is not None and result is not None and not result.not_in_world:
            means = [bucket.mean.clone() for bucket in self.buckets]  # (the next exchange overwrites the buckets)
            received = [pending.backward, pending.loss_scale, result.complete, means]
        if received is None and not self._means:
            return []
        unused = [[at, one.loss_scale, one.flags, one.buckets] for at, one in sorted(self._means.items())]
        return [{"came": received, "landings": unused, "places": self._backwards}]

    @torch.no_grad()
    def load_shared_state(self, state: list[Any]) -> None:
        """Load :meth:`shared_state`. The models have the shared weights already."""
        self._pending = None
        self._means.clear()
        self._due_in_step.clear()
        self.model_buffers.mark_shared()
        if not state:
            return
        if not isinstance(state[0], dict):  # of an older version: one mean, with values of buffers, not changes
            whole, *means = state
            self._load_received([0, 1.0, whole, means], buffer_changes=False)
            return
        (found,) = state
        self._backwards = found["places"]
        for backward, loss_scale, flags, means in found["landings"]:
            self._means[backward] = MeanGradients(
                [x.to("cpu", copy=True) for x in means], [list(x) for x in flags], loss_scale
            )
        if found["came"] is not None:
            self._load_received(found["came"], buffer_changes=True)

    def _load_received(self, received: Sequence[Any], *, buffer_changes: bool) -> None:
        """Load the means of an exchange that had ended, and was not read yet."""
        backward, loss_scale, whole, means = received
        for bucket, mean in zip(self.buckets, means, strict=False):
            bucket.load_mean(mean, buffer_changes=buffer_changes)
        self._pending = PendingExchange(backward, 0, loss_scale, None, RoundResult(0, (), whole))

    async def local_state(self) -> None:
        """Wait for the exchange in progress. This agent has no state of its own."""
        await self.wait_for_exchange()
