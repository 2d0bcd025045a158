"""Sums that travel during the backward passes, and bring the final offers along.

The early offers are gathered while the scripts compute. If the step looks ordinary, the buckets follow. A rank goes on
as soon as it has written its last one, and its final offer travels in the same round of the communicator. So the
scripts wait for no further gather. If any offer is late or too long, the next statuses bring them.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import msgspec

from stretto.core.decoding import decode_msgpack
from stretto.hooks.messages.gradients import Gradients, Proceed
from stretto.hooks.shared.tiles import Precision, TileLayout
from stretto.joined.protocol.ports import GradientBuffer, Script

_PATIENCE_SECONDS: Final = 1.0
"""For the final offer. The script may go on with another backward pass."""


class EarlySum:
    """One such sum. ``script`` is None unless it has made an early offer.

    Attributes:
        offsets: where the sum is; None unless it is complete.
        final_offers: by machine, those that have come with it.
    """

    def __init__(self, script: Script | None, tiles: Sequence[TileLayout]) -> None:
        self._script = script
        self._tiles = tuple(tiles)
        self._is_released = False
        self.offsets: list[int] | None = None
        self.final_offers: dict[int, Gradients] = {}

    def run(self, gradients: GradientBuffer, precision: Precision, machines: int) -> None:
        """All machines call it together."""
        found = gradients.all_reduce(self._script, self._tiles, precision, machines, self._fetch_offer)
        if not self._is_released:
            release(self._script)
        if found is not None:
            self.offsets = found.offsets
            offers = (decode_msgpack(zlib.decompress(raw), tuple[int, Gradients]) for raw in found.attachments)
            self.final_offers = {machine: replace(offer, tiles=self._tiles) for machine, offer in offers}

    def _fetch_offer(self) -> bytes:
        if (script := self._script) is None:
            return b""
        release(script)
        script.wait(_PATIENCE_SECONDS)
        self._is_released = True
        if (offer := script.gradients) is None or offer.is_early or offer.tiles != self._tiles:
            return b""
        return zlib.compress(msgspec.msgpack.encode((script.machine, replace(offer, tiles=()))))


def release(script: Script | None) -> None:
    """Answer an early offer."""
    if script is not None:
        script.proceed(Proceed(is_reduced=False))
