"""The last lines of ``stretto train``: what the strategy has saved, and what it has cost."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from statistics import fmean
from typing import Final

from stretto.autotune import Auto
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.cli._output import amount, percent
from stretto.core import Strategy
from stretto.core.linux import usable_cores
from stretto.core.registry import parse
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.trade_offs import describe_method, steps_late, trade_offs
from stretto.workloads.policy_job import PolicyResult
from stretto.workloads.result import Result

_SLOW_MBIT: Final = 100
"""The rate of a network on which bytes matter. On one machine they hardly do."""
_ABOUT_EQUAL: Final = 1.05
_ALONE: Final = "one agent exchanges nothing; --agents 2 or more shows what a strategy saves and costs"

_Row = tuple[str, str]


def describe_training(result: Result, servers: int = 0) -> str:
    """Returns the lines for a training with data. ``servers``: the number of dedicated ones."""
    if result.agents == 1 and not servers:
        return _ALONE
    strategy: Strategy = parse(result.last_strategy, "strategy")
    seconds = result.session[1]
    rows = [
        *_traffic(fmean(result.sent_training), fmean(result.sent_by_allreduce), servers),
        _waiting(fmean(result.waiting), seconds, result.agents),
        *_compression(fmean(result.codec_seconds)),
        *_steps(strategy, result.allreduce_steps),
        *_staleness(result.staleness, strategy),
        *_trade_offs(strategy),
    ]
    return _lines(_heading(result.strategy, strategy), rows)


def describe_policy_training(result: PolicyResult, asked: str) -> str:
    """Returns the lines for agents that have acted in environments, with the strategy that the user ``asked`` for."""
    agents = len(result.digests)
    if agents == 1:
        return _ALONE
    strategy: Strategy = parse(result.last_strategy, "strategy")
    traffic = _traffic(result.sent, result.sent_by_allreduce, baseline="an all-reduce of their gradients")
    rows = [*traffic, _waiting(result.waiting, result.seconds, agents)]
    if not result.exchanges_experience:
        return _lines(_heading(asked, strategy), [*rows, *_staleness({}, strategy), *_trade_offs(strategy)])
    rows.append(("gain", "the agents divide the environment steps, and exchange only once for each update"))
    rows.append(("cost", "each update waits for the slowest agent, and is no faster than in one process"))
    return _lines(f"{asked}: all agents exchange their experience instead of their gradients", rows)


def _heading(asked: str, last: Strategy) -> str:
    if isinstance(parse_strategy_or_auto(asked), Auto):
        return f"{asked}: the agents chose by their own measurements, and ended with {last}:\n{describe_method(last)}"
    return f"{asked}: {describe_method(last)}"


def _lines(heading: str, rows: Iterable[_Row]) -> str:
    return "\n".join([heading, *(f"  {name + ':' * bool(name):<11}{text}" for name, text in rows)])


def _traffic(
    sent: float, by_allreduce: float, servers: int = 0, baseline: str = "uncompressed all-reduce"
) -> Iterator[_Row]:
    if servers:
        yield (
            "traffic",
            f"each agent sent {amount(sent)} on average; {baseline} sends {amount(by_allreduce)}",
        )
        yield "", "not counted: what dedicated servers sent"
    elif sent and by_allreduce:
        relation = _relation(sent / by_allreduce)
        yield "traffic", f"each agent sent {amount(sent)}, {relation} {baseline} ({amount(by_allreduce)})"
        own, other = (f"{8e-6 * size / _SLOW_MBIT:,.2f} s" for size in (sent, by_allreduce))
        yield "", f"at {_SLOW_MBIT} Mbit/s, sending that would take {own}, and all-reduce {other}"
    else:
        yield "traffic", f"each agent sent {amount(sent)}"


def _relation(ratio: float) -> str:
    """Returns the words between an amount and the one that it is compared with.

    >>> _relation(0.25), _relation(1.01), _relation(1.5)
    ('4.0 times less than', 'about as much as', '1.5 times as much as')
    """
    if ratio < 1 / _ABOUT_EQUAL:
        return f"{1 / ratio:,.1f} times less than"
    return "about as much as" if ratio < _ABOUT_EQUAL else f"{ratio:,.1f} times as much as"


def _waiting(waited: float, seconds: float, agents: int) -> _Row:
    cores = usable_cores()
    crowded = f" ({agents} agents took turns on {cores} core{'s' * (cores > 1)})" if agents > cores else ""
    share = min(1.0, waited / seconds) if seconds > 0 else 0.0
    return "waiting", f"{percent(share)} of {seconds:,.1f} s, for exchanges and for other agents{crowded}"


def _compression(seconds: float) -> Iterator[_Row]:
    if seconds:
        yield "codec", f"{seconds:,.2f} s of CPU time in each agent"


def _steps(strategy: Strategy, of_allreduce: int) -> Iterator[_Row]:
    is_asynchronous = isinstance(strategy.exchange, ServerOptions) and strategy.exchange.staleness != 0
    if is_asynchronous and strategy.signal == "gradient":
        yield "steps", f"each push of one agent counts as a step; all-reduce makes {of_allreduce:,} steps of all agents"


def _staleness(pushes: Mapping[int, int], strategy: Strategy) -> Iterator[_Row]:
    """``pushes``: their numbers by their staleness."""
    if late := sum(staleness * count for staleness, count in pushes.items()):
        mean, most = late / sum(pushes.values()), max(pushes)
        yield "staleness", f"a push missed {mean:.1f} pushes of all other agents on average, and at most {most}"
    if steps := steps_late(strategy):
        yield "staleness", f"each exchange is applied {steps} step{'s' * (steps > 1)} late"


def _trade_offs(strategy: Strategy) -> Iterator[_Row]:
    gains, costs = zip(*trade_offs(strategy), strict=True)
    for name, texts in (("gain", gains), ("cost", costs)):
        yield from (("" if number else name, text) for number, text in enumerate(texts))
