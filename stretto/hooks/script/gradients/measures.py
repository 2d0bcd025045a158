"""Measures a rank's gradients for the check of quantization (``joined/protocol/sync/quantization_check.py``)."""

from __future__ import annotations

import math
from hashlib import shake_128
from typing import Final

import torch
from torch import Tensor

from ...messages.gradients import SummandMeasures
from ...shared.quantization import TileCodec, Values
from ...shared.tiles import EXACT, Precision
from .parameters import TrainedParameters
from .summand import GradientSummand

_SKETCH_SIZE: Final = 251
"""It gives a squared distance to about 9%. A prime, so that its columns are not those of a gradient."""


def measure_summand(trained: TrainedParameters, weight: float) -> SummandMeasures:
    """Quantize the gradients times ``weight`` on trial, one bucket at a time."""
    summand = GradientSummand(trained, (), Precision())
    errors = {8: 0.0, 4: 0.0}
    sketch = torch.zeros(_SKETCH_SIZE, dtype=torch.float64, device="cpu")
    for bucket, pieces in enumerate(summand.layout.pieces):
        device = summand.find_codec(bucket).device
        codecs = {bits: summand.layout.find_codec(bucket, Precision(bits), device) for bits in (EXACT, *errors)}
        values = summand.fetch(bucket)
        shapes = [piece.shape for piece in pieces]
        exact = _round_trip(codecs[EXACT], values, shapes, weight)
        sketch += _sketch(exact, seed=bucket).cpu()
        for bits in errors:
            errors[bits] += float(_round_trip(codecs[bits], values, shapes, weight).sub_(exact).norm()) ** 2
    return SummandMeasures(errors[8], errors[4], tuple(sketch.tolist()))


def _round_trip(codec: TileCodec, values: Values, shapes: list[tuple[int, ...]], weight: float) -> Tensor:
    """Return what the other machines would get of the values, in one vector."""
    sections = torch.empty(sum(codec.sizes), dtype=torch.uint8, device=codec.device).split_with_sizes(codec.sizes)
    codec.encode(values, sections, weight)
    sizes = [*map(math.prod, shapes)]
    flat = torch.empty(sum(sizes), dtype=torch.float32, device=codec.device)
    codec.decode([sections], [x.view(shape) for x, shape in zip(flat.split_with_sizes(sizes), shapes, strict=True)])
    return flat


def _sketch(flat: Tensor, seed: int) -> Tensor:
    """Add up rows with random signs. A hash gives those, so that no generator of the script is touched."""
    rows = torch.nn.functional.pad(flat, (0, -len(flat) % _SKETCH_SIZE)).view(-1, _SKETCH_SIZE)
    random_bytes = torch.frombuffer(bytearray(shake_128(b"%d" % seed).digest(len(rows))), dtype=torch.int8)
    signs = random_bytes.bitwise_or(1).sign().to(flat.device)
    return (rows * signs[:, None]).sum(0)
