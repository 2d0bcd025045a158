"""Simulates one run of ``stretto join``, with the faults of machines and of their scripts."""

from __future__ import annotations

import math
import random
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Final
from unittest.mock import patch

from stretto.errors import Disagreement, TurnedAway
from stretto.joined.protocol.attendance import LAST_PATIENCE_SECONDS
from stretto.joined.protocol.policy import candidates
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.start import CommandFailed
from stretto.membership.messages import Vote
from stretto.simulation.agent import SimulatedAgent
from stretto.simulation.checks import InvariantError, Invariants
from stretto.simulation.cluster import SimulatedCluster
from stretto.simulation.faults import JOINED_SECONDS, Fault
from stretto.simulation.joined.command import KILLED
from stretto.simulation.joined.disk import Files
from stretto.simulation.joined.last_lines import check_last_lines
from stretto.simulation.joined.machine import SimulatedMachine
from stretto.simulation.joined.observer import Observer
from stretto.simulation.joined.training import (
    ToyTraining,
    draw_default_training,
    draw_shared_training,
    draw_training,
    draw_training_with_turns,
)
from stretto.simulation.process import SimulatedProcess
from stretto.strategies import local_sgd

_EXPECTED_ERRORS: Final = re.compile("before it had begun to train|(was|were) lost|weights were read|may have finished")
"""Any fault may cause these: before the first round, when a sender is lost, and after the end."""


class JoinedCluster(SimulatedCluster):
    """Its agents are joined machines. The arguments and attributes are those of the base class."""

    delays = (0.005, 0.06, 0.1)
    """With the first, scripts wait for each exchange. With the others, they mostly train on."""
    seconds_to_end = SimulatedCluster.seconds_to_end + 2 * LAST_PATIENCE_SECONDS

    def __init__(
        self,
        seed: int,
        size: int,
        faults: Sequence[Fault],
        log: Callable[[str], None] | None = None,
        training: ToyTraining | None = None,
        *,
        shares_steps: bool = False,
    ) -> None:
        draw = draw_shared_training if shares_steps else draw_training
        if shares_steps and seed % 4 == 2:
            draw = draw_default_training
        elif shares_steps and seed % 4 == 0:
            draw = draw_training_with_turns
        self.observer = Observer(training or draw(random.Random(f"training {seed}"), size, JOINED_SECONDS))
        self.files = defaultdict[int, Files](Files)
        """By label."""
        kinds = [fault.kind for fault in faults]
        self.min_agents = 1 if "split" in kinds else size - 1 if "late" in kinds else None
        super().__init__(seed, local_sgd(), size, faults, log)  # (the machines choose their strategy themselves)
        self.network.rate = self.observer.training.rate
        self.write_log(str(self.observer.training))

    @property
    def machines(self) -> dict[SimulatedProcess, SimulatedMachine]:
        return {a: a.trainer for a in self.agents if isinstance(a, SimulatedAgent) and a.trainer is not None}

    def run(self) -> None:
        toy = self.observer.training.shared
        sooner = patch.object(candidates, "may_begin_turns", lambda _: True)
        with sooner if toy and toy.first_turn else nullcontext():
            super().run()

    def _make_agent(self, uid: int, label: int, vote: Vote | None) -> SimulatedProcess:
        return SimulatedAgent(self, uid, label, vote, partial(SimulatedMachine, self.observer, self.files))

    def _inject(self, fault: Fault) -> None:
        super()._inject(fault)
        process = self._by_label[fault.labels[0]]
        if fault.kind == "replace" and not process.alive:
            self._saved_votes.pop(process.label, None)
            self.files.pop(process.label, None)
            self._departed.discard(process.label)
            self._restart(process.label)
        elif fault.kind == "blackout":
            self._cut_power(self.observer.training.resumes_with or self.size)
        elif fault.kind == "late":
            self._kill(process)
            self.agents[0].membership_event("begin_without", process.label)
            self.clock.after(fault.seconds, None, partial(self._restart, process.label))
        elif fault.kind == "split":
            super()._inject(replace(fault, kind="cut"))
        elif fault.kind == "jam":
            self.network.jam(fault.pieces / 1000, fault.seconds)
        elif fault.kind == "add":
            self.control_network.try_to_join(self._create_process(max(self._by_label) + 1, None))
        elif process.alive and process in self.machines:
            self._hit_script(self.machines[process], fault)

    def _cut_power(self, size: int) -> None:
        """The supervisors of so many hosts begin a new membership then."""
        processes = [process for process in self.agents if process.alive]
        if not any(process.finished for process in self.agents):
            for process in processes:
                self._kill(process, silently=True)
            self.agents = []
            self.size = size
            self.observer.on_new_start(size)
            self._saved_votes = {}
            self.invariants = Invariants(self._handovers, may_split=self.min_agents is not None)
            disks = [self.files[label] for label in range(self.size)]
            self.observer.has_begun_anew |= any(x.checkpoint for x in disks) and not any(x.run for x in disks)
            self._begin(self.size, 0)

    def _hit_script(self, machine: SimulatedMachine, fault: Fault) -> None:
        if (script := machine.script) is None or script.has_exited:
            return
        match fault.kind:
            case "crash":
                script.command.end(KILLED)
            case "trip":
                script.command.copies_left = fault.pieces
            case "hang":
                until = self.clock.now + (fault.seconds or math.inf)
                script.command.hangs_until = max(script.command.hangs_until, until)
            case "nan":
                script.command.computes_nan = True
            case "slow":
                script.command.slowdown = fault.pieces

    def check_finished(self) -> None:
        """Halt the clock if no member is left. Machines that are cut off at the end never learn of it."""
        running = [a for a in self.agents if a.alive and a.trains and not a.finished]
        members = [a for a in running if a.number and not a.excluded]
        self.clock.halted |= not members and any(a.finished for a in self.agents)

    def _check_result(self) -> None:
        machines = self.machines
        errors = {process: machine.error for process, machine in machines.items() if machine.error is not None}
        for process, error in errors.items():
            if not self._is_expected(str(error)):
                raise InvariantError(f"{process} has ended with {type(error).__name__}: {error}") from error
        ended = [machine for machine in machines.values() if machine.exit_code is not None]
        harmful = sum(fault.kind not in ("slow", "jam") for fault in self.faults)
        finals = {check_last_lines(machine.lines, self.observer, harmful) for machine in ended}
        models = {final.checksum for final in finals if final is not None}
        if len(models) > 1 + sum("without a majority" in text for agent in self.agents for text in agent.notices):
            raise InvariantError("machines name different final models")
        if not self.clock.halted and not self._find_obstacle():
            raise InvariantError(f"the faults are over, and the run did not end in {self.seconds_to_end:g} s")
        self.steps = len(self.observer.steps)
        if ended:
            self.outcome = "ended apart" if len(models) > 1 else "ended" if models else "all scripts failed"
        elif any(isinstance(error, CommandFailed) for error in errors.values()):
            self.outcome = "never began"
        elif any(isinstance(error, Disagreement) for error in errors.values()):
            self.outcome = "not finite"
        elif any(not isinstance(error, TurnedAway) for error in errors.values()):
            self.outcome = "sender lost"
        else:
            self.outcome = self._find_obstacle()
        if not self.outcome:
            raise InvariantError("the run is over, but no machine has said its last lines")

    def _is_expected(self, error: str) -> bool:
        if "seems to diverge" in error:
            return any(fault.kind == "nan" for fault in self.faults)
        return bool(self.faults and _EXPECTED_ERRORS.search(error))

    def _find_obstacle(self) -> str:
        members = [m for a, m in self.machines.items() if a.alive and not a.excluded and m.script is not None]
        scripts = [m.script for m in members if m.script is not None and not m.script.has_exited]
        running = [script.command for script in scripts]
        hung = [command for command in running if command.hangs_until == math.inf]
        state = self.observer.snapshots[-1].state if hung else RunState()
        admitted = {machine for machine, own in state.replicas.items() if not own.is_behind}
        # A new script may have the number of one that the last round has admitted.
        admitted -= {script.machine for script in scripts if script.report is not None and script.report.is_first}
        active = [command for command in running if command.machine in admitted or not state.sharing.assignments]
        is_stuck = hung and (set(active or running) <= set(hung) or not state.round)
        return super()._find_obstacle() or ("script hangs" if is_stuck else "")
