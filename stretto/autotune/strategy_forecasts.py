"""Forecasts the speed of each strategy under the conditions that the agents have measured."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Final

from stretto.autotune.forecast import Situation, forecast
from stretto.autotune.review_cost import review_seconds
from stretto.autotune.tuner import ForecastSpeed
from stretto.core import Network, ParameterInfo
from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.monitoring.metrics import ClusterMetrics, LinkMetrics
from stretto.strategies.server_options import ServerOptions
from stretto.transport.simulated import LinkSpec, SimNetwork

_ROUNDING: Final = 2
"""Measurements are rounded to this many steps per doubling, so that forecasts can be reused from the cache."""
_UNUSUAL: Final = 1.5
"""A connection gets its own values if it is this many times worse than the median."""
_UNDER_LOAD: Final = 1.5
"""Exchanges take about this many times as long during training as on the network that was measured before it."""
_DEFAULT_STEP: Final = 20e-3
"""Assumed computing time of a step, in seconds, before any was measured."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StrategyForecasts:
    """Forecasts for the training of one model.

    Attributes:
        parameters, buffers, native: see :class:`stretto.autotune.forecast.Situation`.
        possible: returns whether a strategy can be used with what was prepared here; equal on all agents.
    """

    parameters: tuple[ParameterInfo, ...]
    buffers: int
    native: bool
    possible: Callable[[str], bool]

    def initial_speeds(self, hosts: tuple[int, ...], network: Network) -> ForecastSpeed:
        """Returns forecasts for the beginning of the training, from the measured network and a usual step time."""
        return self._forecasts(self._initial_situation(hosts, network), len(hosts))

    def initial_review_seconds(self, strategy: str, hosts: tuple[int, ...], network: Network) -> float:
        """Returns how long the first review will take if training begins with this strategy."""
        return review_seconds(strategy, self._initial_situation(hosts, network))

    def _next_review_seconds(
        self, strategy: str, hosts: tuple[int, ...], network: Network, metrics: ClusterMetrics
    ) -> float:
        """Returns how long a review will take with this strategy, on the network in ``metrics``."""
        measured = measured_network([row.links for row in metrics.agents], network)
        return review_seconds(strategy, replace(self._initial_situation(hosts, network), network=measured))

    def _initial_situation(self, hosts: tuple[int, ...], network: Network) -> Situation:
        return Situation(
            parameters=self.parameters,
            buffers=self.buffers,
            native=self.native,
            hosts=hosts,
            compute=(_DEFAULT_STEP,) * len(hosts),
            network=SimNetwork(_UNDER_LOAD * network.delay, network.rate / _UNDER_LOAD),
            agreed=network,
        )

    def future_speeds(
        self, hosts: tuple[int, ...], network: Network, metrics: ClusterMetrics, *, balance: bool
    ) -> ForecastSpeed:
        """Returns forecasts for the time from now on.

        Args:
            network: the network values by which the agents choose topologies; the real ones are in ``metrics``.
            balance: slow agents will get smaller shares of a step, where others wait for them.
        """
        steps = [row.seconds_per_step if row.steps else _DEFAULT_STEP for row in metrics.agents]
        unbalanced = self._from_metrics(hosts, network, metrics, steps)
        if not balance:
            return unbalanced
        total = sum(metrics.shares)
        parts = [step * share * len(steps) / total for step, share in zip(steps, metrics.shares, strict=True)]
        balanced = self._from_metrics(hosts, network, metrics, parts)
        return lambda strategy: (unbalanced if _is_asynchronous(strategy) else balanced)(strategy)

    def past_speeds(self, hosts: tuple[int, ...], network: Network, metrics: ClusterMetrics) -> ForecastSpeed:
        """Returns forecasts for the time that ``metrics`` cover, with the agents' shares of a step at that time."""
        steps = [(row.computing + row.data) / row.steps if row.steps else _DEFAULT_STEP for row in metrics.agents]
        return self._from_metrics(hosts, network, metrics, steps)

    def _from_metrics(
        self, hosts: tuple[int, ...], network: Network, metrics: ClusterMetrics, steps: Sequence[float]
    ) -> ForecastSpeed:
        """``steps``: seconds of a step of each agent."""
        situation = Situation(
            parameters=self.parameters,
            buffers=self.buffers,
            native=self.native,
            hosts=hosts,
            compute=tuple(_rounded(max(step, 1e-4)) for step in steps),
            network=measured_network([row.links for row in metrics.agents], network),
            agreed=network,
        )
        return self._forecasts(situation, metrics.samples_per_step, max(*steps, 1e-4) / max(situation.compute))

    def _forecasts(self, situation: Situation, samples: float, unrounded: float = 1.0) -> ForecastSpeed:
        """``samples``: of all agents in a step. ``unrounded``: the longest computing time, over its rounded value."""

        def speed(strategy: str) -> float | None:
            if not self.possible(strategy):
                return None
            try:
                seconds = forecast(strategy, situation).seconds
            except UsageError:
                return None
            computing = 0.0 if _is_asynchronous(strategy) else min(seconds, max(situation.compute))
            return samples / (seconds + (unrounded - 1) * computing)

        return speed


def _is_asynchronous(strategy: str) -> bool:
    """Returns whether each agent trains batches of equal size at its own pace."""
    exchange = parse(strategy, "strategy").exchange
    return isinstance(exchange, ServerOptions) and exchange.staleness is None


def measured_network(rows: list[tuple[LinkMetrics, ...]], default: Network) -> SimNetwork:
    """Returns a simulated network with the measured connections.

    Args:
        rows: what each agent measured of its connections to the others, by rank.
        default: the network if nothing was measured.

    >>> slow, fast = LinkMetrics(5e-3, 1e6), LinkMetrics(5e-3, 8e6)
    >>> rows = [(LinkMetrics(), fast, slow), (fast, LinkMetrics(), fast), (slow, fast, LinkMetrics())]
    >>> network = measured_network(rows, Network())
    >>> network.delay, network.rate, network.wires[0, 2].rate
    (0.005524271728019903, 8388608.0, 1048576.0)
    """
    links = {(a, b): link for a, row in enumerate(rows) for b, link in enumerate(row) if link.rate > 0}
    if not links:
        return SimNetwork(default.delay, default.rate)
    delay = median(link.delay for link in links.values())
    rate = median(link.rate for link in links.values())
    unusual = {
        pair: LinkSpec(_rounded(link.delay), _rounded(link.rate))
        for pair, link in links.items()
        if link.delay > _UNUSUAL * delay or _UNUSUAL * link.rate < rate
    }
    return replace(SimNetwork(_rounded(delay), _rounded(rate)), wires=unusual)


def _rounded(x: float) -> float:
    return float(2 ** (round(_ROUNDING * math.log2(x)) / _ROUNDING))
