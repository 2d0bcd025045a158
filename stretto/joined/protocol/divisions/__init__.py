"""How the machines divide the work. Only this package knows the ways."""

from __future__ import annotations

from msgspec.structs import replace

from stretto.hooks.settings import Options
from stretto.hooks.shared.recipes import BATCHES, EPOCHS, SLICES, TURNS
from stretto.hooks.shared.shortcuts import DEFERRING, LOSS_TEST, SLICING, TRACKING
from stretto.joined.protocol.divisions.choosing import find_reason_for_one as find_reason_for_one
from stretto.joined.protocol.divisions.choosing import settle_division as settle_division
from stretto.joined.protocol.divisions.descriptions import TURNS_CAVEAT as TURNS_CAVEAT
from stretto.joined.protocol.divisions.divided_epochs import DividedEpochs
from stretto.joined.protocol.divisions.interface import Division as Division
from stretto.joined.protocol.divisions.measuring import can_share_steps as can_share_steps
from stretto.joined.protocol.divisions.shared_steps import SharedSteps
from stretto.joined.protocol.divisions.step_tally import StepTally as StepTally
from stretto.joined.protocol.divisions.tally import EpochTally as EpochTally
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Participant
from stretto.joined.protocol.sync import SyncMode


def division_of(config: RunConfig) -> Division:
    """Return the division of a run. Until its scripts have shown their recipe, that is divided epochs."""
    return DividedEpochs(config) if config.division in ("", EPOCHS) else SharedSteps(config)


def sync_mode_of(config: RunConfig, state: RunState) -> SyncMode:
    """Return the mode of the steps that follow this state."""
    return division_of(config).sync_mode(state)


def for_one_machine(config: RunConfig) -> RunConfig:
    """Return the configuration that keeps batches whole. One machine then trains, unless an option allows turns."""
    return replace(config, division=TURNS)


def find_first_shortcuts(config: RunConfig) -> frozenset[str]:
    """Return the shortcuts of the first shared steps of a plain loop, unless they are disabled."""
    by_division = {SLICES: [LOSS_TEST, SLICING], BATCHES: [DEFERRING, TRACKING]}
    return frozenset(by_division.get(config.division, [])).difference(config.disabled_shortcuts)


def predict_division(options: Options, machines: int, first: Participant) -> Division:
    """Return the division of a run on this many machines, given the first report of a run on no more than that."""
    config = RunConfig(options=options, machines=machines)
    is_harmed = first.report.deviation is not None and first.report.deviation.needs_one_machine
    if config.keeps_training and (is_harmed or find_reason_for_one(config, settle_division(config, [first]), [first])):
        return division_of(for_one_machine(config))
    if first.report.data.division == EPOCHS:  # (more machines would divide the epochs too)
        config = replace(config, division=EPOCHS)
    return division_of(replace(config, division=settle_division(config, [first]).division))
