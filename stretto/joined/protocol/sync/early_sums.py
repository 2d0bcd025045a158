"""Sums that travel during the backward passes, and bring the final offers along.

The early offers are gathered while the scripts compute. If the step looks ordinary, the buckets follow. A rank goes on
as soon as it has written its last one, and its final offer travels in the same round of the communicator. So the
scripts wait for no further gather. If any offer is late or too long, the next statuses bring them.
"""

from __future__ import annotations

import zlib
from dataclasses import replace
from typing import Final

import msgspec

from stretto.core.decoding import decode_msgpack
from stretto.hooks.messages.gradients import Gradients, Proceed
from stretto.hooks.shared.tiles import Precision, TileLayout
from stretto.joined.protocol.ports import GradientBuffer, Script

_PATIENCE_SECONDS: Final = 1.0
"""For the final offer. The script may go on with another backward pass."""


def run(
    gradients: GradientBuffer, script: Script | None, tiles: tuple[TileLayout, ...], precision: Precision, machines: int
) -> tuple[list[int] | None, dict[int, Gradients]]:
    """Return where the sum is, or None unless it is complete, and the final offers that have come with it, by machine.

    All machines call it together. ``script`` is None unless it has made an early offer.
    """
    is_released = False

    def fetch_offer() -> bytes:
        nonlocal is_released
        if script is None:
            return b""
        release(script)
        script.wait(_PATIENCE_SECONDS)
        is_released = True
        if (offer := script.gradients) is None or offer.is_early or offer.tiles != tiles:
            return b""
        return zlib.compress(msgspec.msgpack.encode((script.machine, replace(offer, tiles=()))))

    found = gradients.all_reduce(script, tiles, precision, machines, fetch_offer)
    if not is_released:
        release(script)
    if found is None:
        return None, {}
    offers = (decode_msgpack(zlib.decompress(raw), tuple[int, Gradients]) for raw in found.attachments)
    return found.offsets, {machine: replace(offer, tiles=tiles) for machine, offer in offers}


def release(script: Script | None) -> None:
    """Answer an early offer."""
    if script is not None:
        script.proceed(Proceed(is_reduced=False))
