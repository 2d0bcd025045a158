"""The clock of a simulated training, and the real policies of ``auto`` on that clock."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import nn

from benchmarks.auto.ladder import (
    _CHECK,
    _NOISE,
    AGENTS,
    NETWORKS,
    PARAMETERS,
    STEP,
    _metrics,
    _situation,
    exchange_seconds,
    rung_of,
)
from benchmarks.auto.small_tasks import BATCH
from stretto.autotune import Auto, Ladder
from stretto.autotune.forecast_reviews import ForecastReviews
from stretto.autotune.ladder import RUNGS, LadderTuner, model_bytes
from stretto.autotune.ladder_reviews import FIRST_PAUSE
from stretto.autotune.pace import PaceMeter, is_long_wait
from stretto.autotune.review_cost import review_seconds
from stretto.core import Network
from stretto.monitoring.metrics import ClusterMetrics, LossTrend
from stretto.transport.report import Report
from stretto.transport.tcp_info import PeerStats

PHASE: Final = 60.0
"""Seconds after which a changing network becomes the next one of its mix."""


class Clock:
    """Virtual time on a mix of networks. ``waited`` is the part that exchanges took, without reviews and switches."""

    def __init__(self, mix: Sequence[str], seed: int) -> None:
        self._mix = mix
        self._draw = random.Random(seed)
        self.now = self.waited = 0.0
        self.steps = 0

    @property
    def network(self) -> str:
        return self._mix[int(self.now / PHASE) % len(self._mix)]

    @property
    def link(self) -> Network:
        return Network(NETWORKS[self.network].delay, NETWORKS[self.network].rate)

    def compute(self) -> None:
        self.steps += 1
        self.now += STEP

    def exchanges(self, strategy: str) -> bool:
        """Whether the strategy has an exchange after this step."""
        return self.steps % max(1, rung_of(strategy).interval) == 0

    def exchange(self, strategy: str) -> float:
        wait = self.transfer(strategy)
        self.waited += wait
        return wait

    def transfer(self, strategy: str) -> float:
        """Passes the time of an exchange, during which the network may change, and returns it."""
        start = self.now
        left = self._draw.lognormvariate(0, _NOISE)
        while left * (whole := exchange_seconds(strategy, self.network)) > (rest := PHASE - self.now % PHASE):
            left -= rest / whole
            self.now = round(self.now + rest, 6)
        self.now += left * whole
        return self.now - start

    def review(self, strategy: str) -> float:
        seconds = review_seconds(strategy, _situation(self.network))
        self.now += seconds
        return seconds

    def switch(self, before: str, after: str) -> None:
        if rung_of(before).interval and not rung_of(after).interval:  # (the two moments of Adam are averaged)
            self.transfer(RUNGS[0])
            self.transfer(RUNGS[0])


class Meter:
    """What the agents measure from one review to the next. It stands in for their ``StepMeter``."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.restart()

    def restart(self) -> None:
        self._since = self._clock.now
        self._steps_before = self._clock.steps
        self._trends = [LossTrend()] * AGENTS

    @property
    def steps(self) -> int:
        return self._clock.steps - self._steps_before

    @property
    def seconds(self) -> float:
        return self._clock.now - self._since

    def observe(self, losses: Sequence[float]) -> None:
        x = self._clock.steps * AGENTS * BATCH / 1000
        self._trends = [trend.add_point(x, math.log(loss)) for trend, loss in zip(self._trends, losses, strict=True)]

    def report(self, strategy: str) -> ClusterMetrics:
        step = self._clock.steps
        row = _metrics(strategy, self._clock.network, step, self.steps, self.seconds).agents[0]
        row = replace(row, samples=self.steps * BATCH, waiting=row.seconds - row.computing)
        return ClusterMetrics(step, step * AGENTS * BATCH, strategy, tuple(replace(row, loss=x) for x in self._trends))


class Rule:
    """The ladder."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._tuner = LadderTuner(Ladder())
        self._rungs = [rung_of(text) for text in RUNGS]
        self._meter = PaceMeter(Ladder().waiting, FIRST_PAUSE, 0.0)
        self._long_wait = 0.0
        self.strategy = self._tuner.choose_first(self._rungs, clock.link, lambda: math.inf, model_bytes(PARAMETERS))

    def on_step(self) -> None:
        self._meter.on_step(self._clock.now, self._clock.waited, self._clock.steps)

    def is_due(self) -> bool:
        return self._meter.is_review_due

    def has_network_slowed(self, wait: float) -> bool:
        if work := self._tuner.checked_work:
            self._clock.now += _CHECK + 2 * self._clock.link.delay
        self._long_wait = wait if work and is_long_wait(wait, work) else 0.0
        return self._long_wait > 0

    def decide(self, metrics: ClusterMetrics, seconds: float) -> None:
        pace = self._meter.pace(self._clock.waited, math.inf)
        if self._long_wait:
            pace = pace._replace(work=self._tuner.checked_work, waits=(self._long_wait,))
        decision = self._tuner.decide(metrics, [pace] * AGENTS, self._rungs, rung_of(self.strategy))
        self.strategy = decision.strategy
        self._meter = PaceMeter(Ladder().allowed(rung_of(self.strategy).interval), decision.pause, seconds)


class Learner:
    """The reviews of the first agent, for a policy that uses forecasts. There are no parameter servers."""

    def __init__(self, auto: Auto, clock: Clock, meter: Any) -> None:
        self._clock = clock
        position: Any = SimpleNamespace(rank=0, size=AGENTS, world=SimpleNamespace(hosts=tuple(range(AGENTS))))
        state: Any = SimpleNamespace(network=clock.link, switch_request=self)
        peers: Any = SimpleNamespace(broadcast_tensors=lambda *_: None, statistics=self._statistics)
        self._reviews = ForecastReviews(auto, position, state, peers, meter)
        model = nn.ParameterList(torch.empty(info.shape, device="meta") for info in PARAMETERS)
        self.strategy = self._reviews.choose_first([model], "tcp", lambda strategy: strategy != "asp")

    def _statistics(self) -> Report:
        link = self._clock.link
        return Report(peers=(PeerStats(1, link.delay, link.rate, saturated=True, sent=0, retransmitted=0),))

    def on_step(self) -> None:
        self._reviews.on_step()

    def is_due(self) -> bool:
        return self._reviews.is_due(self._clock.steps)

    def has_network_slowed(self, wait: float) -> bool:
        return self._reviews.has_network_slowed()

    def decide(self, metrics: ClusterMetrics, seconds: float) -> None:
        decision = self._reviews.decide(metrics, [self._reviews.own_numbers()] * AGENTS, seconds)
        assert decision is not None
        self.strategy = decision.strategy
