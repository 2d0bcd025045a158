"""How the machines divide the work. Only this package knows the ways."""

from __future__ import annotations

from stretto.joined.protocol.divisions.epoch_shares import EpochShares
from stretto.joined.protocol.divisions.interface import Division as Division
from stretto.joined.protocol.run_state import Record


def division_of(record: Record) -> Division:
    return EpochShares(record)
