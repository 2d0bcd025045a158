"""Copies what a replica needs beside the weights: optimizer state, history, buffers and moving averages.

All machines do that together, at the end of a full round.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from stretto.errors import DataError
from stretto.hooks.messages.leader import TrainingHistory
from stretto.hooks.messages.rounds import LOOP_TENSOR, StateTensor
from stretto.hooks.shared.reasons import Cause, because
from stretto.joined.protocol import events
from stretto.joined.protocol.gathering import gather
from stretto.joined.protocol.plan import Plan
from stretto.joined.protocol.ports import Bucket, Group, Script, Weights
from stretto.joined.protocol.replicas import ReplicaProgress
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.status import Status

BUCKET_BYTES: Final = 16 << 20


class StateTransfer:
    """One round's transfers. ``script`` is this machine's, if it takes part in the round."""

    def __init__(
        self, group: Group, weights: Weights, plan: Plan, statuses: Sequence[Status], script: Script | None
    ) -> None:
        self._group = group
        self._weights = weights
        self._plan = plan
        self._labels = {status.machine: status.label for status in statuses}
        self._script = script
        self._lack_past = {status.machine for status in statuses if status.has_false_past}

    def copy_optimizer_state(self, state: RunState, receivers: Collection[int]) -> RunState:
        """Give the ``receivers`` the state of the optimizers, the ``GradScaler`` and any ``ReduceLROnPlateau``.

        The sender is the first script whose update has counted, and which has its whole past. If it fails,
        the next one takes its place.

        Raises:
            DataError: a script that is admitted to all-reduces has not got that state.
        """
        active = [one.machine for one in self._plan.participants if not state.of(one.machine).is_behind]
        senders = [machine for machine in self._plan.weights or active if machine not in self._lack_past]
        if not set(receivers).difference(senders[:1]):
            return state
        if not (senders or self._plan.weights):  # All have the state of the save, and the run is about to fail.
            return state
        state = events.unite_optimizers(state)
        for sender in senders:
            label = self._labels[sender]
            matches = self._broadcast(label, self._script_among([sender, *receivers]))
            if label not in matches:
                continue
            if all(matches.values()):
                return state
            break
        if self._plan.is_exact and self._plan.weights and self._plan.admitted:
            raise DataError(
                f"a restarted script has not got the optimizer state of step {state.global_step:,}: that does not fit, "
                "or all scripts that had it were lost. Repeat the command to continue from the last save"
            )
        return events.deviate(state, because(Cause.OPTIMIZER_STATE_INCOMPLETE, state.global_step))

    def _broadcast(self, sender: int, script: Script | None) -> dict[int, bool]:
        """Return whether each script that has outlived the copy has the same kinds of state as the sender, by label."""
        own = _list_optimizer_state(script)
        offered = gather(self._group, own if sender == self._group.label else [], list[StateTensor]).get(sender, [])
        for bucket in pack_buckets(((sender,), x) for x in offered):
            self._weights.share(bucket, script, 1.0)
        own = _list_optimizer_state(script)
        matches = [are_alike(own, offered)] if script is not None and script.is_waiting else []
        return {label: found[0] for label, found in gather(self._group, matches, list[bool]).items() if found}

    def copy_history(self) -> None:
        """Give the admitted scripts what the leader's script remembers, or else that of another active script."""
        plan = self._plan
        if not plan.admitted:
            return
        for sender in sorted(plan.weights.keys() - self._lack_past, key=lambda m: (m != plan.state.leader, m)):
            own = self._script_among([sender])
            offered = [own.history] if own is not None and own.history is not None else []
            if found := gather(self._group, offered, list[TrainingHistory]).get(self._labels[sender]):
                if (script := self._script_among(plan.admitted)) is not None:
                    script.adopt_history(found[0])
                return

    def sync_buffers(self) -> None:
        """Give the same buffers to the scripts that may save next. Only those whose updates count offer theirs."""
        plan = self._plan
        saving = {one.machine: one.report for one in plan.participants if one.report.needs_full_sync}
        receivers = saving.keys() | plan.admitted
        if len(receivers) < 2 or not any(report.has_changed_buffers for report in saving.values()):
            return
        script = self._script_among(receivers)
        weight = 0.0 if script is None else plan.weights.get(script.machine, 0.0)
        offers = gather(self._group, script.changed_buffers if script and weight else [], list[StateTensor])
        leader_first = sorted(self._labels, key=lambda machine: machine != plan.state.leader)
        replicas = {self._labels[machine]: plan.state.of(machine) for machine in leader_first if machine in receivers}
        for bucket in plan_buffer_buckets({label: offers[label] for label in replicas if label in offers}, replicas):
            self._weights.share(bucket, script, weight)

    def _script_among(self, machines: Collection[int]) -> Script | None:
        return self._script if self._script is not None and self._script.machine in machines else None


def are_alike(one: Iterable[StateTensor], other: Iterable[StateTensor]) -> bool:
    """Return whether two optimizer states have the same entries. A rank checks the tensors of its loop itself."""
    return all(LOOP_TENSOR in x.name for x in set(one).symmetric_difference(other))


def _list_optimizer_state(script: Script | None) -> list[StateTensor]:
    return script.list_optimizer_state() if script is not None and script.is_waiting else []


def plan_buffer_buckets(
    offers: Mapping[int, Sequence[StateTensor]], scripts: Mapping[int, ReplicaProgress]
) -> list[Bucket]:
    """Return the buffers that must travel. ``offers`` has those of each script by label, the leader first.

    Only those ``scripts`` are sources that have lost the fewest steps. One that has restarted, begun from other weights
    or diverged was given the run's weights, but its moving average remembers its own for thousands of steps.
    """
    lost = {label: (one.missed, one.admitted_at, one.dropped) for label, one in scripts.items()}
    by_name: dict[str, dict[int, StateTensor]] = {}
    for label, tensors in offers.items():
        for x in tensors:
            by_name.setdefault(x.name, {})[label] = x
    traveling = []
    for versions in by_name.values():
        first = next(iter(versions.values()))
        are_equal = len({x.checksum for x in versions.values()}) == 1
        if not are_equal or len(versions) < len(offers):
            least = min(lost[label] for label in versions)
            sound = tuple(label for label in versions if lost[label] == least)
            sources = sound[: None if first.is_averaged and not are_equal else 1]
            traveling.append((sources, first))
    return pack_buckets(traveling)


def pack_buckets(tensors: Iterable[tuple[tuple[int, ...], StateTensor]]) -> list[Bucket]:
    """Put tensors with the same sources and dtype into buckets. Each tensor comes with its sources."""
    buckets: dict[tuple[tuple[int, ...], str], list[Bucket]] = {}
    for sources, x in tensors:
        alike = buckets.setdefault((sources, x.dtype), [])
        if not alike or alike[-1].nbytes >= BUCKET_BYTES:
            alike.append(Bucket(sources, []))
        alike[-1].tensors.append(x)
    return [bucket for alike in buckets.values() for bucket in alike]
