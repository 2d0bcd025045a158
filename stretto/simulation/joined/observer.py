"""Watches all machines of a run from outside, and checks each gather and each exchange."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from stretto.joined.protocol.run_state import RunState
from stretto.simulation.checks import InvariantError
from stretto.simulation.joined.command import ToyCommand
from stretto.simulation.joined.training import COUNTING, ROUNDING, Step, ToyTraining

# Machines that gather so often in this time, and make neither a round nor an all-reduce, are in a busy loop.
_IDLE_GATHERS = 40
_IDLE_SECONDS = 20.0


class Snapshot(NamedTuple):
    """What a machine has when it begins a gather. ``shared`` has a row for each tensor; none before the training."""

    name: str
    time: float
    state: RunState
    shared: NDArray[np.float32]


class Observer:
    """Its methods raise :class:`InvariantError`.

    Attributes:
        steps: those of all commands, by cell.
        commands: all that were started.
        snapshots: of all machines, by their numbers.
        last_met: by the name of a machine, those in its latest gather.
        has_begun_anew: whether a power cut has left only checkpoints, before which the new run counts nothing.
        has_dropped_run: whether the run has preferred checkpoints to its saved state. It counts its steps from there.
    """

    def __init__(self, training: ToyTraining) -> None:
        self.training = training
        self.steps: list[Step] = []
        self.commands: list[ToyCommand] = []
        self.snapshots: list[Snapshot] = []
        self.last_met: dict[str, set[str]] = {}
        self.has_begun_anew = False
        self.has_dropped_run = False
        self._by_machine: dict[str, list[Snapshot]] = {}
        self._shares: dict[tuple[int, int], dict[str, tuple[float, bool]]] = {}
        """By round, tensor and machine: its share of the mean, and whether its update has any step."""
        self._sent = np.zeros((COUNTING, training.cells), bool)

    def on_new_start(self, machines: int) -> None:
        self.training = replace(self.training, shares=(self.training.shares * machines)[:machines])

    def on_dropped_run(self) -> None:
        self.has_dropped_run = True

    def on_discarded_training(self) -> None:
        """The machines start again, with divided epochs or without slices. Their earlier steps must not count.

        A command that still runs may be in another part of a split run.
        """
        self.commands = [
            x
            for x in self.commands
            if x.exit_code is None or x.disabled_shortcuts or not x.controller.division.is_in_lockstep
        ]

    def before_gather(self, snapshot: Snapshot) -> int:
        """Return the number of this snapshot."""
        own = self._by_machine.setdefault(snapshot.name, [])
        if not np.isfinite(snapshot.shared).all():
            raise InvariantError(f"the shared weights of {snapshot.name} are not finite")
        if len(own) >= _IDLE_GATHERS and snapshot.time - own[-_IDLE_GATHERS].time < _IDLE_SECONDS:
            progress = {(x.state.round, x.state.all_reduce.step) for x in own[-_IDLE_GATHERS:]}
            if len(progress) == 1:
                raise InvariantError(f"{snapshot.name} gathers without a pause after round {snapshot.state.round}")
        own.append(snapshot)
        self.snapshots.append(snapshot)
        return len(self.snapshots) - 1

    def after_gather(self, number: int, numbers: Iterable[int]) -> None:
        """The machines of a gather have the same state if they have any, and the same weights if those travel."""
        own = self.snapshots[number]
        every = [self.snapshots[n] for n in numbers]
        empty = RunState()
        other = next((snapshot for snapshot in every if snapshot.state != empty), every[0])
        self.last_met[own.name] = {snapshot.name for snapshot in every}
        who = f"after round {other.state.round}, {own.name} and {other.name} have"
        is_newcomer = own.state == empty and not own.shared.size  # (it has yet to get the parked weights)
        has_shared_weights = other.state.round and other.state.use.exchanges  # (a run that goes back has yet to load)
        if has_shared_weights and not (is_newcomer or np.array_equal(own.shared, other.shared)):
            raise InvariantError(f"{who} different shared weights")
        if own.state not in (empty, other.state):
            name = next(x for x in RunState.__struct_fields__ if getattr(own.state, x) != getattr(other.state, x))
            raise InvariantError(
                f"{who} different states: {name} is {getattr(own.state, name)} and {getattr(other.state, name)}"
            )
        self._check_turns(own)

    def on_missing_copy(self, name: str) -> None:
        """A spare gets its first copy in a round. The training may begin again only if none has made one.

        The spares of a machine that has begun again alone get no weights in a round, and fetch their copies later.
        """
        empty = RunState()
        histories = [self._by_machine[other] for other in self.last_met[name]]
        if any(_begins_alone(x.state) for history in histories for x in history):
            return
        if any(len({x.state.round for x in history if x.state != empty}) > 1 for history in histories):
            raise InvariantError("no machine has a copy, although a spare has made a round")

    def _check_turns(self, snapshot: Snapshot) -> None:
        """The scripts that wait for the all-reduce of a cycle have equal weights."""
        by_step: dict[int, NDArray[np.float32]] = {}
        for command in self.commands:
            is_present = f"process {command.process.uid}" in self.last_met[snapshot.name]
            is_active = is_present and snapshot.state.round and not snapshot.state.of(command.machine).is_behind
            weights = command.weights[:COUNTING]
            if is_active and command.offer and command.controller.orders.turn and np.isfinite(weights).all():
                step = command.offer.global_step
                if abs(by_step.setdefault(step, weights) - weights).max() > ROUNDING:
                    raise InvariantError(f"the scripts take their turns of step {step} with different weights")

    def before_exchange(self, name: str, rows: list[int], update: NDArray[np.float32], share: float) -> None:
        """An update of these tensors consists of whole steps, none of which was sent before."""
        has_step = update > 0.5
        for row, steps in zip(rows, has_step, strict=True):
            self._shares.setdefault((self._by_machine[name][-1].state.round, row), {})[name] = share, steps.any()
        if not (abs(update - has_step) < ROUNDING).all():
            raise InvariantError(f"{name} sends an update that is no sum of steps")
        if (again := (has_step & self._sent[rows]).any(0)).any():
            raise InvariantError(f"{name} sends {self.steps[again.argmax()]} a second time")
        self._sent[rows] |= has_step

    def after_exchange(self, name: str, before: NDArray[np.float32], after: NDArray[np.float32], lost: int) -> None:
        """A plain mean only fills empty cells, and the weights of the machines add up to 1.

        Each of the machines that were ``lost`` meanwhile may be in the mean of only the first pieces of one tensor.
        """
        if not self.training.is_exact:
            return
        changed = abs(after[:COUNTING] - before[:COUNTING]) > ROUNDING
        if (wrong := (changed & ~(self._sent & (abs(before[:COUNTING]) < ROUNDING))).any(0)).any():
            raise InvariantError(f"the shared weights of {name} count {self.steps[wrong.argmax()]} wrongly")
        uneven = []
        for row in np.flatnonzero(changed.any(1)):
            weights = {self.steps[cell].machine: float(after[row, cell]) for cell in np.flatnonzero(changed[row])}
            lacking = self._find_share_without_turn(name, int(row))
            if abs(sum(weights.values()) + lacking - 1) > ROUNDING and not (lacking and lost):
                uneven.append(weights)
        if len(uneven) > (lost if self.training.is_large else 0):
            raise InvariantError(f"{name} takes a mean in which the machines have the weights {uneven[-1]}")

    def _find_share_without_turn(self, name: str, row: int) -> float:
        """A save inside a cycle may come before a machine's turn. That machine counts with an empty update."""
        state = self._by_machine[name][-1].state
        if not (self.training.saves_every and state.sharing.turns_since):
            return 0.0
        senders = self._shares.get((state.round, row), {})  # (a resumed run repeats the numbers of some rounds)
        shares = [senders[other] for other in self.last_met[name] & senders.keys()]
        return sum(share for share, has_step in shares if not has_step) / (sum(share for share, _ in shares) or 1)

    def after_exact_exchange(self, name: str, before: NDArray[np.float32], after: NDArray[np.float32]) -> None:
        """Scripts that all-reduce their gradients all send the same steps. The earlier ones stay as they are."""
        if (wrong := ((abs(after - before) > ROUNDING) & (before > ROUNDING)).any(0)).any():
            raise InvariantError(f"the shared weights of {name} count {self.steps[wrong.argmax()]} wrongly")


def _begins_alone(state: RunState) -> bool:
    """Return whether one machine begins again, after discarded steps or from its script's checkpoint."""
    return bool(state.earlier_steps) or (not state.round and state.use.trainer is not None)
