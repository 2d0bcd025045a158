"""What the rounds ask of the way in which the replicas synchronize."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.ports import Block, Weights
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status


class Scope(NamedTuple):
    """What a full round exchanges.

    Attributes:
        steps: the steps that the exchange covers.
        needed, changed: the blocks that the scripts must write before it, and read after it.
    """

    steps: int
    fragments: range
    needed: Sequence[Block] = ()
    changed: Sequence[Block] = ()

    @classmethod
    def of_whole_model(cls, plan: Plan, weights: Weights) -> Scope:
        fragments = range(weights.fragments)
        blocks = weights.blocks_of(fragments)
        return cls(plan.steps, fragments, blocks, blocks)


class SyncMode(Protocol):
    """Has no state but that of the run, so all machines get the same answers. A round calls the methods in this order.

    Attributes:
        is_synchronous: whether each step waits for all active replicas, and leaves them with the same weights.
        is_managed: whether the protocol may choose the rounds and align the learning rates and the speeds.
    """

    is_synchronous: bool
    is_managed: bool

    def amend(self, before: RunState, plan: Plan, statuses: Sequence[Status], slots: Iterable[Slot]) -> Plan:
        """Return the division's plan, with what this mode adds to it."""

    def find_scope(self, before: RunState, plan: Plan, weights: Weights) -> Scope:
        """Return what a full round exchanges."""

    def check_updates(self, plan: Plan, norms: Mapping[int, float]) -> Plan:
        """Return the plan with what the norms of the replicas' updates reveal."""

    def find_receivers(self, state: RunState, plan: Plan, statuses: Sequence[Status]) -> Collection[int]:
        """Return the machines whose scripts get the optimizer state of another script."""

    def adapt(
        self, state: RunState, plan: Plan, statuses: Sequence[Status], weights: Weights, *, may_switch: bool
    ) -> RunState:
        """Tune the next rounds. ``may_switch``: whether all machines are here to change their outer optimizer."""

    def steps_to_next_round(self, state: RunState, plan: Plan, weights: Weights) -> int:
        """Return for how many steps a full round releases the scripts."""
