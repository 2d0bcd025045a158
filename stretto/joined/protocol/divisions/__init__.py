"""How the machines divide the work. Only this package knows the ways."""

from __future__ import annotations

from stretto.joined.protocol.divisions.balancing import find_workloads as find_workloads
from stretto.joined.protocol.divisions.choosing import settle_division as settle_division
from stretto.joined.protocol.divisions.divided_epochs import DividedEpochs
from stretto.joined.protocol.divisions.interface import Division as Division
from stretto.joined.protocol.divisions.shared_steps import SharedSteps
from stretto.joined.protocol.divisions.step_tally import StepTally as StepTally
from stretto.joined.protocol.divisions.tally import EpochTally as EpochTally
from stretto.joined.protocol.run_state import RunConfig


def division_of(config: RunConfig) -> Division:
    return SharedSteps(config) if config.shares_steps else DividedEpochs(config)
