"""Adds up the bytes that the machines send, for which providers charge."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from stretto.joined.protocol.status import Status

_SPARES: Final = -1
_MEASURED_SECONDS: Final = 5.0
_RECENT_SECONDS: Final = 600.0


class Traffic(Struct, frozen=True):
    """``sent``: by shard of the data, whoever has had it. ``counters``: what each agent has reported last, by label."""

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


class HourlyRate:
    """How much a total would grow in an hour, at the pace of the last ten minutes."""

    def __init__(self) -> None:
        self._totals = deque[tuple[float, int]]()

    def add(self, now: float, total: int) -> None:
        self._totals.append((now, total))
        while len(self._totals) > 2 and self._totals[1][0] < now - _RECENT_SECONDS:
            self._totals.popleft()

    def estimate(self) -> float | None:
        if not self._totals:
            return None
        (begun, first) = self._totals[0]
        (now, last) = self._totals[-1]
        return 3600 * (last - first) / (now - begun) if now - begun >= _MEASURED_SECONDS else None
