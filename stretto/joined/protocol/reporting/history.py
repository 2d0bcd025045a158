"""What a machine tells one that joins or returns, so that both show the whole run."""

from __future__ import annotations

import math
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from stretto.joined.protocol.status import Status
from stretto.monitoring.overview import Overview

_KEPT_ROWS = 600
_MIN_OVERVIEWS = 16
_SPARES = -1


class Traffic(Struct, frozen=True):
    """The bytes that the machines send, for which providers charge.

    ``sent``: by shard of the data, whoever has had it. ``counters``: what each agent has reported last, by label.
    """

    sent: dict[int, int] = {}
    counters: dict[int, int] = {}

    @property
    def total(self) -> int:
        return sum(self.sent.values())

    def after(self, statuses: Sequence[Status]) -> Traffic:
        """A machine that has started again counts from 0. Imitated machines have no network between them."""
        sent = dict(self.sent)
        counters = dict(self.counters)
        for status in (status for status in statuses if status.host):
            before = counters.get(status.label, 0)
            share = _SPARES if status.machine is None else status.machine
            sent[share] = sent.get(share, 0) + status.sent - (before if status.sent >= before else 0)
            counters[status.label] = status.sent
        return Traffic(sent, counters)


class History(Struct, kw_only=True):
    """The measurements of a run. Times are those of one machine's clock.

    Attributes:
        overviews: a limited number, each with its time.
        measured_at: the end of the last round.
        seconds: from the first round until then.
        is_resumed: whether that round has followed a saved state.
        away, pausing: two parts of the seconds; see :func:`~stretto.joined.protocol.reporting.advice.advise`.
        alone: what the fastest machine would have needed for the same data.
        untimed: the work that ``alone`` lacks, until warm steps have been timed.
        losses: the step and the mean loss of the last rounds.
    """

    overviews: list[tuple[float, Overview]] = []
    measured_at: float | None = None
    seconds: float = 0.0
    is_resumed: bool = False
    away: float = 0.0
    pausing: float = 0.0
    alone: float = 0.0
    untimed: float = 0
    losses: list[tuple[int, float]] = []
    traffic: Traffic = Traffic()

    def add(self, time: float, overview: Overview) -> None:
        """Keep the changes of the machines, and other overviews at about equal distances."""
        kept = self.overviews
        kept.append((time, overview))

        def worth(i: int) -> float:
            return math.inf if kept[i][1].roles != kept[i - 1][1].roles else kept[i + 1][0] - kept[i - 1][0]

        if len(kept) > max(_MIN_OVERVIEWS, _KEPT_ROWS // len(overview.machines)):
            del kept[min(range(1, len(kept) - 1), key=worth)]

    def shifted(self, seconds: float) -> History:
        """Return a copy for a clock that is ahead by these seconds."""
        overviews = [(time + seconds, overview) for time, overview in self.overviews]
        measured_at = None if self.measured_at is None else self.measured_at + seconds
        return replace(self, overviews=overviews, measured_at=measured_at)
