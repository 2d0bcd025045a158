"""A simulated run: a coordinator and its agents, with fake communicators, and the faults that happen to them."""

from __future__ import annotations

from collections.abc import Callable

from fake_network import SILENCE_TIMEOUT, FakeNetwork
from fake_processes import NUM_BUCKETS, FakeProcess, Fault

from stretto.core import Network
from stretto.membership.effects import (
    ContactLeader,
    Dial,
    Disconnect,
    Effect,
    Freeze,
    HoldAtBarrier,
    Install,
    Log,
    Rejected,
    Removed,
    SaveVote,
    Send,
    StartTimer,
)
from stretto.membership.interrupted_round import resolve
from stretto.membership.messages import COORDINATOR_LABEL, Decide, Denied, Message, Redirect, View, Vote, Waiting
from stretto.membership.paxos import majority
from stretto.membership.state_machine import MembershipStateMachine
from stretto.simulation.checks import InvariantError, Invariants, short_text


class FakeRun(FakeNetwork):
    """One run, which depends only on its seed and the faults."""

    def __init__(
        self, seed: int, num_agents: int, faults: list[Fault], *, log: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(seed, num_agents)
        self.log = log
        self.invariants = Invariants()
        self.uid_of: dict[int, int] = {}
        """The uid of the latest process with each label."""
        self.saved_votes: dict[int, Vote | None] = {}
        self.contributors: dict[tuple[int, int], set[int]] = {}
        """The agents that have begun a round, by view number and round."""
        self._last_uid = 100
        for fault in faults:
            self.call_after(fault.time, lambda fault=fault: self.apply_fault(fault))
        coordinator = self.create_process(COORDINATOR_LABEL)
        coordinator.machine = MembershipStateMachine.for_coordinator(coordinator.participant(), num_agents, Network())
        self.carry_out(coordinator, coordinator.machine.start())
        for label in range(num_agents):
            self.join(self.create_process(label))

    # Processes

    def create_process(self, label: int, vote: Vote | None = None) -> FakeProcess:
        self._last_uid += 1
        process = FakeProcess(self._last_uid, label, vote)
        self.processes[process.uid] = process
        self.uid_of[label] = process.uid
        return process

    def process(self, label: int) -> FakeProcess:
        return self.processes[self.uid_of[label]]

    def join(self, process: FakeProcess) -> None:
        """Connects to one process after another, like :func:`stretto.membership.join.join_run`."""
        if process.machine is not None:
            return
        if not self.has_connection(process):
            self.contact_leader(process)
        self.call_at(process, lambda: self.join(process), 0.5)

    def start(self, process: FakeProcess, view: View, leader: int) -> None:
        """Starts the state machine of a process that has received its first view."""
        process.label = next((member.label for member in view.members if member.uid == process.uid), process.label)
        process.machine = MembershipStateMachine.for_participant(
            process.participant(), view, leader, num_agents=self.num_agents, vote=process.vote
        )
        if any(member.uid == process.uid for member in view.members):
            self.install(process, view)
        else:
            process.communicator.removed, process.communicator.has_model = True, False
            self.call_at(process, lambda: self.request_to_join(process), 0.5)
        self.carry_out(process, process.machine.start())
        self.call_at(process, lambda: self.train(process), 0.1)

    def request_to_join(self, process: FakeProcess) -> None:
        if process.communicator.removed and process.machine is not None:
            self.send_event(process, "request_to_join", "model")

    def kill(self, process: FakeProcess) -> None:
        process.alive = False
        for pair in [pair for pair in self.connections if process.uid in pair]:
            self.break_connection(pair)

    def end(self, process: FakeProcess) -> None:
        """Ends a process that has left. Its last messages still arrive."""
        self.send_event(process, "end")
        process.alive = False
        for pair in [pair for pair in self.connections if process.uid in pair]:
            (other,) = pair - {process.uid}
            self.close_connection(process, other)

    def restart(self, label: int) -> None:
        process = self.process(label)
        if not process.alive and label != COORDINATOR_LABEL and process.uid not in self.invariants.leavers:
            self.join(self.create_process(label, self.saved_votes.get(label)))

    # Events and effects

    def send_event(self, process: FakeProcess, event: str, *arguments: object) -> None:
        if not process.alive or process.machine is None:
            return
        if self.log is not None:
            self.log(f"{self.now:8.3f} {process} <- {event} {short_text(arguments)}")
        self.carry_out(process, getattr(process.machine, event)(*arguments))

    def carry_out(self, process: FakeProcess, effects: list[Effect]) -> None:
        for effect in effects:
            if self.log is not None and not isinstance(effect, StartTimer | SaveVote):
                self.log(f"{self.now:8.3f} {process}    -> {type(effect).__name__} {short_text(effect)}")
            self.carry_out_one(process, effect)

    def carry_out_one(self, process: FakeProcess, effect: Effect) -> None:
        match effect:
            case Send(uid, message):
                self.send(process, uid, message)
            case Dial(participant):
                self.connect(process, participant.uid)
            case ContactLeader():
                self.contact_leader(process)
            case Disconnect(uid):
                self.close_connection(process, uid)
            case StartTimer(name, seconds):
                self.call_at(process, lambda: self.send_event(process, "on_timer", name), seconds)
            case SaveVote(vote):
                self.saved_votes[process.label] = vote
                self.invariants.record_vote(vote)
            case Rejected():
                self.kill(process)
            case Log(text):
                process.log.append(str(text))
            case _:
                self.call_communicator(process, effect)

    def call_communicator(self, process: FakeProcess, effect: Effect) -> None:
        communicator = process.communicator
        match effect:
            case Freeze(number):
                self.freeze(process, number)
            case HoldAtBarrier():
                communicator.holds_barrier = True
            case Install(view):
                self.install(process, view)
            case Removed():
                communicator.removed, communicator.has_model, communicator.frozen = True, False, True
                self.call_at(process, lambda: self.request_to_join(process), 0.5)

    def receive(self, process: FakeProcess, uid: int, message: Message) -> None:
        if process.machine is not None:
            self.send_event(process, "on_message", uid, message)
            return
        match message:
            case Decide(view):
                self.start(process, view, uid)
            case Redirect(leader):
                self.close_connection(process, uid)
                self.connect(process, leader.uid)
            case Denied():
                self.close_connection(process, uid)
            case Waiting():
                pass

    def contact_leader(self, process: FakeProcess) -> None:
        """Connects to another running process, a different one each time."""
        running = sorted(uid for uid, other in self.processes.items() if other.alive and other.machine is not None)
        others = [uid for uid in running if uid != process.uid and not self.are_connected(uid, process.uid)]
        if others:
            self.connect(process, others[process.attempts % len(others)])
        process.attempts += 1

    # Faults

    def apply_fault(self, fault: Fault) -> None:
        if self.log is not None:
            self.log(f"{self.now:8.3f} *** {fault}")
        process = self.process(fault.labels[0])
        match fault.kind:
            case "kill":
                self.kill(process)
            case "restart":
                self.restart(fault.labels[0])
            case "disconnect":
                self.break_connection(frozenset(self.uid_of[label] for label in fault.labels))
            case "stop":
                self.stop(process, fault.duration)
            case "partition":
                self.partition({self.uid_of[label] for label in fault.labels}, fault.duration)
            case "suspect":
                other = self.process(fault.labels[1])
                self.send_event(process, "report_lost_peer", other.uid, "its data connection broke")
            case "leave" if process.machine is not None:
                self.send_event(process, "leave")
                self.invariants.leavers.add(process.uid)
                self.call_at(process, lambda: self.end(process), fault.duration)

    def stop(self, process: FakeProcess, seconds: float) -> None:
        process.stopped_until = self.now + seconds
        if seconds > SILENCE_TIMEOUT:
            for pair in [pair for pair in self.connections if process.uid in pair]:
                timeout = SILENCE_TIMEOUT * (1 + self.random.random() / 4)
                self.call_after(timeout, lambda pair=pair: self.break_connection(pair))

    def end_faults(self) -> None:
        """Ends all partitions and stops, and restarts dead agents."""
        self.partitions.clear()
        for process in self.processes.values():
            process.stopped_until = 0.0
        for label in range(self.num_agents):
            if not self.process(label).alive:
                self.restart(label)

    # Communicators

    def train(self, process: FakeProcess) -> None:
        """Makes a little progress in the current round, and repeats that."""
        communicator = process.communicator
        self.call_at(process, lambda: self.train(process), 0.15 + 0.2 * self.random.random())
        view = communicator.view
        is_waiting = communicator.frozen or communicator.waiting_at_barrier or communicator.resolving
        if view is None or communicator.removed or is_waiting:
            return
        if not communicator.round_started:
            communicator.round_started = True
            if communicator.holds_barrier and communicator.at_barrier:
                communicator.waiting_at_barrier = True
                self.send_event(process, "waiting_at_barrier", communicator.round)
                return
        contributors = self.contributors.setdefault((view.number, communicator.round), set())
        contributors.add(process.uid)
        expected = frozenset(member.uid for member in view.members)
        if view.number > 1 and communicator.round < view.join_round:
            expected = frozenset(report.uid for report in view.reports if report.first_round <= communicator.round)
        if contributors >= expected:
            next_bucket = min(set(range(NUM_BUCKETS)) - set(communicator.results))
            communicator.results[next_bucket] = (view.number, expected)
            self.finish_round(process)
        if not communicator.has_model and self.random.random() < 0.3:
            communicator.has_model = any(self.has_model(member.uid) for member in view.members)

    def has_model(self, uid: int) -> bool:
        process = self.processes[uid]
        return process.alive and process.communicator.has_model

    def finish_round(self, process: FakeProcess) -> None:
        """Begins the next round if all buckets of this one have results."""
        communicator = process.communicator
        if len(communicator.results) == NUM_BUCKETS:
            communicator.history[communicator.round] = tuple(communicator.results[i] for i in range(NUM_BUCKETS))
            communicator.round += 1
            communicator.round_started, communicator.results = False, {}

    def freeze(self, process: FakeProcess, number: int) -> None:
        if process.number != number or process.communicator.view is None:
            raise InvariantError(f"{process} was asked to freeze view {number}, but is not in it")
        process.communicator.frozen = True
        report = process.communicator.report(process.uid)
        self.invariants.record_report(number, report)
        self.call_at(process, lambda: self.send_event(process, "report_frozen", number, report), self.random_delay())

    def install(self, process: FakeProcess, view: View) -> None:
        self.invariants.check_install(process, view)
        communicator = process.communicator
        if communicator.view is None or communicator.removed:
            communicator.round, communicator.round_started = view.join_round, False
            communicator.results, communicator.history = {}, {}
            member = next(member for member in view.members if member.uid == process.uid)
            communicator.has_model = view.number == 1 or member.has_model
        communicator.view = view
        communicator.removed = communicator.frozen = communicator.resolving = False
        communicator.holds_barrier = communicator.waiting_at_barrier = False
        resolution = resolve(view, NUM_BUCKETS)
        if resolution is None or communicator.round != resolution.round:
            return
        if not resolution.is_complete:
            communicator.results = {}
            return
        communicator.resolving = True
        senders = [view.members[rank].uid for rank in resolution.senders]
        self.call_at(process, lambda: self.receive_results(process, view, senders), self.random_delay())

    def receive_results(self, process: FakeProcess, view: View, senders: list[int]) -> None:
        """Copies the results of the interrupted round, unless the view has changed again."""
        communicator = process.communicator
        if communicator.view is not view or communicator.frozen:
            return
        others = [self.processes[uid] for uid in senders]
        if not all(other.alive and other.communicator.view is view for other in others):
            self.call_at(process, lambda: self.receive_results(process, view, senders), 0.2)
            return
        communicator.round_started, communicator.resolving = True, False
        for bucket, other in enumerate(others):
            finished = other.communicator.history.get(communicator.round)
            communicator.results[bucket] = finished[bucket] if finished else other.communicator.results[bucket]
        self.finish_round(process)

    # Checks at the end

    def check_history(self) -> None:
        """Checks that agents that were together have the same results.

        Raises:
            InvariantError: They do not.
        """
        last = max(self.invariants.decided.values(), key=lambda view: view.number)
        communicators = [self.processes[m.uid].communicator for m in last.members if self.processes[m.uid].alive]
        communicators = [one for one in communicators if one.view is last and not one.removed]
        for one in communicators:
            for other in communicators:
                for round in one.history.keys() & other.history.keys():
                    if one.history[round] != other.history[round]:
                        raise InvariantError(
                            f"round {round} has two results: {one.history[round]}, {other.history[round]}"
                        )

    def can_continue(self) -> bool:
        """Returns whether another view is possible: a majority of the votes and the model are available."""
        known = [p.machine.view for p in self.processes.values() if p.alive and p.machine is not None]
        if not known:
            return False
        last = max(known, key=lambda view: view.number)
        restarted = {vote.uid for label, vote in self.saved_votes.items() if vote and self.process(label).alive}
        alive = {uid for uid, process in self.processes.items() if process.alive}
        voters = [uid for uid in last.voters if uid in alive or uid in restarted]
        with_model = [member for member in last.members if self.has_model(member.uid)]
        # Members that have left are only missed by the next exchange.
        leavers = [member for member in last.members if member.uid in self.invariants.leavers]
        return last.number == 0 or (len(voters) >= majority(last.voters) and bool(with_model) and not leavers)

    def is_complete(self) -> bool:
        """Returns whether all live agents are in one view and have the model."""
        if not self.invariants.decided:
            return False
        last = max(self.invariants.decided.values(), key=lambda view: view.number)
        alive = {uid for uid, process in self.processes.items() if process.alive and process.label != COORDINATOR_LABEL}
        if {member.uid for member in last.members} != alive:
            return False
        communicators = [self.processes[uid].communicator for uid in alive]
        return all(communicator.view is last and communicator.has_model for communicator in communicators)
