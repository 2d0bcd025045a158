"""Sends finished buckets of gradients while the backward pass computes the others.

That is only a head start. The ordinary offer and all its checks follow, and the early sum counts only if no machine's
gradients have changed since it has sent them.
"""

from __future__ import annotations

import math
import threading
import time
from functools import partial
from typing import Final

from torch import Tensor

from ..gradient_messages import Gradients, Overlap, WriteGradients
from ..messages import Order
from ..shared.devices import wait_for
from ..shared.torch_internals import count_writes
from .connection import MachineConnection
from .gradients import TiledGradients
from .work import WorkClock

_PATIENCE_SECONDS: Final = 30.0
"""The machine process takes a rank for hung if one bucket takes twice as long."""


class EarlySend:
    """A thread has the connection from the start of one backward pass until :meth:`join`."""

    def __init__(self, connection: MachineConnection, tiled: TiledGradients, offer: Gradients, weight: float) -> None:
        self._connection = connection
        self._tiled = tiled
        self._weight = weight
        self._has_samples = offer.fraction > 0
        self._begun = math.inf
        self._overlap = Overlap(0.0, 0.0)
        self._has_failed = False
        self._sent: dict[int, list[object]] = {}
        """By bucket, what its gradients were like just before they were encoded."""
        self._missing = [set(map(id, tiled.parameters_in(bucket))) for bucket in range(len(tiled.tiles))]
        self._is_ready = [threading.Event() for _ in tiled.tiles]
        # The first bucket travels last. It tells which parameters have a gradient, so it waits for the whole pass.
        self._hooks = [
            p.register_post_accumulate_grad_hook(partial(self._on_gradient, bucket))
            for bucket in range(1, len(tiled.tiles))
            for p in tiled.parameters_in(bucket)
        ]
        self._thread = threading.Thread(
            target=connection.offer, args=(offer, self._write), name="stretto gradients", daemon=True
        )
        self._thread.start()

    def _on_gradient(self, bucket: int, p: Tensor) -> None:
        self._missing[bucket].discard(id(p))
        if not self._missing[bucket]:
            self._is_ready[bucket].set()

    def _write(self, order: Order, memory: Tensor) -> None:
        assert isinstance(order, WriteGradients)
        self._has_failed = self._has_failed or not self._is_ready[order.bucket].wait(_PATIENCE_SECONDS)
        if self._has_failed:
            return
        self._begun = min(self._begun, time.monotonic())
        try:
            self._sent[order.bucket] = _describe(self._tiled, order.bucket)
            self._tiled.write(memory, order, self._weight, has_samples=self._has_samples)
        except Exception:  # Memory may be short beside the activations. Any other error recurs in the ordinary send.
            self._has_failed = True

    def join(self, clock: WorkClock) -> None:
        """The backward pass has ended."""
        try:
            for event in self._is_ready:
                event.set()
            for hook in self._hooks:
                hook.remove()
            for device in {p.device for p in self._tiled.parameters if not p.is_cpu}:
                wait_for(device)  # Its time belongs to the step.
            ended = time.monotonic()
            with clock.stopped():
                self._thread.join()
        except BaseException:
            self._connection.hang_up()
            raise
        self._overlap = Overlap(hidden=max(0.0, ended - self._begun), waited=time.monotonic() - ended)

    @property
    def was_ordered(self) -> bool:
        """False if the other machines have not been ready for it."""
        return bool(self._sent) or self._has_failed

    def confirm(self, final: TiledGradients, weight: float) -> Overlap | None:
        """Return the times if exactly these gradients were sent, with this weight."""
        is_whole = len(self._sent) == len(self._is_ready) and not self._has_failed
        if not is_whole or weight != self._weight or [*map(id, final.parameters)] != [*map(id, self._tiled.parameters)]:
            return None
        are_equal = all(sent == _describe(final, bucket) for bucket, sent in self._sent.items())
        return self._overlap if are_equal else None


def _describe(tiled: TiledGradients, bucket: int) -> list[object]:
    """The checksum shows writes through ``.data``, which PyTorch does not count."""
    gradients = [p.grad for p in tiled.parameters_in(bucket)]
    return [*(None if x is None else (id(x), count_writes(x)) for x in gradients), tiled.checksum_of(bucket)]
