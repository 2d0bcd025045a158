"""What a strategy does, gains and costs, in plain words. They follow from its parts, so any composition has them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from stretto.codecs import Identity
from stretto.core import Codec, PeerAveragingPlan, Schedule, Strategy
from stretto.core.strategy import steps_between
from stretto.strategies.decoupled_diloco import Quorum
from stretto.strategies.easgd import Elastic
from stretto.strategies.hierarchical_local_sgd import HostMean
from stretto.strategies.schedules import Every, Staggered
from stretto.strategies.server_options import ServerOptions


class TradeOff(NamedTuple):
    """What one part of a strategy gains and costs, compared with an all-reduce in every step."""

    gain: str
    cost: str


_LOCAL_STEPS: Final = TradeOff(
    "the steps between two exchanges send nothing and wait for nobody",
    "the weights drift apart between exchanges, so training may need more samples",
)


def describe_method(strategy: Strategy) -> str:
    """Return what the agents exchange, with whom, and when.

    >>> from stretto.strategies import local_sgd
    >>> describe_method(local_sgd(8, codec="int4"))
    'all agents average their weight updates every 8 steps, compressed with int4'
    """
    signal = "gradients" if strategy.signal == "gradient" else "weight updates"
    manner = ", in the background" * bool(steps_late(strategy)) + _compression(strategy.codec)
    if strategy.beside is not None:
        return _describe_peers(strategy.beside, strategy.schedule) + manner
    if isinstance(strategy.exchange, ServerOptions):
        pushes = f"each agent pushes its {signal} to parameter servers {_when(strategy.schedule)}{manner}"
        return f"{pushes}, and pulls weights{_compression(strategy.exchange.pull)}"
    return f"all agents average their {signal} {_when(strategy.schedule)}{manner}"


def _describe_peers(plan: PeerAveragingPlan, of_all: Schedule) -> str:
    when = _when(plan.schedule)
    if isinstance(plan.mixing, HostMean):
        return f"the agents of each machine average their weights {when}, and all agents {_when(of_all)}"
    if isinstance(plan.mixing, Elastic | Quorum):
        return f"each agent exchanges weight updates with a center that all agents share {when}"
    return f"each agent exchanges weights with only some of the others {when}"


def _compression(codec: Codec) -> str:
    return f", compressed with {codec}" if codec != Identity() else ""


def steps_late(strategy: Strategy) -> int:
    """Return how many steps the agents train before they apply the result of an exchange."""
    if strategy.beside is not None and strategy.beside.behind:
        return steps_between(strategy.beside.schedule)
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
        limit = f", unless it is more than {bound} of its own pushes ahead of that one" if bound else ""
        yield TradeOff(
            f"no agent waits for a slower one{limit}",
            "pushes are computed from stale weights, and each waits for the servers' answer",
        )
    if strategy.beside is not None:
        yield _trade_off_of_peers(strategy.beside)
    elif strategy.signal != "gradient":
        yield _LOCAL_STEPS
    if steps_late(strategy):
        yield TradeOff("the agents compute during an exchange", "its result is stale")
    pull = strategy.exchange.pull if isinstance(strategy.exchange, ServerOptions) else Identity()
    if strategy.codec != Identity() or pull != Identity():
        yield TradeOff("compressed messages cross a slow network sooner", "compression takes CPU time, and is inexact")


def _trade_off_of_peers(plan: PeerAveragingPlan) -> TradeOff:
    if isinstance(plan.mixing, HostMean):
        return TradeOff("only the exchanges of all agents cross the network", _LOCAL_STEPS.cost)
    if isinstance(plan.mixing, Elastic) or (isinstance(plan.mixing, Quorum) and plan.mixing.quorum < 1):
        return TradeOff("an exchange does not wait for an agent that is late", _LOCAL_STEPS.cost)
    if isinstance(plan.mixing, Quorum):
        return _LOCAL_STEPS
    return TradeOff(
        "an exchange needs only a few peers, which suits many agents, or some bad links",
        "the agents' weights differ until they are averaged at the end, so training may need more samples",
    )


def _when(schedule: Schedule) -> str:
    if not isinstance(schedule, Every | Staggered):
        return f"on the schedule {schedule}"
    steps = steps_between(schedule)
    return "in every step" if steps == 1 else f"every {steps} steps"
