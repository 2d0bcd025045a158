"""Measures how an agent trains: its speed, its waiting time, its traffic and its loss.

``strategy="auto"`` decides by these metrics, and ``stretto watch`` shows them.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

from torch import Tensor
from torch.optim import Optimizer

from stretto.agent.logged_values import LoggedValues, is_number
from stretto.agent.peers import Connected
from stretto.agent.run_settings import describe_error, describe_run, script_name
from stretto.core.event_log import EventLog
from stretto.core.linux import peak_memory
from stretto.errors import StrettoError
from stretto.monitoring.events import OBSERVED_LOSS
from stretto.monitoring.metrics import SUMS, AgentMetrics, LinkMetrics, LossTrend
from stretto.monitoring.trackers.feed import TRACKED, WriterProcess
from stretto.monitoring.trackers.targets import parse_naming, parse_targets
from stretto.training.peers import Peers
from stretto.training.position import Position
from stretto.training.state import TrainingState
from stretto.transport.report import Report
from stretto.transport.tcp_info import PeerStats

_MIN_BYTES_FOR_LOSS: Final = 1 << 17
"""Bytes that must be sent before the rate of packet loss is estimated."""
_PARTIAL_WEIGHT: Final = 1e-9
"""The weight of a value that counts only if no other agent has logged one."""
_ENDLESS: Final = 100_000
"""This many epochs mean that something else ends the training."""


class StepMeter:
    """Sums metrics since the last :meth:`report`. It only reads the clock, once per batch.

    Attributes:
        steps: optimizer steps since the last report.
        since: the time of the last report.
    """

    def __init__(self) -> None:
        self._sent = 0
        self._retransmitted = 0
        self._codec_seconds = 0.0
        self._waited = 0.0
        self._read_seconds = 0.0
        self._has_stepped = False
        self._links: dict[int, LinkMetrics] = {}
        self._sent_before: dict[int, tuple[int, int]] = {}
        self._reset_sums()

    def _reset_sums(self) -> None:
        self.steps, self.since = 0, time.monotonic()
        self._data = 0.0
        self._shares = 0.0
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
            memory=_memory(),
            loss=self._loss,
            links=tuple(self._links.get(uid, LinkMetrics()) for uid in uids) if with_links else (),
        )
        self._sent, self._retransmitted, self._codec_seconds = (
            statistics.bytes_sent,
            statistics.retransmitted,
            statistics.codec_cpu,
        )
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


def _memory() -> float:
    """Return the bytes that this process uses; 0 if the system does not tell."""
    try:
        return peak_memory()
    except OSError:
        return 0.0


class MetricsLogger:
    """Writes the metrics of one agent, and the values that its script logs, to its event log at regular intervals.

    An agent that joins, and a script that is resumed, pass through epochs that the run has finished. What they log
    there belongs to no step of the run, and is left out.

    Attributes:
        planned_epochs, planned_steps: where the training will end, if a framework knows that; else 0.
    """

    def __init__(self, position: Position, state: TrainingState, peers: Peers, event_log: EventLog, link: str) -> None:
        self._position, self._state, self._peers, self._event_log, self._link = position, state, peers, event_log, link
        self.meter, self._values = StepMeter(), LoggedValues()
        self.planned_epochs, self.planned_steps = 0.0, 0
        self._samples_before: int | None = None
        self._has_settings, self._given_name = False, ""
        self._loss_name = "loss"
        self._writer: WriterProcess | None = None
        self._was_behind, self._first_step, self._joined_epoch = position.is_waiting, 0, -2

    def start_tracking(self, targets: str, send: Callable[[bytes], None] | None) -> None:
        """Pass events on for these trackers: to the communicator with ``send``, or else to a process that writes."""
        naming = parse_naming(targets)
        self._given_name = naming.get("name", "")
        if targets:  # (all agents that begin together find the same name, without an exchange)
            members = self._position.world.members
            token = secrets.token_hex(3) if send is None else blake2b(repr(members).encode(), digest_size=3).hexdigest()
            found = "-".join(filter(None, (naming.get("started"), script_name(), token)))
            self._state.tracked_as = self._given_name or found
        if parse_targets(targets):
            self._writer = None if send else WriterProcess(targets)
            pass_on = self._writer.add if self._writer else send
            self._event_log.listener = lambda name, line: pass_on(line) if pass_on and name in TRACKED else None

    def on_prepared(self, optimizers: Sequence[Optimizer]) -> None:
        """The script has called ``prepare()`` for the first time."""
        if optimizers and self._event_log.enabled:
            optimizers[-1].register_step_post_hook(self.on_step)

    def on_step(self, *_: Any) -> None:
        """Runs after each optimizer step."""
        if not self._event_log.enabled:
            return
        self.meter.on_step(self._waited)
        if self._is_behind() or not self._was_trained or self._samples_before is None:
            self._measure()  # (and forget it: it includes the start-up)
        elif self._event_log.due:
            self.write_pulse()

    def add_values(self, values: Mapping[str, Any]) -> None:
        """Record values that the script logs."""
        self._record(values, self._step)
        if not self._state.has_optimizers and not self._is_behind() and self._step and self._event_log.due:
            self._write_values(self._step)

    def observe_loss(self, loss: Tensor | float) -> None:
        """Record the loss of a batch, at the step that trains the batch."""
        if self._event_log.enabled and is_number(loss):
            self._loss_name = OBSERVED_LOSS
            self._record({OBSERVED_LOSS: loss}, self._step + self._position.has_uncounted_batches)

    def _record(self, values: Mapping[str, Any], step: int) -> None:
        if (
            self._event_log.enabled
            and not self._is_behind()
            and self._was_trained
            and not self._position.is_on_probation
        ):
            weight = _PARTIAL_WEIGHT if self._follows_partial_epoch else 1.0
            for name, value in values.items():
                self._values.add(step, name, value, weight)

    def _is_behind(self) -> bool:
        """Return whether the script is not where the run is."""
        position, shard = self._position, self._position.data.training_shard
        if position.is_waiting or position.catching_up or position.is_behind:
            self._was_behind = True
            return True
        if self._was_behind:  # (this step began with other weights than those of the run)
            self._was_behind, self._first_step = False, self._step + 1
            self._joined_epoch = position.data.ledger.epoch if position.data.ledger else -2
        has_trained_part = position.data.ledger is not None and position.data.ledger.steps > 0
        return has_trained_part and (shard is None or shard.finished_by_others)

    @property
    def _step(self) -> int:
        return self._position.run_steps

    @property
    def _was_trained(self) -> bool:
        """Whether this agent had the weights of the run when the step began."""
        return self._step >= self._first_step

    @property
    def _follows_partial_epoch(self) -> bool:
        """Whether the epoch in which this agent joined has just ended. The script's sums cover only a part of it."""
        shard = self._position.data.training_shard
        return shard is not None and not shard.in_progress and shard.ledger.epoch <= self._joined_epoch + 1

    @property
    def _uncounted_samples(self) -> int:
        """About how many samples all agents have trained since the last exchange that counted them."""
        position, synchronizer, shard = self._position, self._state.synchronizer, self._position.data.training_shard
        if shard is None or not synchronizer.exchanges_between_steps:
            return 0
        drawn = (position.batches_drawn or 0) - position.committed_steps
        batches = max(0, self._step - position.committed_steps if synchronizer.uses_servers else drawn * position.size)
        return batches * (shard.loader_options.batch_size or max(1, shard.ledger.samples_per_batch))

    @property
    def _waited(self) -> float:
        return self._peers.waiting_seconds

    def write_pulse(self, *, is_last: bool = False) -> None:
        """Write the logged values and the event ``pulse`` now."""
        position, step = self._position, self._step
        losses, metrics = self._write_values(None if is_last else step), self._measure()
        self._event_log.event(
            "pulse",
            step=step,
            trained=self._samples_before,
            loss=sum(losses) / len(losses) if losses else None,
            staleness=position.staleness,
            ways=self._get_links(metrics),
            memory=metrics.memory,
            **self._progress(),
            **{name: getattr(metrics, name) for name in SUMS},
        )

    def _measure(self) -> AgentMetrics:
        """Return the metrics since the last call."""
        position, peers = self._position, self._peers
        statistics = peers.statistics() if isinstance(peers, Connected) and peers.is_connected else Report()
        before, self._samples_before = self._samples_before or 0, position.samples + self._uncounted_samples
        own_samples = max(0, self._samples_before - before) / position.size
        return self.meter.report(statistics, self._waited, own_samples, position.members, with_links=True)

    def _write_values(self, step: int | None) -> list[float]:
        """Write the values of the windows that end before ``step``, or all. Return the losses among them."""
        self._state.tracked_as = self._given_name or self._state.tracked_as  # (a checkpoint has its own)
        if not self._has_settings:
            self._has_settings = True
            self._event_log.event("settings", values=describe_run(self._position, self._state, self._link))
        passed, parts = self._values.take(step)
        name = {"run": self._state.tracked_as} if self._state.tracked_as else {}
        parts = parts or ([(1.0, {})] if name else [])  # (trackers wait until all agents have passed a step)
        for part in parts:
            fields = {"step": passed if part is parts[-1] else 0, "values": part[1], **name}
            self._event_log.write("log", fields | ({"weight": part[0]} if part[0] != 1 else {}))
        return [loss for _, values in parts for _, loss in values.get(self._loss_name, ())]

    def _progress(self) -> dict[str, float]:
        """Return the epochs that are trained, and where the training will end if that is known."""
        shard, ledger = self._position.data.training_shard, self._position.data.ledger
        found = {"epochs": self.planned_epochs, "last_step": self.planned_steps}
        if shard is not None and shard.epochs > 1 and not self.planned_epochs:
            found["epochs"] = shard.epochs_after_pass if shard.epochs < _ENDLESS else 0
        found = {name: value for name, value in found.items() if value}
        if shard is not None and ledger is not None and ledger.samples:
            left = sum(b - a for a, b in ledger.left) - self._uncounted_samples / max(1, ledger.samples_per_batch)
            found["epoch"] = min(ledger.completed_epochs + 1 - left / ledger.samples, shard.epochs_after_pass)
        return found

    def _get_links(self, metrics: AgentMetrics) -> dict[int, tuple[float, ...]]:
        """Return the known links, by the label of the agent at the other end."""
        pairs = zip(self._position.world.labels, metrics.links, strict=True)
        return {label: tuple(link) for label, link in pairs if link.delay > 0}

    def close(self, error: BaseException | None) -> None:
        """The agent leaves, after this error if any: write what is left, and end the event log."""
        failed = error is not None
        if self._event_log.enabled and (self._state.prepared or self._values.has_names):
            with suppress(StrettoError, RuntimeError):  # (the communicator or the GPU may have failed)
                if self.meter.steps and not failed:
                    self.write_pulse(is_last=True)
                elif not self._position.is_waiting:
                    self._write_values(None)
        self._event_log.event("leave", failed=failed, step=self._step, error=describe_error(error))
        self._event_log.close()
        if self._writer is not None:
            self._writer.close()
