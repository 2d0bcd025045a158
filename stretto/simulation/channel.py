"""The channel between a simulated training script and its session, in place of sockets and a second process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from torch import Tensor

from stretto.checkpoint import packing
from stretto.communicator.messages import (
    CodecState,
    FetchSetupRecord,
    GetCodecState,
    KeepSetupRecord,
    Leave,
    OpenPort,
    Request,
    Response,
    SetupRecordFetched,
)
from stretto.communicator.session import Session
from stretto.communicator.session_requests import SessionRequests
from stretto.communicator.shared_memory_path import RoundStatus
from stretto.errors import StrettoError
from stretto.hooks.messages import transfers
from stretto.membership import View
from stretto.simulation.process import TO_SESSION, TO_TRAINER, SimulatedProcess
from stretto.simulation.script_thread import ScriptThread
from stretto.transport.shared_memory import SharedMemory


def _private_memory(nbytes: int) -> SharedMemory:
    """Return zeroed memory without a file descriptor. Pages that are never touched cost nothing."""
    return SharedMemory(-1, SharedMemory.round_to_pages(nbytes))


class SimulatedPort:
    """The socket between a rank and the session. ``on_reply`` is called when there is something to receive."""

    def __init__(self, process: SimulatedProcess, requests: SessionRequests, request: OpenPort) -> None:
        self._process = process
        self._replies: list[transfers.Arrived] = []
        self._carry_out: Callable[[transfers.Request], None]
        self.on_reply: Callable[[], None] = lambda: None
        process.schedule(TO_SESSION, partial(self._open, requests, request))

    def _open(self, requests: SessionRequests, request: OpenPort) -> None:
        self._carry_out = requests.open_port(request, self._reply)

    def send(self, requests: Sequence[transfers.Request]) -> None:
        self._process.schedule(TO_SESSION, lambda: [*map(self._carry_out, requests)])

    def _reply(self, arrived: transfers.Arrived) -> None:
        self._process.schedule(TO_TRAINER, partial(self._deliver, arrived))

    def _deliver(self, arrived: transfers.Arrived) -> None:
        self._replies.append(arrived)
        self.on_reply()

    def receive(self) -> list[transfers.Arrived]:
        replies = self._replies
        self._replies = []
        return replies


class SimulatedChannel:
    """Implements :class:`stretto.communicator.channel.Channel`. Requests and responses arrive a little later, in order.

    Args:
        thread: runs the script that uses the channel.
        before_request: called in that thread with each request.
    """

    link, pid = "simulated", 0
    event_log: Path | None = None

    def __init__(
        self,
        process: SimulatedProcess,
        session: Session,
        view: View,
        thread: ScriptThread,
        before_request: Callable[[Request], None],
    ) -> None:
        self.participant, self.view = process.participant, view
        self.round_status = RoundStatus(_private_memory)
        self._process, self._session, self._thread, self._before_request = process, session, thread, before_request
        self._requests = SessionRequests(session, self.respond)
        self._responses: deque[Response] = deque()
        self._codec_state: SharedMemory | None = None
        self._script_waits = self._has_hung_up = False

    # The side of the script

    def send(self, request: Request) -> bool:
        if not self._has_hung_up:
            self._before_request(request)
            self._process.schedule(TO_SESSION, partial(self._carry_out, request))
        return True

    def receive(self) -> Response:
        while not self._responses:
            self._script_waits = True
            self._thread.wait()
        return self._responses.popleft()

    def create_memory(self, nbytes: int, number: int) -> SharedMemory:
        return self.share_memory(_private_memory(nbytes), number)

    def share_memory(self, memory: SharedMemory, number: int) -> SharedMemory:
        self._process.schedule(TO_SESSION, partial(self._requests.map_memory, number, memory))
        return memory

    def open_memory(self, fd: int, nbytes: int) -> SharedMemory:
        assert self._codec_state is not None
        return self._codec_state

    def open_port(self, request: OpenPort) -> SimulatedPort:
        return SimulatedPort(self._process, self._requests, request)

    def is_alive(self) -> bool:
        return self._process.alive

    def explain_end(self) -> StrettoError:
        raise AssertionError("a simulated session ends only together with its script")

    def hang_up(self) -> None:
        self._has_hung_up = True

    def close(self, leave: Leave | None) -> None:
        if leave is not None:
            self._process.schedule(TO_SESSION, partial(self._carry_out, leave))

    # The side of the session

    def _carry_out(self, request: Request) -> None:
        match request:
            case Leave():
                process = self._process
                self._session.leave(lambda: process.schedule(TO_SESSION, process.leave), finished=request.finished)
            case KeepSetupRecord():
                self._process.setup_record = request.data
            case FetchSetupRecord():
                self.respond(SetupRecordFetched(self._fetch_setup_record()))
            case GetCodecState():
                self.respond(CodecState(-1, len(packing.pack(self._session.state_dict(), self._allocate_codec_state))))
            case _:
                self._requests.carry_out(request)

    def _fetch_setup_record(self) -> bytes:
        """Return that of the first agent that would answer."""
        own, cluster = self._process, self._process.cluster
        assert own.membership is not None
        others = (cluster.by_uid[agent.uid] for agent in own.membership.view.agents if agent.label != own.label)
        awake = (x for x in others if x.alive and x.stopped_until <= cluster.clock.now)
        return next((x.setup_record for x in awake if cluster.network.can_reach(own.uid, x.uid)), b"")

    def _allocate_codec_state(self, nbytes: int) -> Tensor:
        self._codec_state = _private_memory(nbytes)
        return self._codec_state.bytes

    def respond(self, response: Response) -> None:
        self._process.schedule(TO_TRAINER, partial(self._deliver, response))

    def _deliver(self, response: Response) -> None:
        self._responses.append(response)
        if self._script_waits:
            self._script_waits = False
            self._thread.resume()
