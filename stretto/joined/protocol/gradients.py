"""The sum of one step's gradients, which all machines make together between two rounds.

The scripts keep their own gradients until all machines have the whole sum. So after a failure, the sum is made again.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from stretto.errors import Disagreement
from stretto.hooks.gradient_messages import Gradients, Proceed
from stretto.joined.protocol import summing
from stretto.joined.protocol.attendance import find_done
from stretto.joined.protocol.divisions import can_catch_up
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.ports import Group, Host, Script, Weights
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import Timing
from stretto.joined.protocol.status import Status

_PROBED_NUMEL: Final = 1 << 20


def is_asked(status: Status, state: RunState) -> bool:
    """Return whether the gradients of this script belong to a step of the run."""
    own = state.of(status.machine)
    is_active = status.state == "stepping" and own.round == state.round and not (own.is_behind or own.is_stalled)
    return state.all_reduce.until is None and (is_active or not (state.round or own.is_stalled))


class GradientSums:
    def __init__(self, host: Host, group: Group, weights: Weights) -> None:
        self._host, self._group, self._weights = host, group, weights

    def run(self, state: RunState, statuses: Sequence[Status], script: Script | None) -> RunState:
        """Answer the scripts that wait at the earliest place, and return the new state."""
        waiting = {s.machine: s.gradients for s in statuses if s.machine is not None and s.gradients}
        script = script if script is not None and script.machine in waiting else None
        if (declined := self._decline(state, statuses, waiting)) is not None:
            _answer(script, Proceed(is_reduced=False, needs_sync=True))
            return declined
        earliest = min((x.global_step, x.turn) for x in waiting.values())
        offers = {machine: x for machine, x in waiting.items() if (x.global_step, x.turn) == earliest}
        script = script if script is not None and script.machine in offers else None
        if rest := _assign_rest(offers):
            if script is not None and script.machine in rest:
                script.proceed(Proceed(recompute=rest[script.machine]))
            return state
        fraction = math.fsum(x.fraction for x in offers.values())
        fraction = 1.0 if math.isclose(fraction, 1) else fraction
        if (seconds := self._sum(statuses, offers, script, fraction or 1.0)) is None:
            return state
        after = _note_gaps(state, earliest[0], fraction, {*waiting, *find_done(statuses)})
        timing = Timing(seconds + state.delay, {machine: x.seconds for machine, x in offers.items()})
        after = summing.add_timing(after, timing, self._weights.config)
        needs_sync = after.replicas != state.replicas or bool(after.all_reduce.obstacle)
        needs_sync |= any(_asks_for_round(status, after) for status in statuses)
        _answer(script, Proceed(loss=sum(x.loss for x in offers.values()) / (fraction or 1.0), needs_sync=needs_sync))
        return after

    def _decline(
        self, state: RunState, statuses: Sequence[Status], waiting: Mapping[int, Gradients]
    ) -> RunState | None:
        """Return the state if the scripts must keep their own gradients until the next round; else None."""
        first, is_required = next(iter(waiting.values())), self._weights.config.options.strategy is not None
        starts = {(x.global_step, x.numel, x.origin) for x in waiting.values()}
        if not state.round and (len(starts) > 1 or any(status.report for status in statuses)):
            return summing.with_flaw(state, "the scripts began with different weights or steps", optimizers_differ=True)
        if len({(x.numel, x.is_double) for x in waiting.values()}) > 1:
            problem = f"the optimizers of the machines hold different parameters in step {first.global_step:,}"
            if is_required:
                raise Disagreement(f"{problem}, so their gradients cannot be summed; leave --strategy out")
            return summing.with_obstacle(state, problem)
        numel = first.numel * max(x.ranks for x in waiting.values())
        if is_required or state.round or state.all_reduce.timings or numel <= _PROBED_NUMEL:
            return None
        ratio = 1 + self._probe() * numel / max(1e-6, *(x.seconds for x in waiting.values()))
        if ratio <= summing.CLEARLY_SLOWER:
            return None
        return replace(state, all_reduce=replace(state.all_reduce, until=0, obstacle=summing.describe_cost(ratio)))

    def _probe(self) -> float:
        """Return the seconds for each element. On a slow link, the first whole sum would take minutes."""
        begun = self._host.now()
        self._weights.gradients.sum(None, Gradients(global_step=0, numel=_PROBED_NUMEL, fraction=0.0), 1.0)
        return min(gather(self._group, self._host.now() - begun, float).values()) / _PROBED_NUMEL

    def _sum(
        self, statuses: Sequence[Status], offers: Mapping[int, Gradients], script: Script | None, fraction: float
    ) -> float | None:
        """Give the scripts the sum, and return its seconds; None if a machine or a script has failed meanwhile."""
        begun, layout = self._host.now(), max(offers.values(), key=lambda x: x.ranks)
        offsets = self._weights.gradients.sum(script, layout, len(statuses) / fraction)
        has_written = script is None or script.gradients is not None
        found = gather(self._group, (has_written, self._host.now() - begun), tuple[bool, float])
        if len(found) != len(statuses) or not all(has_written for has_written, _ in found.values()):
            return None
        if script is not None:
            script.copy_gradients(offsets, writes=False)
        return max(seconds for _, seconds in found.values())


def _answer(script: Script | None, order: Proceed) -> None:
    if script is not None:
        script.proceed(order)


def _asks_for_round(status: Status, state: RunState) -> bool:
    """A round costs about as much as a sum, so a machine that joins or catches up need not wait for the next one.

    A spare has passed through one interval each time, and does not ask.
    """
    if (report := status.report) is None:
        return status.sees_newcomer
    is_placed = status.global_step <= state.all_reduce.step and can_catch_up(report, status.global_step, state)
    return is_placed and (report.is_first or report.steps > state.cadence.interval)


def _assign_rest(offers: Mapping[int, Gradients]) -> dict[int, tuple[int, ...]]:
    """Return who computes the batches that no script has computed. Faster machines come first."""
    rest = sorted(set.intersection(*(set(x.others) for x in offers.values())))
    machines = sorted(offers, key=lambda machine: (-offers[machine].fraction, machine))
    return {machine: tuple(rest[turn :: len(machines)]) for turn, machine in enumerate(machines[: len(rest)])}


def _note_gaps(state: RunState, step: int, fraction: float, present: set[int | None]) -> RunState:
    """A script that has missed a sum must catch up."""
    absent = {m: replace(own, is_behind=True) for m, own in state.replicas.items() if m not in present}
    state = replace(state, replicas=state.replicas | absent, all_reduce=replace(state.all_reduce, step=step))
    if fraction == 1 or step == state.all_reduce.short_step:
        return state
    sharing = replace(state.sharing, missed=state.sharing.missed + max(0.0, 1 - fraction))
    state = replace(state, sharing=sharing, all_reduce=replace(state.all_reduce, short_step=step))
    return summing.with_flaw(state, f"step {step:,} had {fraction:.0%} of its samples")
