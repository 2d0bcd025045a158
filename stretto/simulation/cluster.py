"""Simulates one training run of a cluster: its processes, its network and its faults."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import torch

from stretto.codecs import Identity
from stretto.core import Strategy
from stretto.core.world import FIRST_SERVER
from stretto.errors import RunLost
from stretto.membership.messages import COORDINATOR_LABEL, Leave, Message, Vote
from stretto.membership.paxos import majority
from stretto.simulation.agent import SimulatedAgent, SimulatedServer
from stretto.simulation.checks import Handovers, InvariantError, Invariants
from stretto.simulation.faults import Fault
from stretto.simulation.member_connections import ControlNetwork, DataNetwork
from stretto.simulation.network import SILENCE, Connection, Network
from stretto.simulation.process import Cluster, SimulatedProcess
from stretto.simulation.recompute import recompute_error
from stretto.simulation.server_history import History
from stretto.simulation.toy_problem import ToyProblem, TrainingRecord, draw_problem
from stretto.simulation.trainer import Trainer
from stretto.transport.simulated.clock import VirtualClock

TOLERANCE = 1e-12
RESTART_DELAY = 3.0
"""Seconds after which a process that was rejected is started again."""


class _WatchedControlNetwork(ControlNetwork):
    """Control connections that report their messages to ``handovers``."""

    def __init__(self, world: Cluster, handovers: Handovers) -> None:
        super().__init__(world)
        self._handovers = handovers

    def send(self, agent: SimulatedProcess, uid: int, message: Message) -> None:
        self._handovers.record_sent(agent.uid, message)
        super().send(agent, uid, message)

    def on_item(self, connection: Connection, process: SimulatedProcess, item: Message) -> None:
        if isinstance(item, Leave):
            self._handovers.record_arrival(connection.other(process.uid), process.uid, item)
        super().on_item(connection, process, item)


class SimulatedCluster:
    """A cluster of agents, servers and a coordinator, and one training run on it.

    The run depends only on the arguments.

    Args:
        seed: of all random numbers.
        strategy: the synchronization strategy.
        size: the number of agents.
        faults: what goes wrong.
        log: called with a line for each event.
        task: the problem to train; by default a random one.
        servers: the number of servers.
        changes: strategies that agents may switch to during the run.

    Attributes:
        outcome: how the run ended: ``"ended"``, or what prevented that.
        first_round: the exchange round after which agents begin to count.
        steps: steps of the training.
        torn: agents that left while the members changed, and have one step more than the others.
    """

    delays = (0.005, 0.02, 0.05)
    """The scales of the network's delays, in seconds. A run has one of them."""
    seconds_to_end = 400.0
    """Virtual seconds in which a run must end after the last fault."""
    min_agents: int | None = None

    def __init__(
        self,
        seed: int,
        strategy: Strategy,
        size: int,
        faults: Sequence[Fault],
        log: Callable[[str], None] | None = None,
        task: ToyProblem | None = None,
        *,
        servers: int = 0,
        changes: Sequence[Strategy] = (),
    ) -> None:
        self.changes = changes
        self.random = rng = random.Random(seed)
        self.strategy, self.size, self.faults, self.log = strategy, size, faults, log
        self.clock = VirtualClock()
        self.network = Network(self.clock, rng, rng.choice(self.delays))
        self.step_seconds = rng.choice((0.02, 0.1, 0.3))
        self.delays_sends = rng.random() < 0.25
        self._handovers = Handovers()
        self.invariants = Invariants(self._handovers, may_split=self.min_agents is not None)
        self.control_network, self.data_network = _WatchedControlNetwork(self, self._handovers), DataNetwork(self)
        self.problem = task or draw_problem(rng, 2 if strategy.signal == "gradient" else 3)
        self.history = History.of(strategy)
        self.record = TrainingRecord(self.problem, self.history)
        self.agents: list[SimulatedProcess] = []
        self.by_uid: dict[int, SimulatedProcess] = {}
        self._uids = itertools.count(101)
        self.steps = self.torn = self.first_round = 0
        self.outcome = self._violation = ""
        self._by_label: dict[int, SimulatedProcess] = {}
        self._saved_votes: dict[int, Vote | None] = {}
        self._sends_until_death: dict[int, int] = {}
        self._departed: set[int] = set()
        self._faults_over = False
        for fault in faults:
            self.clock.at(fault.time, None, partial(self._inject, fault))
        self._begin(size, servers)

    def _begin(self, size: int, servers: int) -> None:
        coordinator = self._create_process(COORDINATOR_LABEL, None)
        assert isinstance(coordinator, SimulatedAgent)
        coordinator.start_coordinator(size, servers)
        self._labels = [*range(size), *range(FIRST_SERVER, FIRST_SERVER + servers)]
        for label in self._labels:
            self.control_network.try_to_join(self._create_process(label, None))

    def run(self) -> None:
        """Run to the end, and check the result.

        Raises:
            InvariantError: a guarantee was violated.
        """
        last = max((fault.time + fault.seconds for fault in self.faults), default=0.0)
        with self.running():
            self.clock.run(last + 0.5)
            if not self.clock.halted:
                self._end_faults()
                self.clock.run(self.clock.now + self.seconds_to_end)
            self._check_result()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the clock inside this context. Afterwards no script is left waiting."""
        try:
            with torch.no_grad():
                yield
        finally:
            for agent in self.agents:
                agent.stop_script()

    @property
    def trainers(self) -> dict[SimulatedProcess, Trainer]:
        """The training scripts of all processes that have one."""
        return {a: a.trainer for a in self.agents if isinstance(a, SimulatedAgent) and a.trainer is not None}

    # Processes

    def _create_process(self, label: int, vote: Vote | None) -> SimulatedProcess:
        uid = next(self._uids)
        agent = SimulatedServer(self, uid, label, vote) if label >= FIRST_SERVER else self._make_agent(uid, label, vote)
        self.agents.append(agent)
        self.by_uid[agent.uid] = self._by_label[label] = agent
        return agent

    def _make_agent(self, uid: int, label: int, vote: Vote | None) -> SimulatedProcess:
        return SimulatedAgent(self, uid, label, vote, Trainer)

    def _restart(self, label: int) -> None:
        if label != COORDINATOR_LABEL and label not in self._departed and not self._by_label[label].alive:
            self.control_network.try_to_join(self._create_process(label, self._saved_votes.get(label)))

    def _kill(self, agent: SimulatedProcess, *, silently: bool = False) -> None:
        """Let a process die. Some of what it sent last may be lost.

        ``silently``: its connections stay open, as after a power failure.
        """
        agent.alive, agent.unreachable = False, silently
        agent.stop_script()
        for connection in [connection for connection in self.network.connections if agent.uid in connection.uids]:
            if silently:
                connection.close_silently(agent.uid)
                self._detect_silence(connection)
            else:
                connection.close_after(agent.uid, self.random.choice((0, 1, 2, 1000)))
        self.check_finished()

    def _detect_silence(self, connection: Connection) -> None:
        for uid in connection.uids:
            self.clock.after(self.network.timeout(), self.by_uid[uid], partial(connection.detect_failure, uid))

    def remove_process(self, agent: SimulatedProcess) -> None:
        """Close the connections of a process that has left."""
        heir = self._heir_of(agent)
        if heir is not None and self.control_network.between(agent.uid, heir) is not None:
            self._handovers.record_missed(agent.uid, heir)
        agent.alive = False
        for connection in [connection for connection in self.network.connections if agent.uid in connection.uids]:
            connection.close(agent.uid)
        self._departed.add(agent.label)
        self.check_finished()

    def _heir_of(self, agent: SimulatedProcess) -> int | None:
        """Return who must get the votes of a leaver: the leader, or after a leader the first member that stays."""
        assert agent.membership is not None
        view = agent.membership.view
        if view.leader != agent.uid:
            return view.leader
        return next((member.uid for member in view.members if member.uid not in self.invariants.leavers), None)

    def reject(self, agent: SimulatedProcess, why: str) -> None:
        """End a process that was not admitted. Its launcher starts it again later."""
        self.write_log(f"{agent} is rejected: {why}")
        self._kill(agent)
        self.clock.after(RESTART_DELAY, None, lambda: self._restart(agent.label))

    def save_vote(self, agent: SimulatedProcess, vote: Vote | None) -> None:
        self._saved_votes[agent.label] = vote
        self.invariants.record_vote(vote)

    def on_sent(self, agent: SimulatedProcess) -> None:
        agent.sent += 1
        sends_left = self._sends_until_death.get(agent.label)
        if sends_left is not None:
            self._sends_until_death[agent.label] = sends_left - 1
            if sends_left == 1:
                del self._sends_until_death[agent.label]
                self.write_log(f"*** {agent} dies")
                self._kill(agent)

    def end_with_lost_partitions(self, agent: SimulatedProcess, error: RunLost) -> None:
        """End the run, since ``agent`` needs partitions that are lost.

        That violates a guarantee if an agent is left that has their values.
        """
        self.write_log(f"*** {agent}: {error}")
        if self.history is not None and not self.history.fully_informed.isdisjoint(agent.mesh.world.uids):
            self._violation = f"{agent} is told that {error}; but another agent has its values"
        self.outcome, self.clock.halted = "slots lost", True

    def check_finished(self) -> None:
        """Halt the clock if no agent trains, and none will."""
        training = [a for a in self.agents if a.alive and a.trains and not a.finished]
        members = [a for a in training if a.number and not a.excluded]
        any_finished = any(a.finished for a in self.agents)
        self.clock.halted |= (not training and (self._faults_over or any_finished)) or (
            any_finished and not members and self._faults_over
        )

    # Faults

    def write_log(self, text: str) -> None:
        if self.log is not None:
            self.log(f"{self.clock.now:9.4f} {text}")

    def _inject(self, fault: Fault) -> None:
        self.write_log(f"*** {fault}")
        if fault.kind == "fall":
            self._sends_until_death[fault.labels[0]] = fault.pieces
            return
        affected = [self._by_label[label] for label in fault.labels]
        agent = affected[0]
        match fault.kind:
            case "kill" | "power" if agent.alive:
                self._kill(agent, silently=fault.kind == "power")
            case "restart":
                self._restart(agent.label)
            case "leave":
                agent.request_leave()
            case "cut":
                self.network.separate({a.uid for a in affected}, fault.seconds, self._on_silence)
            case "stop":
                self._pause(agent, fault.seconds)
            case "snap":
                self._break_connection(self.control_network.between(*(a.uid for a in affected)))
            case "sever":
                self._break_connection(self.data_network.between(*(a.uid for a in affected)))
            case "suspect":
                agent.membership_event("report_lost_peer", affected[1].uid, "injected fault")

    @staticmethod
    def _break_connection(connection: Connection | None) -> None:
        if connection is not None:
            connection.fail()

    def _on_silence(self, connection: Connection) -> None:
        """Handle a connection without traffic for too long: control connections fail, data connections wait."""
        if connection is self.control_network.between(*connection.uids):
            connection.fail()

    def _pause(self, agent: SimulatedProcess, seconds: float) -> None:
        agent.stopped_until = self.clock.now + seconds
        if seconds > SILENCE:
            for connection in [connection for connection in self.network.connections if agent.uid in connection.uids]:
                self.clock.after(self.network.timeout(), None, partial(self._on_silence, connection))

    def _end_faults(self) -> None:
        self.write_log("*** no more faults from now on; all dead processes are restarted")
        self._faults_over = True
        self._sends_until_death.clear()
        self.network.reconnect_all()
        for label in self._labels:
            self._restart(label)
        self.check_finished()

    # The end

    def _check_result(self) -> None:
        stuck = [a for a in self.agents if a.alive and a.trains and not a.finished]
        trainers = self.trainers
        ended = [a for a, trainer in trainers.items() if trainer.finished and not trainer.leaving]
        if self._violation:
            raise InvariantError(self._violation)
        if self.outcome:
            return
        self.outcome = "ended" if ended else self._find_obstacle() if stuck else "all left"
        if not self.clock.halted and not self._find_obstacle():
            raise InvariantError(
                f"the faults are over, and {', '.join(map(str, stuck))} did not end in {self.seconds_to_end:g} s"
            )
        if not self.outcome:
            raise InvariantError("the run is over, but no agent has finished the training")
        if not ended:
            return
        last = max(a.number for a in ended)
        states = {trainers[a].state_id for a in ended if a.number == last}
        if len(states) > 1:
            raise InvariantError(f"{', '.join(map(str, ended))} have ended with different weights")
        (state,) = states
        self.record.check_samples(state)
        error = self.record.replay(state, self.strategy) if not self.changes else 0.0
        if self.strategy.codec == Identity() and not error <= TOLERANCE:
            raise InvariantError(f"the weights are {error:.1e} from those of one process that trains the same")
        self._check_leavers(self.record.path(state))
        if self.history is not None:
            self._check_partitions(self.history, [a.uid for a in ended if a.number == last], state)

    def _check_partitions(self, history: History, ended: Sequence[int], state: str) -> None:
        """Check that the servers' steps lead to these weights, and fulfil their guarantees."""
        final = history.final_states(ended)
        history.check(final, self.problem.samples, self.problem.epochs)
        error = recompute_error(history, self.strategy, final, self.problem, self.record.weights(state))
        if not error <= TOLERANCE:
            raise InvariantError(f"the weights are {error:.1e} from those of one process that trains the same")

    def _check_leavers(self, path: list[str]) -> None:
        """Check that agents that left early have weights that the others had, too.

        An agent that left while the members changed may have one step more.
        """
        self.steps = len(path) - 1
        for agent, trainer in self.trainers.items():
            if trainer.finished and trainer.state_id not in ("", *path):
                self.torn += 1
                before = self.record.previous(trainer.state_id)  # (a step has two states: its result, and the weights)
                if before not in path and self.record.previous(before) not in path:
                    raise InvariantError(f"{agent} left with weights that the others never had")

    def _find_obstacle(self) -> str:
        """Return why training cannot continue; empty if it can."""
        coordinator = self.agents[0]
        assert coordinator.membership is not None
        if not self.invariants.decided and not coordinator.membership.view.number:
            return "" if coordinator.alive else "never began"
        if not any(a.alive and a.has_model and not a.finished for a in self.agents):
            return "model lost"
        known = [a.membership.view for a in self.agents if a.alive and a.membership is not None]
        last = max(known, key=lambda view: view.number)
        votes, needed = self._available_votes(), majority(last.voters)
        if len(votes.intersection(last.voters)) >= needed:
            return ""
        with_leavers = (votes | self.invariants.leavers).intersection(last.voters)
        return "votes lost" if len(with_leavers) >= needed else "no majority"

    def _available_votes(self) -> set[int]:
        """Return the voters whose votes live processes must have: their own, their predecessors', and leavers'."""
        saved = {
            vote.uid for label, vote in self._saved_votes.items() if vote is not None and self._by_label[label].alive
        }
        return saved.union(*(self._handovers.held_by(a.uid) for a in self.agents if a.alive))
