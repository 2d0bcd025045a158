"""Gives the machines that are ready their work after a round: fractions of each step, or turns."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from stretto.hooks.shared.assignments import Assignment, assignment_at
from stretto.hooks.shared.cycles import LEAD
from stretto.hooks.shared.recipes import SLICES, TURNS
from stretto.joined.protocol.divisions.balancing import Balancer, update_speeds, update_whole_speeds
from stretto.joined.protocol.divisions.dealing import Dealer, complete_times, may_accumulate, pad_times
from stretto.joined.protocol.divisions.measuring import limit_cycle
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Participant, Report


@dataclasses.dataclass(frozen=True)
class Assigner:
    """The assignment of one round. The ``active`` ones of the ``ready`` scripts have trained up to it."""

    config: RunConfig
    state: RunState
    participants: Sequence[Participant]
    ready: Sequence[Participant]
    active: set[int]
    is_synchronous: bool

    def assign(self, global_step: int, reached: int) -> Sharing:
        """Balance the work. A new assignment begins beyond what the scripts have ``reached`` and loaded by then."""
        sharing = self.state.sharing
        if self.state.use.takes_turns:
            sharing = replace(sharing, speeds=update_whole_speeds(sharing.speeds, self.participants, global_step))
        else:
            sharing = replace(sharing, speeds=update_speeds(sharing.speeds, self.ready, global_step))
        speeds = {machine: speed for machine, (speed, _) in sharing.speeds.items()}
        newest = sharing.assignments[-1]
        if self.state.use.takes_turns:
            wanted = Assignment.of_turns(newest.start, self._deal_turns(speeds))
        else:
            wanted = Assignment(newest.start, self._balance(speeds), self.state.use.needs_timing)
        if wanted == newest and self.active:
            return sharing
        earliest = reached + 1 + self._count_lead(wanted, reached)
        start = assignment_at(sharing.assignments, earliest).round_up(earliest)
        if wanted == newest and start >= newest.start:  # (new scripts may begin it sooner)
            return sharing
        earlier = (assignment for assignment in sharing.assignments if assignment.start < start)
        if sharing.turns_since is None or sharing.turns_since >= start:
            sharing = replace(sharing, turns_since=start if wanted.turns else None)
        return replace(sharing, assignments=(*earlier, dataclasses.replace(wanted, start=start)))

    def find_whole_until(self) -> int:
        """Return the step up to which all batches must stay whole, since a new script has read such ones ahead; or 0.

        Those of a restart are whole, and so are those that a loader reads before the loss is tested. An all-reduce can
        leave slices out in favor of a whole batch only if its step has no other micro-batch.
        """
        new = [one for one in self.participants if one.report.is_first]
        if not new or (self.state.round and self.active):
            return 0
        recipe = new[0].report.data.recipe
        accumulates = recipe.micro_batches > 1 or recipe.has_other_micro_batches
        if not accumulates or (recipe.is_known and not self.state.has_begun):
            return 0
        return max(one.global_step + _count_read_ahead(one.report) for one in new)

    def _balance(self, speeds: Mapping[int, float]) -> tuple[float, ...]:
        config = self.config
        use = self.state.use
        data = self.ready[0].report.data
        machines = [one.machine for one in self.ready]
        if use.chosen is not None and use.chosen in machines:
            return Assignment.to_one(use.chosen, config.machines).fractions
        micro_batches = data.recipe.micro_batches
        if data.division == TURNS:  # Without turns, a second machine is of use only to be timed.
            micro_batches = len(machines) if use.needs_timing else 1
        balancer = Balancer(
            micro_batches=micro_batches,
            slices=data.recipe.slices if data.division == SLICES else 1,
            machines=config.machines,
            is_synchronous=self.is_synchronous,
            kept=self._find_needed_leader(),
        )
        if config.has_given_shares:
            return balancer.by_shares({machine: config.share_of(machine) for machine in machines})
        return balancer.by_speeds(machines, speeds, self.state.sharing.assignments[-1].fractions)

    def _deal_turns(self, speeds: Mapping[int, float]) -> tuple[int, ...]:
        config = self.config
        machines = [one.machine for one in self.ready]
        if config.has_given_shares:
            seconds = {machine: 1 / config.share_of(machine) for machine in machines}
        else:
            seconds = pad_times(complete_times({machine: 1 / speed for machine, speed in speeds.items()}, machines))
        accumulates = all(may_accumulate(self.state, one.report) for one in self.ready)
        limit = limit_cycle(config, self.state, self.ready[0].report.data)
        dealer = Dealer(seconds, config.machines, accumulates, self._find_needed_leader(), limit)
        return dealer.deal(self.state.sharing.assignments[-1].turns)

    def _find_needed_leader(self) -> int | None:
        """Return the leader of a plain loop if another script has replayed more. A false past may show only later."""
        state = self.state
        since = state.of(state.leader).admitted_at
        others = [state.of(one.machine) for one in self.ready if one.machine != state.leader]
        has_later = any(other.is_behind or other.admitted_at > since for other in others)
        return state.leader if state.sharing.has_own_loop and has_later else None

    def _count_lead(self, wanted: Assignment, step: int) -> int:
        """Return the steps whose batches the loaders may have cut or chosen already."""
        use = self.state.use
        assignments = self.state.sharing.assignments
        coming = assignments[assignments.index(assignment_at(assignments, step + 1)) :]
        has_turns = any(assignment.turns for assignment in coming)
        if use.is_undivided and (wanted.is_whole or use.chosen is not None):
            return 0
        are_whole = has_turns and all(assignment.turns or assignment.is_whole for assignment in coming)
        stays_whole = are_whole and (bool(wanted.turns) or len(wanted.workers) == 1)
        cutting = [one for one in self.ready if not (stays_whole and one.machine in self.active)]
        if self.state.round and not self.active:  # Then a new script has read only whole batches.
            cutting = [one for one in cutting if not one.report.is_first]
        least = LEAD if self.state.round and (has_turns or wanted.turns) else 0
        return max([least, *(_count_read_ahead(one.report) for one in cutting)])


def _count_read_ahead(report: Report) -> int:
    # A loader that reads ahead may reach one step further than it has so far.
    return report.data.read_ahead + bool(report.data.read_ahead)
