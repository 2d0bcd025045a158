"""A simulated process: the real membership protocol and session, connected by simulated calls.

The trainer, the session and the membership call each other a little later and in order, as threads and processes do. So
what one of them knows of another is always a moment old.
"""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor

from stretto.communicator.session import MembershipHandler
from stretto.core import Link, Network, Strategy, World
from stretto.core.world import FIRST_SERVER
from stretto.errors import RunLost
from stretto.membership import MembershipStateMachine, View, Vote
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
    StopServer,
)
from stretto.membership.messages import Hello, Message, Participant, Report
from stretto.membership.next_view import process_name
from stretto.simulation.checks import InvariantError, Invariants, short_text
from stretto.simulation.link import DataConnections, SimulatedMesh
from stretto.simulation.network import Network as SimulatedNetwork
from stretto.simulation.server_history import History
from stretto.simulation.toy_problem import ToyProblem, TrainingRecord
from stretto.transport.simulated.clock import VirtualClock

MAX_LINGER = 1.0
"""Seconds that a leaving process stays reachable for the others, at most."""
TO_SESSION, TO_MEMBERSHIP, TO_TRAINER = range(3)
"""The channels between the parts of a process."""


class ControlConnections(Protocol):
    """Connections for the membership protocol."""

    def connect(self, agent: SimulatedProcess, uid: int) -> None: ...
    def contact_member(self, agent: SimulatedProcess) -> None: ...
    def disconnect(self, agent: SimulatedProcess, uid: int) -> None: ...
    def send(self, agent: SimulatedProcess, uid: int, message: Message) -> None: ...


class Cluster(Protocol):
    """What processes use of their cluster; see :class:`stretto.simulation.cluster.SimulatedCluster`."""

    size: int
    min_agents: int | None
    strategy: Strategy
    changes: Sequence[Strategy]
    problem: ToyProblem
    record: TrainingRecord
    history: History | None
    first_round: int
    step_seconds: float
    delays_sends: bool
    clock: VirtualClock
    random: random.Random
    network: SimulatedNetwork
    invariants: Invariants
    log: Callable[[str], None] | None
    agents: list[SimulatedProcess]
    by_uid: dict[int, SimulatedProcess]

    @property
    def control_network(self) -> ControlConnections: ...
    @property
    def data_network(self) -> DataConnections: ...

    def write_log(self, text: str) -> None: ...
    def save_vote(self, agent: SimulatedProcess, vote: Vote | None) -> None: ...
    def on_sent(self, agent: SimulatedProcess) -> None: ...
    def reject(self, agent: SimulatedProcess, why: str) -> None: ...
    def remove_process(self, agent: SimulatedProcess) -> None: ...
    def end_with_lost_partitions(self, agent: SimulatedProcess, error: RunLost) -> None: ...
    def check_finished(self) -> None: ...


class SimulatedProcess(ABC):
    """A process of a simulated cluster.

    Attributes:
        number: the number of its session's membership view.
        has_model: whether it has received the model.
        states: by exchange round, the state after the step it applied, as named in the training record.
        excluded: whether it was removed from the view.
        departing: whether it is about to leave.
        unreachable: whether it died without closing its connections.
    """

    def __init__(self, world: Cluster, uid: int, label: int, vote: Vote | None) -> None:
        self.cluster, self.uid, self.label, self.vote = world, uid, label, vote
        self.alive, self.unreachable, self.stopped_until = True, False, 0.0
        self.membership: MembershipStateMachine | None = None
        self.number = 0
        self.excluded = self.has_model = self.departing = False
        self.notices: list[str] = []
        """What its membership has told the user."""
        self.states: dict[int, str] = {}
        self.setup_record = b""
        self.tries = 0
        self.sent = 0
        self.shares_memory = False
        self.mesh = SimulatedMesh(self, world.data_network, world.delays_sends, self._lost)
        self._left: dict[int, str] = {}
        self._last = [0.0, 0.0, 0.0]

    def __str__(self) -> str:
        return f"{process_name(self.label)} ({self.uid})"

    @property
    def serves(self) -> bool:
        return self.label >= FIRST_SERVER

    @property
    def trains(self) -> bool:
        return 0 <= self.label < FIRST_SERVER

    @property
    def participant(self) -> Participant:
        host = f"host{self.label % FIRST_SERVER // 2}"
        return Participant(self.uid, self.label, host, self.uid, (), (f"at:{self.uid}",), True, self.serves)

    @property
    def greeting(self) -> Hello:
        return (
            self.membership.hello
            if self.membership is not None
            else Hello(self.participant, self.cluster.size, 0, self.vote)
        )

    @property
    def finished(self) -> bool:
        """Whether its training script has ended."""
        return False

    def stop_script(self) -> None:
        """End its training script, if it has one, since the process has died or the simulation is over."""
        return

    @property
    @abstractmethod
    def session(self) -> MembershipHandler: ...

    @abstractmethod
    def request_leave(self) -> None:
        """Ask the process to leave."""

    @abstractmethod
    def on_dismissed(self) -> None:
        """Called when all agents have left."""

    # Joining and leaving

    def enter_run(self, view: View, head: int) -> None:
        """Enter the run, as the answer to the request to join. It contains the present ``view``."""
        self.label = next(
            (participant.label for participant in view.members if participant.uid == self.uid), self.label
        )
        self.membership = MembershipStateMachine.for_participant(
            self.participant,
            view,
            head,
            num_agents=self.cluster.size,
            vote=self.vote,
            min_agents=self.cluster.min_agents,
        )
        self.start(view)

    @abstractmethod
    def start(self, view: View) -> None:
        """Start this process's work in the run."""

    def leave(self) -> None:
        """Leave the run. The process ends soon after."""
        self.departing = True
        self.cluster.invariants.leavers.add(self.uid)
        self.notify_membership("leave")
        self.mesh.close()
        end = self.cluster.clock.now + MAX_LINGER * self.cluster.random.random()
        self.cluster.clock.at(max(end, self._last[TO_MEMBERSHIP]), self, self._end)
        self.cluster.check_finished()

    def _end(self) -> None:
        self.membership_event("end")
        self.cluster.remove_process(self)

    # Between membership, session and trainer

    def schedule(self, channel: int, call: Callable[[], object]) -> None:
        """Schedule a call to another part of this process: mostly at once, else some milliseconds later.

        Each channel keeps its order.
        """
        delay = 0.02 * max(0.0, self.cluster.random.random() - 0.75)
        self._last[channel] = time = max(self._last[channel], self.cluster.clock.now + delay)
        self.cluster.clock.at(time, self, call)

    def to_session(self, name: str, *arguments: Any) -> None:
        """Schedule a call of the session's method ``name``."""
        self.schedule(TO_SESSION, lambda: getattr(self.session, name)(*arguments))

    def notify_membership(self, name: str, *arguments: Any) -> None:
        """Schedule an event of the membership."""
        self.schedule(TO_MEMBERSHIP, lambda: self.membership_event(name, *arguments))

    # Membership: events and effects

    def membership_event(self, name: str, *arguments: Any) -> None:
        """Handle an event of the membership now."""
        if self.membership is None or not self.alive:
            return
        if self.cluster.log is not None:
            self.cluster.write_log(f"{self} <- {name} {short_text(arguments)}")
        self.carry_out(getattr(self.membership, name)(*arguments))

    def carry_out(self, effects: list[Effect]) -> None:
        for effect in effects:
            if self.cluster.log is not None and not isinstance(effect, StartTimer | SaveVote):
                self.cluster.write_log(f"{self} -> {type(effect).__name__} {short_text(effect)}")
            self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        world = self.cluster
        match effect:
            case Send(uid, message):
                world.control_network.send(self, uid, message)
            case Dial(member):
                world.control_network.connect(self, member.uid)
            case ContactLeader():
                world.control_network.contact_member(self)
            case Disconnect(uid):
                world.control_network.disconnect(self, uid)
            case StartTimer(name, seconds):
                world.clock.after(seconds, self, partial(self.membership_event, "on_timer", name))
            case SaveVote(vote):
                world.save_vote(self, vote)
            case Log(notice):
                self.notices.append(str(notice))
            case Rejected(why):
                world.reject(self, why)
            case _:
                self._pass_on(effect)

    def _pass_on(self, effect: Effect) -> None:
        """Carry out an effect that concerns the session."""
        match effect:
            case Freeze(number):
                self.schedule(TO_SESSION, partial(self._freeze, number))
            case HoldAtBarrier():
                self.to_session("pause_at_barrier")
            case Install(view):
                self.schedule(TO_SESSION, partial(self.enter_view, view))
            case Removed():
                self.schedule(TO_SESSION, self.on_excluded)
            case StopServer():
                self.schedule(TO_SESSION, self.on_dismissed)

    def _freeze(self, number: int) -> None:
        if self.number != number:
            raise InvariantError(f"{self} is to freeze view {number}, and is in view {self.number}")
        report = self.session.freeze()
        self.cluster.invariants.record_report(number, report)
        self.notify_membership("report_frozen", number, report)

    def enter_view(self, view: View) -> None:
        self.cluster.invariants.check_install(self, view)
        self.number, self.excluded = view.number, False
        self.session.enter_view(view)

    def on_excluded(self) -> None:
        self.excluded, self.has_model = True, False
        self.states.clear()
        if self.cluster.history is not None:
            self.cluster.history.record_excluded(self.uid)
        self.session.removed_from_view()

    def _lost(self, uid: int, why: str) -> None:
        """Report a lost peer. One that left on purpose is reported only when an exchange needs it."""
        if uid in self.cluster.invariants.leavers:
            self._left[uid] = why
        elif not self.departing:
            self.notify_membership("report_lost_peer", uid, why)

    # Methods for the session (:class:`stretto.communicator.session.SessionContext`)

    def link(self, exchange: int, *, whole: bool = False) -> Link:
        return self.mesh.open_channel(exchange, include_servers=whole)

    def forget(self, exchange: int) -> None:
        self.mesh.close_channel(exchange)

    def spawn(
        self, coroutine: Coroutine[Any, Any, Any], ended: Callable[[Any, BaseException | None], None]
    ) -> Callable[[], None]:
        task = self.cluster.clock.spawn(coroutine)
        task.add_done_callback(lambda waiter: ended(waiter.value, waiter.error))
        return task.cancel

    def enter_world(self, epoch: World, rank: int) -> None:
        self.mesh.enter_world(epoch, rank)

    def disconnect_all(self) -> None:
        """Connections close when their processes end."""
        return

    def drop_channels(self) -> None:
        self.mesh.drop_channels()

    def drop_exchanges(self, exchanges: range) -> None:
        self.mesh.drop_exchanges(exchanges)

    def cpu_seconds(self) -> float:
        return 0.0

    def set_network(self, network: Network) -> None:
        self.mesh.network = network

    def request_to_join(self, brought: str) -> None:
        self.notify_membership("request_to_join", brought)

    def waiting_at_barrier(self, round: int) -> None:
        self.notify_membership("waiting_at_barrier", round)

    def request_new_view(self, why: str) -> None:
        self.notify_membership("request_new_view", why)

    def update_report(self, report: Report) -> None:
        self.cluster.invariants.record_report(self.number, report)
        self.notify_membership("report_frozen", self.number, report)

    def report_missing_peer(self, peer: int) -> None:
        uid = self.mesh.uids[peer] if peer >= 0 else 0
        if uid in self._left and not self.departing:
            self.notify_membership("report_lost_peer", uid, self._left[uid])

    def announce_joining_agent(self) -> None:
        """Only the training script of an agent passes that on."""
        return

    def stop_shared_memory_rounds(self) -> None:
        """Simulated agents do not use shared memory."""
        return

    def shared_memory_results(self, round: int) -> dict[int, Tensor]:
        return {}

    def share_tensor(self, x: Tensor) -> Tensor | None:
        """Simulated processes share no memory."""
        return None

    def count_shared(self, nbytes: int) -> None:
        raise AssertionError("simulated agents share no memory")

    def open_shared_tensor(self, reference: Tensor, dtype: torch.dtype) -> Tensor:
        raise InvariantError("a message refers to shared memory, which does not exist here")

    def event(self, name: str, **fields: Any) -> None:
        if self.cluster.log is not None:
            self.cluster.write_log(f"{self} session: {name} {fields}")

    def log_message(self, text: str) -> None:
        self.cluster.write_log(f"{self} says: {text}")
