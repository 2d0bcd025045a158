"""Measurements of all agents, and what follows from them.

Each agent measures itself, and from time to time all agents get the measurements of all. The counters of an agent are
sums since the last time, so they can be added. An agent sends them as one row of float64
(:meth:`AgentMetrics.to_numbers`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, field
from statistics import median
from typing import Final, NamedTuple, Self

_SLOW_FACTOR: Final = 1.5
"""An agent is slow if its steps take this many times as long as those of the others."""
_MIN_WORK: Final = 0.25
"""Seconds of work that are needed to know how fast an agent is."""
_SLOW_LINK_FACTOR: Final = 2.0
"""A link is slow if the others are this many times as fast. Rates are not known more precisely."""
_UNEVEN_FACTOR, _MAX_SHARES = 1.25, 8
"""Agents get different shares of a step if the slowest takes this many times as long as the fastest.

The fastest gets at most ``_MAX_SHARES`` shares.
"""
_FAST_LINK: Final = 125e6
"""Bytes/s above which a link is never called slow."""
_ACCEPTABLE_LOSS: Final = 5e-3
"""A link that loses a smaller share of its packets is never called lossy."""
_BUSY_SHARE: Final = 0.3
"""A link that carries a smaller share of its rate delays nobody, and its rate is not known well."""


class LinkMetrics(NamedTuple):
    """The link from one agent to another: one-way delay in seconds, bytes/s, and the share of lost packets.

    All are 0 if nothing was sent there.
    """

    delay: float = 0.0
    rate: float = 0.0
    lost: float = 0.0


@dataclass(frozen=True, slots=True)
class LossTrend:
    """The straight line that fits points (x, y) best, kept as sums. The sums of several agents can be added."""

    n: float = 0.0
    x: float = 0.0
    y: float = 0.0
    xx: float = 0.0
    xy: float = 0.0
    yy: float = 0.0

    def __add__(self, other: LossTrend) -> LossTrend:
        return LossTrend(
            self.n + other.n,
            self.x + other.x,
            self.y + other.y,
            self.xx + other.xx,
            self.xy + other.xy,
            self.yy + other.yy,
        )

    def add_point(self, x: float, y: float) -> LossTrend:
        return self + LossTrend(1.0, x, y, x * x, x * y, y * y)

    @property
    def mean(self) -> float:
        """The mean of y."""
        return self.y / self.n if self.n else math.nan

    def slope(self) -> tuple[float, float]:
        """Return the slope and its standard error, which is infinite if there are too few points.

        >>> LossTrend().add_point(0, 1).add_point(1, 3).add_point(2, 5).add_point(3, 7).slope()
        (2.0, 0.0)
        """
        across = self.xx - self.x**2 / self.n if self.n > 2 else 0.0
        if across <= 1e-12 * max(self.xx, 1e-12):
            return 0.0, math.inf
        together = self.xy - self.x * self.y / self.n
        rest = max(0.0, self.yy - self.y**2 / self.n - together**2 / across)
        return together / across, math.sqrt(rest / (self.n - 2) / across)


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentMetrics:
    """What one agent measured since the last time.

    Attributes:
        steps: steps that it trained.
        samples: samples that it trained, as if all agents had trained equally many.
        shares: its shares of these steps; 1 for each step is an equal share.
        seconds: how much time has passed.
        computing, data, waiting: the parts of that time in which it computed, read data, or waited for other agents.
        coding: CPU seconds of gradient compression.
        sent: bytes sent.
        again: the part of them that was retransmitted.
        memory: bytes that its process uses now.
        review_batch: the batch at which it asked to review the strategy; 0 if it did not.
        loss: logarithms of the losses that the script reported, over thousands of samples that all agents had trained.
        links: the link to each agent, by rank; the one to itself is empty.
    """

    steps: float = 0.0
    samples: float = 0.0
    shares: float = 0.0
    seconds: float = 0.0
    computing: float = 0.0
    data: float = 0.0
    waiting: float = 0.0
    coding: float = 0.0
    sent: float = 0.0
    again: float = 0.0
    memory: float = 0.0
    review_batch: float = 0.0
    loss: LossTrend = field(default_factory=LossTrend)
    links: tuple[LinkMetrics, ...] = ()

    def to_numbers(self) -> list[float]:
        """Return all values in a row, which is equally long for each agent."""
        own = [getattr(self, name) for name in _SCALARS]
        return [*own, *astuple(self.loss), *(number for link in self.links for number in link)]

    @classmethod
    def from_numbers(cls, numbers: Sequence[float]) -> Self:
        """Return the metrics from such a row."""
        plain = dict(zip(_SCALARS, numbers, strict=False))
        loss, links = numbers[len(_SCALARS) : _FIXED_NUMBERS], numbers[_FIXED_NUMBERS:]
        return cls(
            **plain,
            loss=LossTrend(*loss),
            links=tuple(map(LinkMetrics, links[::3], links[1::3], links[2::3], strict=True)),
        )

    @property
    def seconds_per_step(self) -> float:
        """Seconds of computing and reading data in a step, if the agent had an equal share of it."""
        return (self.computing + self.data) / (self.shares or max(self.steps, 1.0))


SUMS: Final = (
    "steps",
    "samples",
    "shares",
    "seconds",
    "computing",
    "data",
    "waiting",
    "coding",
    "sent",
    "again",
)
"""The fields of an agent's metrics that can be added up over time."""
_SCALARS: Final = (*SUMS, "memory", "review_batch")
_FIXED_NUMBERS: Final = len(_SCALARS) + 6


def numbers_per_agent(agents: int) -> int:
    """Return the length of a row for ``agents`` agents."""
    return _FIXED_NUMBERS + 3 * agents


@dataclass(frozen=True, slots=True)
class ClusterMetrics:
    """What all agents measured since the last time. All agents have the same values.

    Attributes:
        step: step of the run.
        samples: samples that all agents have trained in the run.
        strategy: the strategy since the last time.
        agents: the metrics of each agent, by rank.
        labels: the numbers by which users know the agents; empty if these are the ranks.
    """

    step: int
    samples: int
    strategy: str
    agents: tuple[AgentMetrics, ...]
    labels: tuple[int, ...] = ()

    @property
    def seconds(self) -> float:
        """Seconds since the last time, as the mean over agents."""
        return sum(agent.seconds for agent in self.agents) / len(self.agents)

    @property
    def speed(self) -> float:
        """Samples per second of all agents."""
        return sum(agent.samples for agent in self.agents) / max(self.seconds, 1e-9)

    @property
    def shares(self) -> tuple[int, ...]:
        """Shares of a step with which all agents need equally long; equal ones if the agents are about equally fast."""
        from stretto.data import shares_from_speeds  # noqa: PLC0415  (imports torch, which a launcher does not need)

        steps = [agent.seconds_per_step for agent in self.agents]
        known = min(agent.computing + agent.data for agent in self.agents) >= _MIN_WORK
        if not known or max(steps) < _UNEVEN_FACTOR * min(steps):
            return (1,) * len(steps)
        return shares_from_speeds([1 / step for step in steps], _MAX_SHARES)

    @property
    def samples_per_step(self) -> float:
        """Samples of a step of all agents; if no step was made, one for each agent."""
        steps, samples = sum(agent.steps for agent in self.agents), sum(agent.samples for agent in self.agents)
        return len(self.agents) * samples / steps if steps and samples > 0 else float(len(self.agents))

    def relative_step_time(self, rank: int) -> float:
        """Return how many times as long as the mean agent this one needs for a step; 1 if all make steps together."""
        own = self.agents[rank].steps
        return sum(agent.steps for agent in self.agents) / len(self.agents) / own if own else 1.0

    @property
    def loss(self) -> LossTrend:
        """The trend of the losses of all agents."""
        return sum((agent.loss for agent in self.agents), LossTrend())

    @property
    def review_batch(self) -> int:
        """The first batch at which an agent asked for this review; 0 if none did."""
        return int(min((agent.review_batch for agent in self.agents if agent.review_batch), default=0))

    @property
    def lowest_rate(self) -> float:
        """Bytes per second of the slowest link whose rate is known; 0 if there is none."""
        return min((link.rate for agent in self.agents for link in agent.links if link.rate), default=0.0)

    @property
    def waiting_share(self) -> float:
        """The share of the time in which agents waited for each other."""
        return sum(agent.waiting for agent in self.agents) / max(sum(agent.seconds for agent in self.agents), 1e-9)

    def describe_bottleneck(self) -> str:
        """Return which agent or link slows the others down and why, or "" if none does.

        This is an agent whose steps take longer because of its computing or its data. If there is none, it is a link
        that loses more packets or is slower than the others.
        """
        steps = [agent.seconds_per_step for agent in self.agents]
        slowest = max(range(len(steps)), key=steps.__getitem__)
        usual = median(steps[:slowest] + steps[slowest + 1 :] or steps)
        if steps[slowest] > _SLOW_FACTOR * usual > 0:
            agent = self.agents[slowest]
            why = "reads its data" if agent.data > agent.computing else "computes"
            per_sample = "" if agent.shares in (0, agent.steps) else " for a sample"
            return f"{self._name(slowest)} {why} {steps[slowest] / usual:.1f} times as long as the others{per_sample}"
        links = self.links()
        found = find_outlier({pair: link.lost for pair, link in links.items()}, _ACCEPTABLE_LOSS)
        if found is not None and self._is_busy(found.ranks):
            return f"{self._link_name(found.ranks)} loses {found.value:.1%} of what is sent, others {found.usual:.1%}"
        if (found := self.find_slow_link(_SLOW_LINK_FACTOR)) is not None:
            rate, usual_rate = format_rate(1 / found.value), format_rate(1 / found.usual)
            return f"{self._link_name(found.ranks)} has {rate}, others {usual_rate}"
        return ""

    def find_slow_link(self, factor: float) -> Outlier | None:
        """Return the busy link that is at least ``factor`` times slower than the others, if there is one.

        Its value is in seconds per byte.
        """
        found = find_outlier(
            {pair: 1 / link.rate for pair, link in self.links().items()}, 1 / _FAST_LINK, factor=factor
        )
        return found if found is not None and self._is_busy(found.ranks) else None

    def _is_busy(self, ranks: tuple[int, ...]) -> bool:
        """Return whether the connections of these agents are in use most of the time."""
        rates = [link.rate for pair, link in self.links().items() if set(ranks) <= set(pair)]
        sent = max(self.agents[rank].sent / max(self.agents[rank].seconds, 1e-9) for rank in ranks)
        return sent >= _BUSY_SHARE * min(rates)

    def links(self) -> dict[tuple[int, int], LinkMetrics]:
        """Return the link between any two agents, by their ranks.

        It has the better values of both directions, since these rarely have the same traffic.
        """
        found: dict[tuple[int, int], LinkMetrics] = {}
        for a, agent in enumerate(self.agents):
            for b, link in enumerate(agent.links):
                if link.rate > 0 and a != b:
                    pair = (min(a, b), max(a, b))
                    other = found.get(pair, link)
                    found[pair] = LinkMetrics(link.delay, max(link.rate, other.rate), max(link.lost, other.lost))
        return found

    def _name(self, rank: int) -> str:
        return f"agent {self.labels[rank] if self.labels else rank}"

    def _link_name(self, ranks: tuple[int, ...]) -> str:
        if len(ranks) == 1:
            return f"the link of {self._name(ranks[0])}"
        return "the link " + "↔".join(self._name(rank).removeprefix("agent ") for rank in ranks)


class Outlier(NamedTuple):
    """A value that is much worse than the ``usual`` one, of all links of one agent or of the link between two."""

    ranks: tuple[int, ...]
    value: float
    usual: float


def find_outlier(
    links: Mapping[tuple[int, int], float], threshold: float, *, factor: float = _SLOW_FACTOR
) -> Outlier | None:
    """Return the agent or link whose value is more than ``factor`` times the usual one, and above ``threshold``.

    Args:
        links: a value for each pair of ranks; higher is worse. If all links of an agent are bad, the agent is the
            outlier.

    >>> find_outlier({(0, 1): 1.0, (1, 2): 9.0, (2, 3): 8.0, (0, 3): 1.0}, 2.0)
    Outlier(ranks=(2,), value=8.0, usual=1.0)
    >>> find_outlier({(0, 1): 1.0, (1, 2): 9.0, (2, 3): 1.0, (0, 3): 1.0}, 2.0)
    Outlier(ranks=(1, 2), value=9.0, usual=1.0)
    """
    by_rank: dict[int, list[float]] = {}
    for pair, value in links.items():
        for rank in pair:
            by_rank.setdefault(rank, []).append(value)
    agents: dict[tuple[int, ...], float] = {(rank,): min(own) for rank, own in by_rank.items() if len(own) > 1}
    pairs: dict[tuple[int, ...], float] = {pair: value for pair, value in links.items()}
    for candidates in (agents, pairs):
        ranks = max(candidates, key=lambda one: (candidates[one], one), default=())
        others = [value for pair, value in links.items() if not set(ranks) <= set(pair)]
        if len(others) >= len(ranks) > 0 and candidates[ranks] > max(factor * median(others), threshold):
            return Outlier(ranks, candidates[ranks], median(others))
    return None


def format_rate(rate: float) -> str:
    """Return a rate in bytes/s as text in Mbit/s.

    >>> format_rate(12.5e6), format_rate(6e5)
    ('100 Mbit/s', '4.8 Mbit/s')
    """
    found = rate * 8e-6
    return f"{found:,.0f} Mbit/s" if found >= 10 else f"{found:.2g} Mbit/s"
