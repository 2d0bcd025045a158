"""Forecasts how long a review of the strategy takes. Agents do not train meanwhile."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from stretto.autotune.forecast import Situation, forecast
from stretto.core import ParameterInfo, Strategy
from stretto.core.registry import parse
from stretto.strategies import local_sgd
from stretto.strategies.server_options import ServerOptions

_SMALL_EXCHANGES: Final = 3
_METRICS: Final = (ParameterInfo("metrics", (64,)),)
"""About what a small exchange sends."""


def review_seconds(strategy: str, situation: Situation) -> float:
    """Returns how long a review takes: three small exchanges, and a synchronization unless the strategy makes one.

    >>> import stretto.strategies
    >>> from stretto.transport.simulated import SimNetwork
    >>> far = Situation(parameters=(ParameterInfo("w", (10**6,)),), compute=(0.1,) * 4, network=SimNetwork(0.05, 1e6))
    >>> [round(review_seconds(text, far), 1) for text in ("diloco(48)", "streaming_diloco(48)")]
    [0.3, 6.9]
    """
    parsed: Strategy = parse(strategy, "strategy")
    idle = replace(situation, compute=(0.0,) * situation.agents)
    small = forecast("allreduce", replace(idle, parameters=_METRICS, buffers=0)).seconds
    if _ends_in_sync(parsed):
        return _SMALL_EXCHANGES * small
    return _SMALL_EXCHANGES * small + forecast(replace(local_sgd(1), codec=parsed.codec), idle).seconds


def _ends_in_sync(strategy: Strategy) -> bool:
    """Returns whether all agents have equal weights after each exchange."""
    return (
        strategy.schedule.fragments == 1
        and not strategy.landing.behind
        and strategy.beside is None
        and not isinstance(strategy.exchange, ServerOptions)
    )
