"""Sends or copies finished buckets of gradients while the backward pass computes the others.

That is only a head start. The ordinary offer and all its checks follow, and the early sum counts only if no machine's
gradients have changed since it has sent them.

A GPU runs far behind the script that queues its kernels. So an event marks where the queue has finished a bucket, and a
side stream encodes and copies the bucket after that event.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from torch import Tensor

from ...messages.gradients import Gradients, Grant, WriteGradients
from ...messages.rounds import Order
from ...shared.devices import SideStreams, wait_for
from ..link.connection import MachineConnection
from ..timing import WorkClock
from .tiled import TiledGradients

_PATIENCE_SECONDS: Final = 30.0
"""The machine process takes a rank for hung if one bucket takes twice as long."""


class EarlySend:
    """A thread has the connection from the start of one backward pass until :meth:`join`.

    Args:
        find_weight: returns the factor on the gradients. It may read the scale of a ``GradScaler`` from the device.
        grant: with one, the thread writes the buckets unasked, and makes no early offer.
    """

    def __init__(
        self,
        connection: MachineConnection,
        tiled: TiledGradients,
        offer: Gradients,
        find_weight: Callable[[], float],
        grant: Grant | None,
    ) -> None:
        self.grant = grant
        self._connection = connection
        self._sync_points = connection.sync_points
        self._tiled = tiled
        self._find_weight = find_weight
        self._weight: float | None = None
        self._has_samples = offer.fraction > 0
        self._has_failed = False
        self._sent: dict[int, list[int]] = {}
        """By bucket, the checksums of what was encoded."""
        self._kinds: list[tuple[bool, bool]] = []
        self._devices = {p.device for p in tiled.parameters if not p.is_cpu}
        self._streams = SideStreams(self._devices)
        self._events: dict[int, list[Any]] = {}
        self._missing = [set(map(id, tiled.parameters_in(bucket))) for bucket in range(len(tiled.tiles))]
        self._is_ready = [threading.Event() for _ in tiled.tiles]
        # The first bucket travels last. It tells which parameters have a gradient, so it waits for the whole pass.
        self._hooks = [
            p.register_post_accumulate_grad_hook(partial(self._on_gradient, bucket))
            for bucket in range(1, len(tiled.tiles))
            for p in tiled.parameters_in(bucket)
        ]
        self._thread = threading.Thread(target=self._send, args=(offer,), name="stretto gradients", daemon=True)
        self._thread.start()

    def _send(self, offer: Gradients) -> None:
        self._streams.select_device()
        if self.grant is None:
            self._connection.offer(offer, self._write)
            return
        for order in self._tiled.exact_orders:
            self._write(order, self._connection.grants.own_summand)

    def _on_gradient(self, bucket: int, p: Tensor) -> None:
        self._missing[bucket].discard(id(p))
        if not self._missing[bucket]:
            self._finish(bucket)

    def _finish(self, bucket: int) -> None:
        if not self._is_ready[bucket].is_set():
            self._events[bucket] = self._streams.record_events()
            self._is_ready[bucket].set()

    def _write(self, order: Order, memory: Tensor) -> None:
        assert isinstance(order, WriteGradients)
        self._has_failed = self._has_failed or not self._is_ready[order.bucket].wait(_PATIENCE_SECONDS)
        if self._has_failed:
            return
        try:
            with self._streams.after(self._events[order.bucket]):
                # DDP copies its own buckets back into the gradients, which changes nothing with one rank.
                self._has_failed = not (self._try_to_write(order, memory) or self._try_to_write(order, memory))
        except Exception:  # Memory may be short beside the activations. Any other error recurs in the ordinary send.
            self._has_failed = True

    def _try_to_write(self, order: WriteGradients, memory: Tensor) -> bool:
        """Return whether the script has left the gradients alone meanwhile."""
        if self._weight is None:
            self._weight = self._find_weight()
        before = self._tiled.count_writes(order.bucket)
        if order.bucket == 0:
            self._kinds = self._tiled.kinds
        self._sent[order.bucket] = self._tiled.write_with_checksums(
            memory, order, self._weight, has_samples=self._has_samples
        )
        return before == self._tiled.count_writes(order.bucket)

    def join(self, clock: WorkClock) -> None:
        """The backward pass has ended."""
        try:
            for bucket in range(len(self._is_ready)):
                self._finish(bucket)
            for hook in self._hooks:
                hook.remove()
            for device in self._devices:
                wait_for(device)  # Its time belongs to the step.
            with clock.stopped():
                self._thread.join()
        except BaseException:
            self._connection.hang_up()
            raise

    @property
    def was_ordered(self) -> bool:
        """False if the other machines have not been ready for it."""
        return bool(self._sent) or self._has_failed

    def confirm(self, final: TiledGradients, weight: float) -> bool:
        """Return whether exactly these gradients were sent, with this weight."""
        if self._connection.sync_points != self._sync_points:
            return False  # A round may have freed what was written.
        is_whole = len(self._sent) == len(self._is_ready) and not self._has_failed
        if not is_whole or weight != self._weight or [*map(id, final.parameters)] != [*map(id, self._tiled.parameters)]:
            return False
        sent = [checksum for checksums in self._sent.values() for checksum in checksums]
        return self._kinds == final.kinds and sent == final.checksum_buckets(self._sent)


class EarlyCopies:
    """The hooks of one backward pass, which write the gradients times ``weight`` into ``memory``.

    That serves a granted sum on the CPU, where a thread would only take a core from the pass. The hooks copy a bucket
    while it is in the cache. The all-reduce must follow the pass at once, since only autograd's own writes are noticed.
    """

    def __init__(self, tiled: TiledGradients, grant: Grant, memory: Tensor, weight: float) -> None:
        self._tiled = tiled
        self._grant = grant
        self._memory = memory
        self._weight = weight
        self._copied: dict[int, tuple[list[object], float]] = {}
        # The first parameter of a bucket usually gets its gradient last.
        self._hooks = [
            tiled.parameters_in(bucket)[0].register_post_accumulate_grad_hook(partial(self._copy, bucket))
            for bucket in range(1, len(tiled.tiles))
        ]

    def _copy(self, bucket: int, _: Tensor) -> None:
        if (squares := self._tiled.copy_bucket(self._memory, bucket, self._weight)) is not None:
            self._copied[bucket] = self._tiled.count_writes(bucket), squares

    def stop(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def confirm(self, final: TiledGradients, grant: Grant, weight: float) -> dict[int, float]:
        """Return the buckets that are still up to date, each with the sum of its squares."""
        if (grant, weight) != (self._grant, self._weight):
            return {}
        return {bucket: x for bucket, (writes, x) in self._copied.items() if writes == final.count_writes(bucket)}
