"""Sends finished buckets of gradients while the backward pass computes the others.

The buckets follow the order of an earlier pass, as in DDP. That is a guess: the last bucket checks that the gradients
are still those that were sent.

A CPU encodes a bucket in the hook, while it is in the cache. A GPU runs far behind the script that queues its kernels.
So an event marks where the queue has finished a bucket, and a thread encodes it after that event, in a side stream.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any

import torch
from torch import Tensor

from ...shared.devices import SideStreams
from ...shared.torch_internals import without_dispatch_modes
from ...shared.unrecorded import unrecorded
from ..timing import WorkClock
from .summand import GradientSummand
from .transfer import Transfer


class OrderWatch:
    """The hooks that note in which order one backward pass finishes the gradients of these parameters."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._finished: list[int] = []
        self._hooks = [p.register_post_accumulate_grad_hook(partial(self._note, at)) for at, p in enumerate(parameters)]

    def _note(self, number: int, _: Tensor) -> None:
        self._finished.append(number)

    def stop(self) -> tuple[int, ...]:
        """Return their numbers. With reentrant checkpointing, a gradient may be finished several times."""
        for hook in self._hooks:
            hook.remove()
        return tuple(dict.fromkeys(reversed(self._finished)))[::-1]


class EarlySend:
    """The hooks of one backward pass, which have the transfer until :meth:`stop`.

    Args:
        find_weight: returns the factor on the gradients. It may read the scale of a ``GradScaler`` from the device.

    Attributes:
        has_failed: whether an error has left the transfer in an unknown state.
    """

    def __init__(
        self, transfer: Transfer, summand: GradientSummand, find_weight: Callable[[], float], clock: WorkClock
    ) -> None:
        self._transfer = transfer
        self._summand = summand
        self._find_weight = find_weight
        self._clock = clock
        self.has_failed = False
        parameters = summand.trained.parameters
        devices = {p.device for p in parameters if not p.is_cpu}
        self._streams = SideStreams(devices)
        self._finished: SimpleQueue[tuple[int, list[Any]]] = SimpleQueue()
        self._thread = threading.Thread(target=self._follow, name="stretto gradients", daemon=True) if devices else None
        self._hooks = [
            parameters[number].register_post_accumulate_grad_hook(partial(self._on_finished, buckets))
            for number, buckets in summand.layout.finished_buckets.items()
        ]
        summand.is_early = True
        if self._thread is not None:
            self._thread.start()

    def _on_finished(self, buckets: int, _: Tensor) -> None:
        if self._thread is None:
            with self._clock.stopped():
                self._send(buckets)
        else:
            self._finished.put((buckets, self._streams.record_events()))

    def _follow(self) -> None:
        self._streams.select_device()
        while True:
            buckets, events = self._finished.get()
            with self._streams.after(events):
                if not buckets:
                    self._streams.wait()
                    return
                with suppress(Exception):  # Memory may be short beside the activations. Other errors recur later.
                    self._send(buckets)

    @unrecorded
    @without_dispatch_modes()
    @torch.no_grad()
    def _send(self, buckets: int) -> None:
        try:
            if not self._transfer.written:
                self._summand.weight = self._find_weight()
            while self._transfer.written < buckets and not self.has_failed:
                self._transfer.write_next()
                self._transfer.flush()
        except BaseException:
            self.has_failed = True
            raise

    def stop(self) -> None:
        """Wait until the device has ended the pass, whose time belongs to the step."""
        for hook in self._hooks:
            hook.remove()
        if self._thread is not None:
            self._finished.put((0, self._streams.record_events()))
            self._thread.join()
        self._summand.is_early = False
