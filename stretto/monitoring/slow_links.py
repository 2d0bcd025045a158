"""Finds the links that slow a training down. A slow or lossy link does no harm while nobody waits for it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from stretto.monitoring.snapshot import Snapshot

_HARMFUL: Final = 0.15
"""The part of the time that all must wait, and that the traffic must need on the link."""


def find_slow_links(snapshot: Snapshot) -> list[tuple[int, int]]:
    """One direction suffices. A rate is known once the link was full, and short bursts then make it seem higher."""
    waiting, sent = _measure(snapshot)
    busy = {(min(a, b), max(a, b)) for a, b, _, rate, _ in snapshot.ways if 0 < _HARMFUL * rate <= sent.get(a, 0.0)}
    return sorted(busy) if waiting >= _HARMFUL else []


def _measure(snapshot: Snapshot) -> tuple[float, Mapping[int, float]]:
    """Return the part of its time that even the busiest member waits, and the bytes that each sends in a second."""
    if snapshot.joined is None:
        agents = [one for one in snapshot.agents if one.state in ("trains", "left") and sum(one.lately.values()) > 0]
        waiting = [one.lately.get("wire", 0.0) / sum(one.lately.values()) for one in agents]
        return min(waiting, default=0.0), {one.label: one.sent for one in agents}
    now = snapshot.joined.now
    rows = [row for row in now.machines if row.waiting is not None and row.state != "lost"]
    sent = {row.number: (now.sent_per_hour or 0.0) / 3600 / len(rows) for row in rows}
    return min((row.waiting or 0.0 for row in rows), default=0.0), sent
