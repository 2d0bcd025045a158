"""Simulated agents and servers: the real session, and for agents a training script, in a simulated process."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from stretto.communicator.messages import Failed, Response
from stretto.communicator.session import Session
from stretto.communicator.session_requests import Responder
from stretto.core import Network, World
from stretto.errors import RunLost, StrettoError
from stretto.membership import MembershipStateMachine, View, Vote
from stretto.membership.effects import Effect
from stretto.membership.next_view import waiting_place
from stretto.parameter_server.session.server_session import ServerSession
from stretto.parameter_server.session.server_traffic import ServerTraffic
from stretto.simulation.channel import SimulatedChannel
from stretto.simulation.checks import InvariantError
from stretto.simulation.process import Cluster, SimulatedProcess
from stretto.simulation.recorded_server import recording_factories


class Program(Protocol):
    """What an agent runs; see :class:`stretto.simulation.trainer.Trainer`."""

    channel: SimulatedChannel
    finished: bool

    def start(self) -> None: ...
    def kill(self) -> None: ...
    def request_leave(self) -> None: ...


class SimulatedAgent[P: Program](SimulatedProcess):
    """The process of an agent, or of the coordinator.

    Attributes:
        trainer: the training script, once the process has entered the run.
    """

    def __init__(
        self,
        world: Cluster,
        uid: int,
        label: int,
        vote: Vote | None,
        program: Callable[[SimulatedProcess, Session, View], P],
    ) -> None:
        super().__init__(world, uid, label, vote)
        self._program = program
        traffic = partial(ServerTraffic, factories=recording_factories(world.history))
        self._session = Session(uid, self, Responder(self._respond), traffic)
        self.trainer: P | None = None

    @property
    def session(self) -> Session:
        return self._session

    def start_coordinator(self, size: int, servers: int) -> None:
        """Become the coordinator of a new run."""
        self.membership = MembershipStateMachine.for_coordinator(
            self.participant, size, Network(), num_servers=servers, min_agents=self.cluster.min_agents
        )
        self.carry_out(self.membership.start())

    def start(self, view: View) -> None:
        """Start to train."""
        assert self.membership is not None
        self.trainer = self._program(self, self._session, view)
        if any(member.uid == self.uid for member in view.agents):
            self.enter_view(view)
        self.carry_out(self.membership.start())
        self.trainer.start()

    @property
    def finished(self) -> bool:
        return self.trainer is not None and self.trainer.finished

    def stop_script(self) -> None:
        if self.trainer is not None:
            self.trainer.kill()

    def request_leave(self) -> None:
        if self.trainer is not None:
            self.trainer.request_leave()

    def on_dismissed(self) -> None:
        raise AssertionError(f"{self} trains, and was told to stop")

    def enter_view(self, view: View) -> None:
        self.has_model = next(member.has_model for member in view.members if member.uid == self.uid)
        super().enter_view(view)

    def carry_out(self, effects: list[Effect]) -> None:
        super().carry_out(effects)
        if self.trainer is not None and self.membership is not None and self.membership.standing.state == "outside":
            self.trainer.channel.round_status.set_waiting_place(waiting_place(self.membership.view, self.label))

    def event(self, name: str, **fields: Any) -> None:
        self.has_model |= name == "healed"
        super().event(name, **fields)

    def enter_world(self, epoch: World, rank: int) -> None:
        if self.trainer is not None:
            self.trainer.channel.round_status.clear_joining_agent()
        super().enter_world(epoch, rank)

    def announce_joining_agent(self) -> None:
        if self.trainer is not None:
            self.trainer.channel.round_status.announce_joining_agent()

    def _respond(self, response: Response) -> None:
        assert self.trainer is not None
        if isinstance(response, Failed) and response.error == RunLost.__name__:
            self.cluster.end_with_lost_partitions(self, RunLost(response.message))
        else:
            self.trainer.channel.respond(response)


class SimulatedServer(SimulatedProcess):
    """The process of a server. ``leaving`` is set when it has announced that it leaves."""

    def __init__(self, world: Cluster, uid: int, label: int, vote: Vote | None) -> None:
        super().__init__(world, uid, label, vote)
        self._session = ServerSession(uid, self, self._failed, recording_factories(world.history))
        self.leaving = False

    @property
    def session(self) -> ServerSession:
        return self._session

    def start(self, view: View) -> None:
        """Start to serve."""
        assert self.membership is not None
        if any(member.uid == self.uid for member in view.members):
            self.enter_view(view)
        else:
            self.to_session("request_to_join")
        self.carry_out(self.membership.start())

    def request_leave(self) -> None:
        if self.membership is not None and not self.leaving:  # before the run begins, all processes are needed
            self.leaving = True
            self.to_session("leave", self._go)

    def on_dismissed(self) -> None:
        self._go()

    def _go(self) -> None:
        if not self.departing:
            self.leave()

    def _failed(self, error: StrettoError) -> None:
        raise InvariantError(f"{self} cannot continue: {type(error).__name__}: {error}")
