"""Checks ``--strategy``. A launcher needs PyTorch for nothing else, so it parses only a text that it does not know."""

from __future__ import annotations

from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.hooks.settings import ALLREDUCE_BY_BITS


def check_strategy(text: str) -> str | None:
    """Return the usual text of a strategy; None for ``auto``, which is the default strategy.

    Raises:
        UsageError: ``stretto join`` cannot use it.
    """
    if text.strip() == "auto":
        return None
    return text if text in ALLREDUCE_BY_BITS.values() else _parse(text)


def _parse(text: str) -> str:
    from stretto.autotune.auto import parse_strategy_or_auto  # noqa: PLC0415  (imports torch)
    from stretto.collectives import AllReduce  # noqa: PLC0415

    strategy = parse_strategy_or_auto(text)
    advice = "leave --strategy out, or use allreduce, diloco or local_sgd"
    if not isinstance(strategy, Strategy):
        raise UsageError(f"--strategy {text}: stretto join chooses only the interval by itself; {advice}")
    if strategy.signal != "pseudo_gradient" and str(strategy) not in ALLREDUCE_BY_BITS.values():
        raise UsageError(
            f"--strategy {text} exchanges gradients in every step, which stretto join does only as "
            f"{' or '.join(ALLREDUCE_BY_BITS.values())}; {advice}"
        )
    if not isinstance(strategy.exchange, AllReduce) or strategy.beside is not None:
        raise UsageError(
            f"--strategy {text} exchanges with single peers or servers, but stretto join needs a mean of all machines, "
            f"from which it can leave out a script that restarts or lags; {advice}"
        )
    return str(strategy)
