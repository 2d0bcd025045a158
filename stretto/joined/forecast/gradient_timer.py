"""Times what an all-reduce costs a script beside the link."""

from __future__ import annotations

import time
from itertools import accumulate
from statistics import median_low

from stretto.hooks.messages.gradients import Gradients, Proceed, WriteGradients
from stretto.hooks.shared.tiles import Precision
from stretto.joined.forecast.profile import GradientProfile
from stretto.joined.machine.memory import SharedMemory
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.sync import choosing, contributions


class GradientTimer:
    """Gives the script its own gradients back, as an all-reduce of one machine would."""

    def __init__(self, script: RunningScript, memory: SharedMemory) -> None:
        self._script = script
        self._memory = memory
        self._offsets: dict[object, list[int]] = {}
        self._latest: Gradients | None = None
        self._all_reduces: dict[int, int] = {}
        self._encoding: list[float] = []
        self._decoding: list[float] = []
        self._hidden = 0.0

    def answer(self, offer: Gradients, *, encodes: bool) -> None:
        if encodes:
            self._time_codec(offer)
        if offer.is_early:
            self._script.proceed(Proceed(is_reduced=False))
            return
        self._latest = offer
        self._all_reduces[offer.global_step] = offer.ordinal + 1
        self._hidden = offer.overlap.hidden if offer.overlap else self._hidden
        self._script.proceed(Proceed(loss=offer.loss / contributions.find_denominator({0: offer})))

    def _time_codec(self, offer: Gradients) -> None:
        precision = Precision(choosing.LEAST_BITS, offer.is_double)
        offsets = self._reserve(offer, precision)
        begun = time.monotonic()
        for bucket in reversed(range(max(map(len, offer.tiles)))):
            ranks = [rank for rank, own in enumerate(offer.tiles) if bucket < len(own)]
            self._script.write_gradients({rank: WriteGradients(offsets[rank], precision, bucket) for rank in ranks})
        if offer.is_early:
            return
        written = time.monotonic()
        scale = offer.scaler.scale if offer.scaler else 1.0
        self._script.read_gradients(offsets, precision, scale / contributions.find_denominator({0: offer}))
        self._encoding.append(written - begun)
        self._decoding.append(time.monotonic() - written)

    def _reserve(self, offer: Gradients, precision: Precision) -> list[int]:
        if offer.tiles not in self._offsets:
            sizes = [sum(precision.count_bytes(*bucket) for bucket in own) for own in offer.tiles]
            start, _ = self._memory.grow(sum(sizes))
            self._offsets[offer.tiles] = list(accumulate(sizes[:-1], initial=start))
        return self._offsets[offer.tiles]

    def describe(self) -> GradientProfile | None:
        if self._latest is None or not self._encoding:
            return None
        return GradientProfile(
            sizes=choosing.count_bytes(self._latest),
            all_reduces=median_low(self._all_reduces.values()),
            encoding=min(self._encoding),
            decoding=min(self._decoding),
            hidden=self._hidden,
            orthogonalizes=self._latest.orthogonalizes,
        )
