"""The settings with which a machine starts its script."""

from __future__ import annotations

from stretto.hooks.messages.leader import Briefing
from stretto.hooks.settings import Settings
from stretto.joined.protocol.divisions import sync_mode_of
from stretto.joined.protocol.run_state import RunConfig, RunState


def settings_for(
    config: RunConfig, machine: int, briefing: Briefing, address: str = "", store_port: int = 0
) -> Settings:
    """Return what the script of a machine knows at its start."""
    return Settings(
        machine=machine,
        machines=config.machines,
        shares=config.shares,
        begins_apart=config.may_train_alone and not briefing.has_begun,
        keeps_training=config.keeps_training,
        has_given_shares=config.has_given_shares,
        fills_shares=config.fills_shares,
        keeps_shuffle=config.keeps_shuffle,
        keeps_generators=config.keeps_generators,
        is_accelerate_plain=config.is_accelerate_plain,
        options=config.options,
        address=address,
        store_port=store_port,
        division=config.division,
        fractions=config.first_fractions,
        all_reduces=sync_mode_of(config, RunState()).is_synchronous,
        briefing=briefing,
        disabled_shortcuts=config.disabled_shortcuts,
    )
