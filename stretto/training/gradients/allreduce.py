"""All-reduce of gradients during backward, the default strategy.

This is the path of one gradient:

1. Backward computes the gradient of a parameter, and calls the hook that :class:`GradientSynchronizer` has registered
   on it. The hook copies the gradient into its bucket (:mod:`stretto.training.buckets.bucket`), and makes
   ``.grad`` a view of the bucket. Nothing is copied if it is such a view already, as after
   ``zero_grad(set_to_none=False)``. Gradients on a GPU stay there until their bucket is complete, and are then copied
   together (:mod:`stretto.core.devices`).
2. When a bucket is complete, it is passed to the communicator (:meth:`stretto.training.step.Step.send_bucket`), which
   averages it over agents while backward goes on.
   Buckets are always sent in the same order, so that all agents exchange the same ones.
3. When backward ends, :meth:`GradientSynchronizer.finish` sends the remaining buckets, waits for all means, and sets
   ``.grad`` to them.
4. Everything after ``backward()`` sees the gradient of the whole batch: clipping, the ``GradScaler``, and
   ``optimizer.step()``.

If no agent has used a parameter, its ``.grad`` is ``None``, as in a single process.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch
from torch import Tensor, nn

from stretto.core.devices import to_devices
from stretto.core.round import RoundResult
from stretto.core.torch_internals import last_gradient_hook
from stretto.errors import UsageError
from stretto.training.buckets.bucket import (
    BUCKET_BYTES,
    NO_REQUESTS,
    BucketOptions,
    exchanged_parameters,
    make_buckets,
)
from stretto.training.buckets.model_buffers import ModelBuffers
from stretto.training.gradients.backward_end import BackwardEnd
from stretto.training.gradients.kept_gradients import KeptGradients
from stretto.training.interface import GradientCommunication
from stretto.training.synchronizer import Synchronizer


class GradientSynchronizer(Synchronizer):
    """Averages the gradients of ``models`` over agents in every backward.

    Args:
        order: if there are several synchronizers, those whose exchange is not finished, in the order in which backward
            has reached them. Only the first one may send.

    Attributes:
        weight: the weight of this agent's next gradients in the mean.
        backward_ran: set to True when backward reaches a parameter.
    """

    averages_gradients = True
    synchronous = True
    model_buffers: ModelBuffers

    def __init__(
        self,
        models: Sequence[nn.Module],
        options: BucketOptions,
        communication: GradientCommunication,
        *,
        order: deque[GradientSynchronizer] | None = None,
        max_bytes: int = BUCKET_BYTES,
    ) -> None:
        self._communication, self._order = communication, deque() if order is None else order
        self.model_buffers = ModelBuffers(models, options)
        numel, dtype = self.model_buffers.numel, self.model_buffers.dtype
        self.buckets = make_buckets(exchanged_parameters(models), numel, options, max_bytes, dtype)
        self.weight = 1.0
        self.backward_ran = False
        self._accumulates = False
        self._running = False
        self._skips_batch = False
        self._backward_end = BackwardEnd(self.finish)
        self._next_bucket = 0
        means = [mean for bucket in self.buckets for mean in bucket.mean_views]
        self._kept = KeptGradients(means, communication.find_tensors)
        self._waits: list[Callable[[], RoundResult | None]] = []
        self._hooks = [
            parameter.register_post_accumulate_grad_hook(self._make_hook(number, index))
            for number, bucket in enumerate(self.buckets)
            for index, parameter in enumerate(bucket.parameters)
        ]

    def close(self) -> None:
        """Remove the hooks: backward leaves this agent's own gradients again."""
        for hook in self._hooks:
            hook.remove()

    def _make_hook(self, number: int, index: int) -> Callable[[Tensor], None]:
        bucket = self.buckets[number]
        waits_for_end = len(self.buckets) == 1 and bucket.is_small  # (the exchange would not begin earlier)

        def on_gradient(p: Tensor) -> None:
            self.backward_ran = True
            if self._accumulates:
                return
            self.exchange_after_backward()
            if waits_for_end:
                return
            if number < self._next_bucket:
                raise UsageError(
                    "backward() has reached a layer again after its gradient was sent to the others, as when several "
                    "parts of activation checkpointing have the same layer: call checkpoint(..., use_reentrant=False)"
                )
            bucket.copy_gradient(index)
            # Hooks that the script has added later may still change this gradient: then the bucket is sent after them.
            is_last = last_gradient_hook(p) in (None, on_gradient)
            if not bucket.missing and is_last and self._order[0] is self and not self.sends_after_backward():
                self._send_buckets(incomplete=False)

        return on_gradient

    def exchange_after_backward(self) -> None:
        """Backward has reached a parameter of these models: exchange all gradients when it ends.

        Raises:
            UsageError: the last backward has ended with an exception, when others had a part of its gradients already.
        """
        if self._running and self._backward_end.was_interrupted:
            if self._next_bucket:
                raise UsageError(
                    "backward() was called again after one that ended with an exception, and a part of its gradients "
                    "was sent already: leave out that batch, with `continue` in a loop over agent.shard()"
                )
            self._running = False
            self._order.remove(self)
            for bucket in self.buckets:
                bucket.reset()
        if not (self._running or self._accumulates):
            self._running = True
            self._kept.free()
            self._order.append(self)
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
        self._running = True
        self._kept.free()
        self._order.append(self)
        self.finish()

    def exchange_without_batch(self, *, adds: bool) -> None:
        """Take part in the exchange of the others although this agent's script has skipped the batch.

        Args:
            adds: send the gradients that were accumulated before. They are used up then. Else nothing is sent, and
                gradients stay as they are.
        """
        parameters = [p for bucket in self.buckets for p in bucket.parameters]
        kept = [None if adds or p.grad is None else p.grad.clone() for p in parameters]
        weight = self.weight
        if not adds:
            self.weight = 0.0
            for p in parameters:
                p.grad = None
        self.release()
        self.weight = weight
        for p, grad in zip(parameters, kept, strict=True):
            p.grad = grad

    def exchange_rest(self) -> bool:
        """If an exception has ended backward, send the rest of the buckets without gradients, and drop the means.

        All models do that whose backward was interrupted, in the order in which the others exchange them.

        Returns:
            Whether there was an exception.

        Raises:
            UsageError: all gradients were sent already, so that the others do not know that this agent makes no step.
        """
        interrupted = self._running and self._backward_end.was_interrupted
        for synchronizer in [*self._order] if interrupted else ():
            synchronizer._exchange_rest()
        return interrupted

    def _exchange_rest(self) -> None:
        if self._next_bucket == len(self.buckets):
            raise UsageError(
                "backward() has ended with an exception when all gradients were exchanged, and the script has left out "
                "the step that the other agents make: let the script end, and the agent be restarted"
            )
        weight, self.weight, self._skips_batch = self.weight, 0.0, True
        for bucket in self.buckets[self._next_bucket :]:
            bucket.reset()
            for p in bucket.parameters:
                p.grad = None
        try:
            self.finish()
        finally:
            self.weight, self._skips_batch = weight, False
        for bucket in self.buckets:
            for p in bucket.parameters:
                p.grad = None

    def _send_buckets(self, *, incomplete: bool) -> None:
        """Send all buckets up to the first incomplete one; with ``incomplete`` all buckets."""
        while self._next_bucket < len(self.buckets):
            bucket = self.buckets[self._next_bucket]
            if bucket.missing and not incomplete:
                return
            buffers = bucket.copy_missing(self.model_buffers.buffers if bucket.buffer_elements.numel() else ())
            self.model_buffers.copy_in(bucket.buffer_elements, buffers)
            requests = self._communication.requests() if self._next_bucket == 0 else NO_REQUESTS
            if self._skips_batch:
                requests = requests._replace(batch_skipped=True)
            bucket.prepare_to_send(self.weight, requests, self.accumulated_share)
            self._waits.append(self._communication.all_reduce_bucket(self._next_bucket, len(self.buckets), bucket))
            self._next_bucket += 1

    def finish(self) -> None:
        """Send the remaining buckets, wait for all means, and set ``.grad`` to them. Called when backward ends."""
        try:
            with torch.no_grad():
                self._send_buckets(incomplete=True)
                results = [wait() for wait in self._waits]
                result = next((r for r in results if r is not None), None)
                if result is not None:
                    requests = self.buckets[0].requests
                    if self.buckets[-1].requests.batch_skipped:  # (known too late for the first one: exchange_rest())
                        requests = requests._replace(batch_skipped=True)
                    self._communication.on_gradients_averaged(result, requests)
                    result = replace(result, complete=result.complete and not requests.batch_skipped)
                for bucket in self.buckets:
                    buffer_changes, flags = bucket.finish(result)
                    means = to_devices(bucket.mean_views, bucket.parameters)
                    for parameter, mean, flag in zip(bucket.parameters, means, flags, strict=True):
                        self._kept.set_gradient(parameter, mean if flag > 0 else None)
                    self.model_buffers.copy_out(buffer_changes)
        except BaseException:
            for bucket in self.buckets:  # (backward may be repeated)
                bucket.reset()
            raise
        finally:
            self._running, self._next_bucket = False, 0
            self._order.popleft()
            self._waits.clear()
        self._communication.on_gradients_set()
