"""Gives scripts the optimizer state of another script, at the end of a full round."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.messages import Follower
from stretto.joined.protocol import summing
from stretto.joined.protocol.followers import pack_parcels
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.ports import Group, Script, Weights
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status

_EXCHANGES: Final = 16
"""Adam's two moments in float32 are as large as this number of exchanges with four bits."""
_SECONDS: Final = 30.0
"""With local steps, the machines wait at most about this long for the state. A script can do without it."""


def is_affordable(plan: Plan, statuses: Sequence[Status]) -> bool:
    return plan.is_exact or _EXCHANGES * max(status.exchange_seconds for status in statuses) <= _SECONDS


def share_moments(
    group: Group, weights: Weights, state: RunState, plan: Plan, statuses: Sequence[Status], script: Script | None
) -> RunState:
    """Copy the state to the scripts that have caught up, or to all if they must be equal and are not."""
    level = [one.machine for one in plan.training if not state.of(one.machine).is_passing]
    source = next(iter(plan.weights or level), None)
    takers = set(level if plan.is_exact and state.sums.are_apart else plan.admitted) - {source}
    if not (takers and is_affordable(plan, statuses)):
        return state
    label = next(status.label for status in statuses if status.machine == source)
    script = script if script is not None and script.machine in (source, *takers) else None
    own = [] if script is None else script.list_moments()
    offered = gather(group, own if label == group.label else [], list[Follower]).get(label, [])
    for parcel in pack_parcels(((label,), x) for x in offered):
        weights.share(parcel, script, 1.0)
    is_equal = script is None or (set(script.list_moments()) == set(offered) and script.is_waiting)
    found = gather(group, is_equal, bool)
    state = replace(state, sums=replace(state.sums, are_apart=False))
    if label in found and all(found.values()):
        return state
    return summing.with_flaw(state, f"a part of the optimizer state could not be copied in step {state.position:,}")
