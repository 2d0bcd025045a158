"""Measures how long codecs take on this machine."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterable
from typing import Final

import torch
from torch import Tensor

from stretto.codecs import Identity
from stretto.core import Codec, Strategy, TensorInfo
from stretto.strategies.server_options import ServerOptions

_SIDE: Final = 512
_REPETITIONS: Final = 5
DECODING: Final = 0.5
"""Assumed time of decoding, relative to encoding."""


def time_codecs(strategies: Iterable[Strategy]) -> tuple[tuple[str, float], ...]:
    """Returns, for each codec of these strategies, its text and the seconds to encode one byte.

    This takes about 10 ms for each codec.
    """
    x = torch.randn(_SIDE, _SIDE, generator=torch.Generator().manual_seed(0), device="cpu")
    codecs = {str(codec): codec for strategy in strategies for codec in _codecs(strategy, TensorInfo.of(x))}
    return tuple((text, _seconds_per_byte(codec, x)) for text, codec in sorted(codecs.items()))


def _codecs(strategy: Strategy, info: TensorInfo) -> list[Codec]:
    exchange = strategy.exchange
    used = (strategy.codec, exchange.pull) if isinstance(exchange, ServerOptions) else (strategy.codec,)
    return [codec for one in used for codec, _ in one.groups(info) if codec != Identity()]


def _seconds_per_byte(codec: Codec, x: Tensor) -> float:
    """Returns the median over some repetitions, each of which encodes and decodes the tensor once."""
    info, seconds = TensorInfo.of(x), []
    state = codec.init(info)
    for _ in range(_REPETITIONS):
        begin = time.perf_counter()
        payload, state = codec.encode(x, info, state)
        for _ in range(codec.passes - 1):
            payload, state = codec.next_pass(payload, info, state)
        _, state = codec.decode(payload, info, state)
        seconds.append(time.perf_counter() - begin)
    return statistics.median(seconds) / (1 + DECODING) / x.nbytes
