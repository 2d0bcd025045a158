"""Measures how an agent trains: its speed, its waiting time, its traffic and its loss.

``strategy="auto"`` decides by these metrics, and ``stretto watch`` shows them.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, Final

from stretto.agent.peers import Connected
from stretto.core.event_log import EventLog
from stretto.core.linux import peak_memory
from stretto.monitoring.metrics import SUMS, AgentMetrics, LinkMetrics, LossTrend
from stretto.training.buckets.gradient_noise import GradientNoise
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.transport.report import Report
from stretto.transport.tcp_info import PeerStats

_MIN_BYTES_FOR_LOSS: Final = 1 << 17
"""Bytes that must be sent before the rate of packet loss is estimated."""


class StepMeter:
    """Sums metrics since the last :meth:`report`. It only reads the clock, once per batch.

    Attributes:
        steps: optimizer steps since the last report.
        since: the time of the last report.
    """

    def __init__(self, gradient_noise: GradientNoise) -> None:
        self._gradient_noise, self._local_squares, self._mean_squares = (
            gradient_noise,
            gradient_noise.local_squares,
            gradient_noise.mean_squares,
        )
        self._sent = self._retransmitted = 0
        self._codec_seconds = self._waited = 0.0
        self._read_seconds = 0.0
        self._has_stepped = False
        self._links: dict[int, LinkMetrics] = {}
        self._sent_before: dict[int, tuple[int, int]] = {}
        self._reset_sums()

    def _reset_sums(self) -> None:
        self.steps, self.since = 0, time.monotonic()
        self._data = self._shares = 0.0
        self._loss = LossTrend()

    @property
    def seconds(self) -> float:
        """Seconds since the last report."""
        return time.monotonic() - self.since

    def on_step(self, waited: float) -> None:
        """An optimizer has made a step. Measuring begins after the first one, which includes the start-up.

        Args:
            waited: seconds in which this agent has waited for others since the start.
        """
        if self._has_stepped:
            self.steps += 1
        else:
            self._has_stepped = True
            self.restart(waited)

    def on_batch_loaded(self, share: float, read_seconds: float) -> None:
        """A batch was loaded.

        Args:
            share: its size, relative to an equal part of the step.
            read_seconds: seconds in which this agent has loaded data since the start.
        """
        self._data += max(0.0, read_seconds - self._read_seconds)  # (the counter restarts when the loader changes)
        self._read_seconds = read_seconds
        self._shares += share

    def record_loss(self, loss: float, samples: int) -> None:
        """Record the loss of a batch, and how many samples all agents had trained by then."""
        if loss > 0 and math.isfinite(loss):
            self._loss = self._loss.add_point(samples / 1000, math.log(loss))

    def report(
        self,
        statistics: Report,
        waited: float,
        samples: float,
        uids: Sequence[int],
        *,
        with_links: bool,
        excluded: float = 0.0,
    ) -> AgentMetrics:
        """Return the metrics since the last report, and start anew.

        Args:
            statistics: the counters of the communicator.
            waited: seconds in which this agent has waited for others since the start.
            samples: the samples that this agent has trained since the last report.
            uids: the ids of all agents.
            with_links: whether to include the network link to each of them.
            excluded: seconds of waiting that do not count.
        """
        seconds, waiting = self.seconds - excluded, waited - self._waited - excluded
        for peer in statistics.peers:
            self._links[peer.uid] = self._update_link(peer)
        metrics = AgentMetrics(
            steps=self.steps,
            samples=samples,
            shares=self._shares,
            seconds=seconds,
            computing=max(0.0, seconds - waiting - self._data),
            data=self._data,
            waiting=waiting,
            coding=statistics.codec_cpu - self._codec_seconds,
            sent=statistics.bytes_sent - self._sent,
            again=statistics.retransmitted - self._retransmitted,
            given=self._gradient_noise.local_squares - self._local_squares,
            agreed=self._gradient_noise.mean_squares - self._mean_squares,
            memory=peak_memory(),
            loss=self._loss,
            links=tuple(self._links.get(uid, LinkMetrics()) for uid in uids) if with_links else (),
        )
        self._sent, self._retransmitted, self._codec_seconds = (
            statistics.bytes_sent,
            statistics.retransmitted,
            statistics.codec_cpu,
        )
        self._local_squares, self._mean_squares = self._gradient_noise.local_squares, self._gradient_noise.mean_squares
        self.restart(waited)
        return metrics

    def _update_link(self, peer: PeerStats) -> LinkMetrics:
        """Return what is known about the link to a peer.

        If the link was not fully used, the measured rate is only a lower bound, unless packet loss has reduced it.
        """
        link, (sent, retransmitted) = self._links.get(peer.uid, LinkMetrics()), self._sent_before.get(peer.uid, (0, 0))
        is_full = peer.saturated or peer.retransmitted > retransmitted
        rate = peer.rate if is_full or 0 < link.rate < peer.rate else link.rate
        if not 0 <= peer.sent - sent < _MIN_BYTES_FOR_LOSS:  # (less than before: the connection is new)
            self._sent_before[peer.uid] = (peer.sent, peer.retransmitted)
            return LinkMetrics(peer.delay, rate, max(0, peer.retransmitted - retransmitted) / max(1, peer.sent - sent))
        return LinkMetrics(peer.delay, rate, link.lost)

    def restart(self, waited: float) -> None:
        """Start anew, without a report.

        Args:
            waited: seconds in which this agent has waited for others since the start.
        """
        self._waited = waited
        self._reset_sums()


class MetricsLogger:
    """Writes the metrics of one agent to its event log at regular intervals."""

    def __init__(self, position: Position, state: TrainingState, peers: Connected, event_log: EventLog) -> None:
        self._position, self._peers, self._event_log = position, peers, event_log
        self.meter, self._samples_before = StepMeter(state.gradient_noise), 0

    def on_step(self, *_: Any) -> None:
        """Runs after each optimizer step."""
        self.meter.on_step(self._peers.waiting_seconds)
        if self.meter.steps and self._event_log.due:
            self.log()

    def observe_loss(self, loss: float) -> None:
        """Record the loss of a batch."""
        self.meter.record_loss(loss, self._position.samples)

    def log(self) -> None:
        """Write the event ``pulse`` now."""
        position, statistics, waited = self._position, self._peers.statistics(), self._peers.waiting_seconds
        own_samples, self._samples_before = (position.samples - self._samples_before) / position.size, position.samples
        metrics = self.meter.report(statistics, waited, own_samples, position.members, with_links=True)
        self._event_log.event(
            "pulse",
            step=position.steps,
            trained=position.samples,
            loss=math.exp(metrics.loss.mean) if metrics.loss.n else None,
            staleness=position.staleness,
            ways=self._get_links(metrics),
            memory=metrics.memory,
            **{name: getattr(metrics, name) for name in SUMS},
        )

    def _get_links(self, metrics: AgentMetrics) -> dict[int, tuple[float, ...]]:
        """Return the known links, by the label of the agent at the other end."""
        pairs = zip(self._position.world.labels, metrics.links, strict=True)
        return {label: tuple(link) for label, link in pairs if link.delay > 0}
