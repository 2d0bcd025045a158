"""The communicator process: it receives requests, runs the exchanges and sends the results back.

Its main thread runs an event loop with all connections. A second thread takes part in the membership protocol.
"""

from __future__ import annotations

import gc
import os
import select
import socket
import time
import traceback
from dataclasses import replace
from functools import partial
from typing import Final, NoReturn

import torch
from torch import Tensor

from stretto.checkpoint import packing
from stretto.communicator.messages import (
    LAST_RESPONSE,
    MAX_MESSAGE,
    CheckRound,
    CodecState,
    ConfigureGroup,
    EnableSharedMemory,
    FetchSetupRecord,
    GetCodecState,
    GetStatistics,
    KeepSetupRecord,
    Leave,
    MapMemory,
    OpenPort,
    Request,
    Response,
    RoundChecked,
    SetupRecordFetched,
    Statistics,
    Track,
    decode_request,
    encode,
)
from stretto.communicator.node import Node
from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.rank_sockets import RankSocket
from stretto.communicator.session import Session
from stretto.communicator.session.rounds import ExchangeRequest
from stretto.communicator.session_requests import Responder, SessionRequests
from stretto.communicator.shared_memory_path import RoundStatus, SharedMemoryService
from stretto.core.allocator import release_freed_memory
from stretto.transport.shared_memory import SharedMemory

_CHECK_INTERVAL: Final = 0.5
"""Seconds between two checks that the training process is alive."""
_LAST_METRICS_SECONDS: Final = {True: 10.0, False: 1.0}
"""By whether the training has ended. If it has not, the other agents may wait for this one meanwhile."""


def run_communicator(
    options: CommunicatorOptions, sock: socket.socket, training_pid: int, status: RoundStatus
) -> NoReturn:
    """Run the communicator in this forked child, and end the process.

    It ignores signals, which are for the user's script (:mod:`stretto.core.signals`).
    """
    code = 1
    try:
        gc.freeze()  # the file objects copied by the fork are closed below; collecting them would close others' files
        _close_inherited_files({0, 1, 2, sock.fileno(), *(s.fileno() for s in options.sockets)})
        torch.set_num_threads(1)
        torch.set_default_device(None)  # (the script's may be a GPU)
        _CommunicatorProcess(options, sock, training_pid, status).run()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)


def _close_inherited_files(keep: set[int]) -> None:
    """Close the files of the training process that the fork has copied. Mapped memory stays mapped."""
    for name in os.listdir("/proc/self/fd"):
        fd = int(name)
        if fd not in keep:
            try:
                os.close(fd)
            except OSError:
                continue


class _CommunicatorProcess:
    """State of the communicator process: its node with the session, and the memory that the training process has
    shared.
    """

    def __init__(
        self, options: CommunicatorOptions, sock: socket.socket, training_pid: int, status: RoundStatus
    ) -> None:
        self._socket, self._training_pid = sock, training_pid
        self._shared_memory = SharedMemoryService(status)
        responder = Responder(self._respond)
        self._node = Node(
            options,
            self._shared_memory,
            lambda context: Session(options.participant.uid, context, responder),
            training_pid=training_pid,
            latest_begun_round=self._latest_begun_round,
            status=status,
            on_stop=lambda error: responder.failed(LAST_RESPONSE, error),
        )
        self._loop, self._context, self._session = self._node.loop, self._node.context, self._node.session
        self._requests = SessionRequests(self._session, self._respond)
        self._codec_state: SharedMemory | None = None
        self._leaves = False

    def run(self) -> None:
        self._loop.watch(self._socket.fileno(), select.EPOLLIN, self._receive_request)
        self._loop.spawn(self._watch_trainer())
        self._node.run()

    async def _watch_trainer(self) -> None:
        """End this process when the training process has died.

        The end of the socket is not enough: children of the training process may hold their copy of it open.
        """
        while not (self._node.finished or self._leaves):
            self._node.finished = os.getppid() != self._training_pid
            await self._loop.sleep(_CHECK_INTERVAL)

    def _latest_begun_round(self) -> int:
        """The latest round that the training process has begun. Called in the membership thread."""
        return max(self._session.latest_begun_round, self._shared_memory.latest_begun_round)

    # Requests of the training process

    def _receive_request(self, _events: int) -> None:
        try:
            raw, descriptors, _, _ = socket.recv_fds(self._socket, MAX_MESSAGE, 1)
        except ConnectionError:  # the training process ended before it had read all responses
            raw = b""
        if not raw:
            self._node.finished = True
            return
        self._carry_out(decode_request(raw), descriptors)

    def _carry_out(self, request: Request, descriptors: list[int]) -> None:
        match request:
            case ExchangeRequest():  # (first, since most requests are exchanges)
                self._requests.carry_out(request)
            case EnableSharedMemory():
                memory = SharedMemory.open(request.pid, request.fd, request.nbytes)
                members = self._context.mesh.world.agents.members
                self._shared_memory.serve(
                    memory, request.rank, members, self._node.fail_on_error("all-reduce in shared memory")
                )
            case MapMemory():
                memory = SharedMemory.open(self._training_pid, request.fd, request.nbytes)
                self._requests.map_memory(request.number, memory)
                self._context.shared_tensors.register(request.number, self._training_pid, request.fd, memory)
            case OpenPort():
                RankSocket(self._loop, descriptors[0], request, self._requests)
            case ConfigureGroup():
                self._requests.carry_out(request)
                release_freed_memory()  # (that of the first weights, or of the last strategy)
            case CheckRound():
                self._respond(RoundChecked(self._shared_memory.round_counts(request.round)))
            case GetCodecState():
                self._respond(self._pack_codec_state())
            case GetStatistics():
                self._respond(self._statistics())
            case KeepSetupRecord() | FetchSetupRecord() | Track():
                self._pass_to_node(request)
            case Leave():
                self._leaves = True
                self._loop.unwatch(self._socket.fileno())
                self._socket.close()
                self._leave(request, time.monotonic() + _LAST_METRICS_SECONDS[request.finished])
            case _:
                self._requests.carry_out(request)

    def _leave(self, request: Leave, deadline: float) -> None:
        """Leave the run. The agent that writes to the trackers first waits a moment for the last values of others."""
        if self._node.trackers is None or self._node.trackers.has_heard_all or time.monotonic() > deadline:
            leave = partial(self._node.leave, is_stopped=not request.finished)
            self._session.leave(lambda: self._loop.spawn(leave()), finished=request.finished)
        else:
            self._loop.sleep(0.02).add_done_callback(lambda _: self._leave(request, deadline))

    def _pass_to_node(self, request: KeepSetupRecord | FetchSetupRecord | Track) -> None:
        """Carry out a request whose data travel as notes of the membership."""
        match request:
            case KeepSetupRecord():
                self._node.setup_record.data = request.data
            case FetchSetupRecord():
                self._node.fetch_setup_record(lambda data: self._respond(SetupRecordFetched(data)))
            case Track():
                assert self._node.trackers is not None
                self._node.trackers.add(request.line)

    def _pack_codec_state(self) -> CodecState:
        if self._codec_state is not None:
            self._codec_state.close()
        memory: list[SharedMemory] = []

        def allocate(nbytes: int) -> Tensor:
            memory.append(SharedMemory.create(nbytes))
            return memory[0].bytes

        used = packing.pack(self._session.state_dict(), allocate)
        self._codec_state = memory[0]
        return CodecState(memory[0].fd, used.numel())

    def _statistics(self) -> Statistics:
        report, relayed = self._context.mesh.byte_counts(), self._node.relayed_bytes()
        codec_cpu, dense, coded = self._session.codec_statistics
        return Statistics(
            replace(
                report,
                wire_sent=report.wire_sent + relayed[0],
                wire_received=report.wire_received + relayed[1],
                peers=self._context.mesh.peer_stats(),
                communicator_cpu=time.process_time(),
                codec_cpu=codec_cpu,
                dense=dense,
                coded=coded,
            ),
            self._context.shared_bytes,
        )

    def _respond(self, response: Response) -> None:
        try:
            self._socket.send(encode(response))
        except OSError:
            self._node.finished |= not self._leaves
