"""Gives scripts the optimizer state of another script, at the end of a full round."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from stretto.hooks.messages import StateTensor
from stretto.joined.protocol import summing
from stretto.joined.protocol.followers import pack_buckets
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


def transfer_optimizer_state(
    group: Group, weights: Weights, state: RunState, plan: Plan, statuses: Sequence[Status], script: Script | None
) -> RunState:
    """Copy the state to the scripts that have caught up, or to all if they must be equal and are not.

    If the sender fails, the next script whose update has counted takes its place.
    """
    active = [one.machine for one in plan.participants if not state.of(one.machine).is_behind]
    takers = set(active if plan.is_exact and state.all_reduce.optimizers_differ else plan.admitted)
    sources = list(plan.weights or active)
    if not (takers.difference(sources[:1]) and is_affordable(plan, statuses)):
        return state
    state = replace(state, all_reduce=replace(state.all_reduce, optimizers_differ=False))
    for source in sources:
        label = next(status.label for status in statuses if status.machine == source)
        own = script if script is not None and script.machine in (source, *takers) else None
        fitting = _copy(group, weights, label, own)
        if label in fitting:
            if all(fitting.values()):
                return state
            break
    return summing.with_flaw(state, f"a part of the optimizer state could not be copied in step {state.global_step:,}")


def _copy(group: Group, weights: Weights, sender: int, script: Script | None) -> dict[int, bool]:
    """Return whether each script that has outlived the copy has the same kinds of state as the sender, by label."""
    own = _list(script)
    offered = gather(group, own if sender == group.label else [], list[StateTensor]).get(sender, [])
    for bucket in pack_buckets(((sender,), x) for x in offered):
        weights.share(bucket, script, 1.0)
    own = _list(script)
    fits = [set(own) == set(offered)] if script is not None and script.is_waiting else []
    return {label: found[0] for label, found in gather(group, fits, list[bool]).items() if found}


def _list(script: Script | None) -> list[StateTensor]:
    return script.list_optimizer_state() if script is not None and script.is_waiting else []
