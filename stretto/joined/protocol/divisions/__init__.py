"""How the machines divide the work. Only this package knows the ways."""

from __future__ import annotations

from stretto.joined.protocol.divisions.choosing import describe_division as describe_division
from stretto.joined.protocol.divisions.choosing import settle_division as settle_division
from stretto.joined.protocol.divisions.epoch_shares import EpochShares
from stretto.joined.protocol.divisions.interface import Division as Division
from stretto.joined.protocol.divisions.shared_steps import SharedSteps
from stretto.joined.protocol.divisions.shared_steps import can_catch_up as can_catch_up
from stretto.joined.protocol.run_state import Record


def division_of(record: Record) -> Division:
    return SharedSteps(record) if record.shares_steps else EpochShares(record)
