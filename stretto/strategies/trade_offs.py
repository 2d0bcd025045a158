"""What a strategy does, gains and costs, in plain words. They follow from its parts, so any composition has them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from stretto.codecs import Identity
from stretto.core import Schedule, Strategy, steps_between
from stretto.strategies.schedules import Every, Staggered
from stretto.strategies.server_options import ServerOptions


class TradeOff(NamedTuple):
    """What one part of a strategy gains and costs, compared with an all-reduce in every step."""

    gain: str
    cost: str


def describe_method(strategy: Strategy) -> str:
    """Return what the agents exchange, with whom, and when.

    >>> from stretto.strategies import local_sgd
    >>> describe_method(local_sgd(8, codec="int4"))
    'all agents average their weight updates every 8 steps, compressed with int4'
    """
    signal = "gradients" if strategy.signal == "gradient" else "weight updates"
    if strategy.beside is not None:
        method = f"each agent exchanges weights with only some of the others {_when(strategy.beside.schedule)}"
    elif isinstance(strategy.exchange, ServerOptions):
        method = f"each agent pushes its {signal} to parameter servers {_when(strategy.schedule)}, and pulls weights"
    else:
        method = f"all agents average their {signal} {_when(strategy.schedule)}"
    background = ", in the background" if steps_late(strategy) else ""
    compression = f", compressed with {strategy.codec}" if strategy.codec != Identity() else ""
    return method + background + compression


def steps_late(strategy: Strategy) -> int:
    """Return how many steps the agents train before they apply the result of an exchange of all agents."""
    return strategy.landing.behind if strategy.schedule.fragments else 0


def trade_offs(strategy: Strategy) -> list[TradeOff]:
    """Return the trade-off of each part in which a strategy differs from an exact all-reduce, or else that one's."""
    exact = TradeOff(
        "each step equals that of one process with the batches of all agents",
        "each step sends all gradients, and waits for the slowest agent",
    )
    return list(_departures(strategy)) or [exact]


def _departures(strategy: Strategy) -> Iterator[TradeOff]:
    if isinstance(strategy.exchange, ServerOptions) and strategy.exchange.staleness != 0:
        bound = strategy.exchange.staleness
        yield TradeOff(
            "no agent waits for a slower one" + (f", unless it is more than {_steps(bound)} ahead" if bound else ""),
            "pushes are computed from stale weights, and each waits for the servers' answer",
        )
    if strategy.beside is not None:
        yield TradeOff(
            "an exchange needs only a few peers, which suits many agents, or some bad links",
            "updates spread slowly, so the weights differ between agents, and training may need more samples",
        )
    elif strategy.signal != "gradient":
        yield TradeOff(
            "the steps between two exchanges send nothing and wait for nobody",
            "the weights drift apart between exchanges, so training may need more samples",
        )
    if steps_late(strategy):
        yield TradeOff("the agents compute during an exchange", "its result is stale")
    if strategy.codec != Identity():
        yield TradeOff("compressed messages cross a slow network sooner", "compression takes CPU time, and is inexact")


def _when(schedule: Schedule) -> str:
    if not isinstance(schedule, Every | Staggered):
        return f"on the schedule {schedule}"
    steps = steps_between(schedule)
    return "in every step" if steps == 1 else f"every {steps} steps"


def _steps(count: int) -> str:
    return f"{count} step{'s' * (count != 1)}"
