"""How the replicas synchronize: by an all-reduce in each step, by DiLoCo, or by a strategy that the user names."""

from __future__ import annotations

from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sync.all_reduce import AllReduce
from stretto.joined.protocol.sync.diloco import DiLoCo
from stretto.joined.protocol.sync.interface import SyncMode as SyncMode
from stretto.joined.protocol.sync.named import NamedStrategy


def choose_sync_mode(config: RunConfig, state: RunState, *, allows_all_reduce: bool, allows_short: bool) -> SyncMode:
    """Return the mode of the steps that follow this state, among those that the division allows."""
    if not config.is_default:
        return NamedStrategy()
    if allows_all_reduce and state.all_reduce.until is None:
        return AllReduce()
    return DiLoCo(allows_short=allows_short)
