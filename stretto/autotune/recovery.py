"""Notices that the links have become faster. Where exchanges overlap the steps, the steps do not show that."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from stretto.monitoring.metrics import LinkMetrics
from stretto.transport.report import Report

_FASTER: Final = 4.0
"""The rates that the kernel measures often differ by half as much."""
_SECONDS_BETWEEN_LOOKS: Final = 2.0


class Recovery:
    """Compares an agent's slowest link with the slowest of its ``links`` at the last review."""

    def __init__(self, links: Sequence[LinkMetrics] = ()) -> None:
        self._rate = min((link.rate for link in links if link.rate), default=0.0)
        self._looked_at = 0.0

    def is_seen(self, seconds: float, read_statistics: Callable[[], Report]) -> bool:
        """``seconds`` count from the last review."""
        if not self._rate or seconds < self._looked_at + _SECONDS_BETWEEN_LOOKS:
            return False
        self._looked_at = seconds
        return min((peer.rate for peer in read_statistics().peers if peer.rate), default=0.0) > _FASTER * self._rate
