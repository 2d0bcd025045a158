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
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NoReturn

import msgspec
import torch
from torch import Tensor

from stretto.checkpoint import packing
from stretto.communicator.messages import (
    DTYPES,
    LAST_RESPONSE,
    MAX_MESSAGE,
    Acknowledged,
    AskServers,
    CheckRound,
    CodecState,
    CodecStateLoaded,
    ConfigureGroup,
    Done,
    EnableSharedMemory,
    Failed,
    GetCodecState,
    GetStatistics,
    Leave,
    LoadCodecState,
    LoadState,
    MapMemory,
    MemoryReady,
    Push,
    RequestMemory,
    RequestSnapshot,
    Response,
    RoundChecked,
    SetStrategy,
    SnapshotReady,
    StartServing,
    StateLoaded,
    Statistics,
    StopServing,
    TensorLocation,
    UpdatePosition,
    decode_request,
    encode,
)
from stretto.communicator.node import Node
from stretto.communicator.options import CommunicatorOptions
from stretto.communicator.session import Session
from stretto.communicator.session.rounds import ExchangeRequest
from stretto.communicator.shared_memory_path import RoundStatus, SharedMemoryService
from stretto.core import Payload
from stretto.core.registry import parse
from stretto.core.round import RoundResult
from stretto.errors import StrettoError
from stretto.parameter_server.placement import ModelSpec
from stretto.transport.shared_memory import SharedMemory

_CHECK_INTERVAL: Final = 0.5
"""Seconds between two checks that the training process is alive."""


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
        self._node = Node(
            options,
            self._shared_memory,
            lambda context: Session(options.participant.uid, context, self),
            training_pid=training_pid,
            latest_begun_round=self._latest_begun_round,
            on_stop=lambda error: self.failed(LAST_RESPONSE, error),
        )
        self._loop, self._context, self._session = self._node.loop, self._node.context, self._node.session
        self._mapped: dict[int, SharedMemory] = {}
        self._codec_state: SharedMemory | None = None
        self._leaves = False
        self._last_push: tuple[tuple[tuple[TensorLocation, ...], ...], Sequence[Payload]] = (), []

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

    # Callbacks of the session

    def done(self, number: int, result: RoundResult | None) -> None:
        self._respond(Done(number, result))

    def failed(self, number: int, error: StrettoError) -> None:
        self._respond(Failed(number, type(error).__name__, str(error)))

    def request_snapshot(self) -> None:
        self._respond(RequestSnapshot())

    def request_memory(self, nbytes: int) -> None:
        self._respond(RequestMemory(nbytes))

    def load_state(self) -> None:
        self._respond(LoadState())

    # Requests of the training process

    def _receive_request(self, _: int) -> None:
        try:
            raw = self._socket.recv(MAX_MESSAGE)
        except ConnectionError:  # the training process ended before it had read all responses
            raw = b""
        if not raw:
            self._node.finished = True
            return
        request = decode_request(raw)
        match request:
            case ExchangeRequest():
                self._session.submit(request.with_tensors(self._tensor))
            case EnableSharedMemory():
                memory = SharedMemory.open(request.pid, request.fd, request.nbytes)
                members = self._context.mesh.world.agents.members
                self._shared_memory.serve(
                    memory, request.rank, members, self._node.fail_on_error("all-reduce in shared memory")
                )
            case MapMemory():
                memory = SharedMemory.open(self._training_pid, request.fd, request.nbytes)
                self._mapped[request.number] = memory
                self._context.shared_tensors.register(request.number, self._training_pid, request.fd, memory)
            case StartServing() | StopServing() | Push() | AskServers():
                self._use_servers(request)
            case ConfigureGroup():
                self._session.configure_group(
                    request.group, parse(request.strategy, "strategy"), request.layouts, reset=request.reset
                )
            case UpdatePosition() | SetStrategy():
                self._update_trainer(request)
            case SnapshotReady() | MemoryReady() | StateLoaded():
                self._transfer_state(request)
            case CheckRound():
                self._respond(RoundChecked(self._shared_memory.round_counts(request.round)))
            case GetCodecState() | LoadCodecState() | GetStatistics():
                self._respond(self._read_state(request))
            case Leave():
                self._leaves = True
                self._loop.unwatch(self._socket.fileno())
                self._socket.close()
                self._session.leave(lambda: self._loop.spawn(self._node.leave()), finished=request.finished)

    def _update_trainer(self, request: UpdatePosition | SetStrategy) -> None:
        """Pass on which call the training process is in, or which strategy it uses."""
        match request:
            case UpdatePosition():
                self._session.update_position(request.position)
            case SetStrategy():
                self._session.set_strategy(request.strategy)
                self._respond(Acknowledged())

    def _transfer_state(self, request: SnapshotReady | MemoryReady | StateLoaded) -> None:
        """Continue the transfer of the training state to or from another agent."""
        match request:
            case SnapshotReady():
                self._session.snapshot_ready(self._tensor(request.location))
            case MemoryReady():
                self._session.memory_ready(self._tensor(request.location))
            case StateLoaded():
                self._session.state_loaded()

    def _use_servers(self, request: StartServing | StopServing | Push | AskServers) -> None:
        """Carry out requests that concern parameter servers."""
        match request:
            case StartServing():
                values = [self._tensor(location) for location in request.values]
                self._session.start_serving(
                    msgspec.msgpack.decode(request.spec, type=ModelSpec), request.layouts, values, request.start_round
                )
            case StopServing():
                self._session.stop_serving()
            case Push():
                self._session.push(
                    request.number, request.weights, request.lease, request.hyper, self._tensors(request.parts)
                )
            case AskServers():
                self._session.ask_servers(
                    request.number, request.operation, self._tensor(request.location), request.clock
                )

    def _tensors(self, locations: tuple[tuple[TensorLocation, ...], ...]) -> Sequence[Payload]:
        """Return the tensors of a push. Without sparse embeddings they are the same at each step, so the last ones are
        kept.
        """
        if locations != self._last_push[0]:
            self._last_push = locations, [tuple(self._tensor(location) for location in bucket) for bucket in locations]
        return self._last_push[1]

    def _read_state(self, request: GetCodecState | LoadCodecState | GetStatistics) -> Response:
        match request:
            case GetCodecState():
                return self._pack_codec_state()
            case LoadCodecState():
                return self._load_codec_state(request)
        return self._statistics()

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

    def _load_codec_state(self, request: LoadCodecState) -> CodecStateLoaded:
        try:
            self._session.load_state_dicts(packing.unpack(self._tensor(request.location).clone()), request.scale)
        except StrettoError as e:
            return CodecStateLoaded(str(e))
        return CodecStateLoaded()

    def _statistics(self) -> Statistics:
        report, relayed = self._context.mesh.byte_counts(), self._context.relay.byte_counts()
        codec_cpu, dense, coded = self._session.codec_statistics
        return Statistics(
            replace(
                report,
                wire_sent=report.wire_sent + relayed[0],
                wire_received=report.wire_received + relayed[1],
                peers=self._context.mesh.peer_stats(),
                courier_cpu=time.process_time(),
                codec_cpu=codec_cpu,
                dense=dense,
                coded=coded,
            )
        )

    def _tensor(self, location: TensorLocation) -> Tensor:
        return self._mapped[location.memory].tensor(location.offset, location.numel, DTYPES[location.dtype])

    def _respond(self, response: Response) -> None:
        try:
            self._socket.send(encode(response))
        except OSError:
            self._node.finished |= not self._leaves
