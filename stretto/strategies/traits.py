"""Questions about a strategy that several packages ask."""

from __future__ import annotations

from stretto.core import Strategy
from stretto.strategies.server_options import ServerOptions


def averages_in_backward(strategy: Strategy) -> bool:
    """Whether the strategy averages gradients at the end of each backward pass."""
    return (
        strategy.signal == "gradient"
        and not strategy.landing.behind
        and not isinstance(strategy.exchange, ServerOptions)
    )


def feeds_back_gradients(strategy: Strategy) -> bool:
    """Whether what a codec loses of a gradient is added to the next one. (The text of a codec includes inner ones.)"""
    return strategy.signal == "gradient" and "feedback(" in str(strategy.codec)


def uses_servers(strategy: Strategy) -> bool:
    """Whether parameter servers hold the weights."""
    return isinstance(strategy.exchange, ServerOptions)


def requested_kind(requested: object) -> str:
    """Return the kind of part that a script asks for, as a value or as text: ``"auto"`` or ``"strategy"``."""
    name = requested.partition("(")[0].strip() if isinstance(requested, str) else getattr(requested, "kind", "")
    return "auto" if name == "auto" else "strategy"
