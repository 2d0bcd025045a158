"""Decides from heartbeats and TCP acknowledgements whether a process has failed. Pure logic without clock or I/O.

Heartbeats are sent every 0.2 s over TCP. They are never lost, only late: because of the sender's jitter, or because the
kernel had to retransmit what the network dropped. :class:`HeartbeatInterval` computes the timeout from both:

    timeout = median gap + 10 * median absolute deviation + 3 * retransmission timeout

between 1.5 s and 2.5 s. The factors are :data:`JITTER_FACTOR` and :data:`RETRANSMISSIONS`. The median is robust against
a single late heartbeat, unlike the normal distribution of the phi-accrual detector (Hayashibara et al., SRDS 2004). For
the retransmission timeout see RFC 6298; on connections with little data, Linux increases it linearly and does not
double it.

The bounds, for a network with 20 Mbit/s, 40 ms and 0.5 % loss: a retransmission takes 0.24 s. A gap of
:data:`MIN_TIMEOUT` = 1.5 s means that a heartbeat was dropped five times in a row. The probability of that is 3e-12, or
5e-8 among the 18,000 heartbeats of a pair in 30 minutes. If other traffic delays packets by 0.6 s, a retransmission
takes about 0.8 s and the timeout is 2.5 s: three drops in a row, which happens in 0.2 % of runs of 30 minutes.
:data:`MAX_TIMEOUT` keeps the total detection time below three seconds: 2.5 s, plus one interval before the failure and
one until the next check.

:class:`BrokenPairs` handles two members that cannot reach each other although both are well.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from statistics import median
from typing import Final, Literal

MIN_TIMEOUT: Final = 1.5
MAX_TIMEOUT: Final = 2.5
JITTER_FACTOR: Final = 10
RETRANSMISSIONS: Final = 3
LATE_RESET: Final = 1.0
"""Seconds of silence. A connection that is reset earlier belongs to a process that ended. If it is reset later, the
other machine no longer knows the connection."""
STOPPED_ON_ARRIVAL_TIMEOUT: Final = 15.0
"""Seconds that a training process may stay stopped if it was stopped when its communicator connected. It was probably
removed for that before, and has joined again."""

_HISTORY: Final = 64
_STOPPED_STATES: Final = ("T", "t")
"""States in ``/proc/PID/stat``: stopped by a signal, and by a debugger."""

type FailureKind = Literal["closed", "stopped", "cut", "half-open", "slow"]
"""What is wrong with a process: its connection was closed; it is stopped; its machine cannot be reached; the other side
no longer knows the connection; it is alive and keeps the others waiting."""


@dataclass(frozen=True, slots=True)
class Suspicion:
    """Why a process is considered failed. ``reason`` is a text that follows its name."""

    kind: FailureKind
    reason: str


class HeartbeatInterval:
    """The intervals between the latest heartbeats of one process. Times are in seconds of any clock."""

    def __init__(self) -> None:
        self._gaps: deque[float] = deque(maxlen=_HISTORY)
        self._last: float | None = None

    def observe(self, now: float) -> None:
        """Records a heartbeat."""
        if self._last is not None:
            self._gaps.append(max(0.0, now - self._last))
        self._last = now

    def timeout(self, retransmission_timeout: float = 0.0) -> float:
        """Returns after how many seconds of silence the process is suspected."""
        if not self._gaps:
            return MAX_TIMEOUT
        typical = median(self._gaps)
        jitter = median(abs(gap - typical) for gap in self._gaps)
        allowed = typical + JITTER_FACTOR * jitter + RETRANSMISSIONS * retransmission_timeout
        return min(MAX_TIMEOUT, max(MIN_TIMEOUT, allowed))


@dataclass(frozen=True, slots=True)
class TcpStatus:
    """What the kernel knows about a connection (``TCP_INFO``).

    Attributes:
        unacknowledged: Number of sent segments that the other machine has not acknowledged.
        seconds_since_ack: Seconds since its last acknowledgement.
        retransmission_timeout: Seconds after which the kernel sends a segment again.
    """

    unacknowledged: int = 0
    seconds_since_ack: float = 0.0
    retransmission_timeout: float = 0.0


@dataclass(frozen=True, slots=True)
class Evidence:
    """What is known about a process that is still connected.

    Attributes:
        silent_for: Seconds since it sent anything.
        tcp_status: The state of the connection.
        trainer_state: The state of its training process, as in ``/proc/PID/stat``.
        stopped_for: Seconds since its training process was stopped.
        is_awaited: Whether all others wait for it.
    """

    silent_for: float = 0.0
    tcp_status: TcpStatus = TcpStatus()
    trainer_state: str = "R"
    stopped_for: float = 0.0
    is_awaited: bool = False


def classify(evidence: Evidence, timeout: float) -> Suspicion | None:
    """Returns what is wrong with a process, or None if nothing is."""
    if evidence.silent_for > timeout:
        return _classify_silence(evidence)
    if evidence.stopped_for > timeout:
        reason = (
            f"its training process has been stopped for {evidence.stopped_for:.1f} s (state {evidence.trainer_state} "
            "in /proc)"
        )
        return Suspicion("stopped", reason)
    return Suspicion("slow", "it is alive and trains, and all others wait for it") if evidence.is_awaited else None


def _classify_silence(evidence: Evidence) -> Suspicion:
    """Tells a failed machine from a stopped process.

    A running machine acknowledges every heartbeat that it receives. If there was no acknowledgement for half of the
    silence, it has missed many in a row.
    """
    status = evidence.tcp_status
    if status.unacknowledged and status.seconds_since_ack > evidence.silent_for / 2:
        reason = (
            f"nothing came from its machine for {evidence.silent_for:.1f} s, and no acknowledgement for "
            f"{status.seconds_since_ack:.1f} s"
        )
        return Suspicion("cut", reason)
    reason = f"its machine acknowledges messages, but its process has sent nothing for {evidence.silent_for:.1f} s"
    return Suspicion("stopped", reason)


def classify_closed(event: Literal["closed", "reset", "refused", "unreachable"], silent_for: float = 0.0) -> Suspicion:
    """Returns what it means that a connection ended, or could not be made, after ``silent_for`` seconds of silence."""
    match event:
        case "closed":
            return Suspicion("closed", "its connection was closed")
        case "reset" if silent_for <= LATE_RESET:
            return Suspicion("closed", "its connection was reset")
        case "reset":
            reason = f"its machine no longer knows the connection: it reset it after {silent_for:.1f} s of silence"
            return Suspicion("half-open", reason)
        case "refused":
            return Suspicion("half-open", "its machine refuses the connection: its process is not running")
        case "unreachable":
            return Suspicion("cut", "its machine cannot be reached")


class HeartbeatMonitor:
    """Monitors one connected process. Silence only counts after the first heartbeat.

    Attributes:
        trainer_state: The state of its training process in the latest heartbeat.
    """

    def __init__(self) -> None:
        self.trainer_state = ""
        self._interval = HeartbeatInterval()
        self._last_data: float | None = None
        self._has_run = False
        """Whether its training process was ever seen running."""
        self._stopped_since: float | None = None

    def on_data(self, now: float) -> None:
        """Records that the process has sent something, even a part of a message."""
        if self._last_data is not None:
            self._last_data = now

    def on_heartbeat(self, now: float, trainer_state: str) -> None:
        """Records a heartbeat."""
        self._last_data, self.trainer_state = now, trainer_state
        self._interval.observe(now)
        if trainer_state not in _STOPPED_STATES:
            self._has_run, self._stopped_since = True, None
        elif self._stopped_since is None:
            self._stopped_since = now

    def ignore_time(self, seconds: float) -> None:
        """Ignores a period in which this process itself did not run and could not receive anything."""
        if self._last_data is not None:
            self._last_data += seconds
        if self._stopped_since is not None:
            self._stopped_since += seconds

    def silent_for(self, now: float) -> float:
        """Returns the seconds since the process sent anything; 0 before its first heartbeat."""
        return 0.0 if self._last_data is None else max(0.0, now - self._last_data)

    def is_healthy(self, now: float) -> bool:
        """Returns whether :meth:`check` is unnecessary."""
        return self.silent_for(now) <= MIN_TIMEOUT and self._stopped_since is None

    def check(self, now: float, tcp_status: TcpStatus) -> Suspicion | None:
        """Returns what is wrong with the process, or None if nothing is."""
        silent_for = self.silent_for(now)
        timeout = self._interval.timeout(tcp_status.retransmission_timeout)
        if silent_for <= timeout and not self._has_run:
            timeout = STOPPED_ON_ARRIVAL_TIMEOUT
        stopped_for = 0.0 if self._stopped_since is None else now - self._stopped_since
        return classify(Evidence(silent_for, tcp_status, self.trainer_state, stopped_for), timeout)


MAX_BROKEN_VIEWS: Final = 3
"""In how many views in a row the connection of a pair may break before one of the two is removed."""


@dataclass(slots=True)
class BrokenPairs:
    """Pairs of members that cannot reach each other, although the leader reaches both.

    The first two times, a new view lets them connect again. After that one of them has to leave.

    Attributes:
        separated: Pairs that are never admitted to the same view again.
    """

    separated: set[frozenset[int]] = field(default_factory=set)
    _views: dict[frozenset[int], set[int]] = field(default_factory=dict)

    def add(self, reporter: int, peer: int, view_number: int) -> frozenset[int] | None:
        """Records a broken connection.

        Returns the pair if its connection has broken in :data:`MAX_BROKEN_VIEWS` views in a row, else None.
        """
        pair = frozenset((reporter, peer))
        views = self._views.setdefault(pair, set())
        views.add(view_number)
        return pair if all(view_number - back in views for back in range(MAX_BROKEN_VIEWS)) else None

    def separate(self, pair: frozenset[int], rank: Callable[[int], int]) -> int:
        """Keeps a pair apart from now on, and returns which of the two should leave.

        That is the one with more broken connections. If both have the same number, it is the one with the higher rank.
        """
        self.separated.add(pair)
        return max(pair, key=lambda uid: (self._count(uid), rank(uid)))

    def forget(self, uid: int) -> None:
        """Removes all records of a process that is gone. Those that could not reach it may join again."""
        self.separated = {pair for pair in self.separated if uid not in pair}
        self._views = {pair: views for pair, views in self._views.items() if uid not in pair}

    def is_separated(self, uid: int, members: set[int]) -> bool:
        """Returns whether ``uid`` must not be in a view with any of ``members``."""
        return any(uid in pair and not members.isdisjoint(pair - {uid}) for pair in self.separated)

    def _count(self, uid: int) -> int:
        return sum(len(views) for pair, views in self._views.items() if uid in pair)
