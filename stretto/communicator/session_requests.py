"""Passes the requests of a training process to its session, and the answers of the session back."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from torch import Tensor

from stretto.checkpoint import packing
from stretto.communicator.messages import (
    DTYPES,
    Acknowledged,
    AskServers,
    CodecStateLoaded,
    ConfigureGroup,
    Done,
    Failed,
    HurryTransfer,
    LoadCodecState,
    LoadState,
    MemoryReady,
    OpenPort,
    Push,
    Request,
    RequestMemory,
    RequestSnapshot,
    Response,
    RevokePlan,
    SetStrategy,
    SnapshotReady,
    StartServing,
    StartTransfer,
    StateLoaded,
    StopServing,
    TensorLocation,
    UpdatePosition,
)
from stretto.communicator.session import Session
from stretto.communicator.session.gradient_transfers import RankPort
from stretto.communicator.session.rounds import ExchangeRequest
from stretto.core import Payload
from stretto.core.registry import parse
from stretto.core.round import RoundResult
from stretto.errors import StrettoError
from stretto.hooks.messages.transfers import Arrived
from stretto.hooks.messages.transfers import Request as RankRequest
from stretto.transport.shared_memory import SharedMemory


class Responder:
    """Turns the callbacks of a session (:class:`stretto.communicator.session.TrainerCallbacks`) into responses."""

    def __init__(self, respond: Callable[[Response], None]) -> None:
        self._respond = respond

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


class SessionRequests:
    """Carries out the requests that concern only the session, in the memory that the training process has shared."""

    def __init__(self, session: Session, respond: Callable[[Response], None]) -> None:
        self._session, self._respond = session, respond
        self._mapped: dict[int, SharedMemory] = {}
        self._last_push: tuple[tuple[tuple[TensorLocation, ...], ...], Sequence[Payload]] = (), []

    def map_memory(self, number: int, memory: SharedMemory) -> None:
        """Requests refer to this memory by this number from now on."""
        self._mapped[number] = memory

    def open_port(self, request: OpenPort, reply: Callable[[Arrived], None]) -> Callable[[RankRequest], None]:
        """Return what carries out the requests of a rank."""
        port = RankPort(request.number, self._tensor(request.location), reply, is_local=request.is_local)
        return partial(self._session.gradient_transfers.carry_out, port)

    def carry_out(self, request: Request) -> None:
        session = self._session
        match request:
            case ExchangeRequest():
                session.submit(request.with_tensors(self._tensor))
            case UpdatePosition():
                session.update_position(request.position)
            case Push():
                session.push(
                    request.number, request.weights, request.lease, request.hyper, self._tensors(request.parts)
                )
            case AskServers():
                session.ask_servers(request.number, request.operation, self._tensor(request.location), request.clock)
            case StartTransfer():
                session.start_transfer(request.number, request.plan, self._tensor(request.location))
            case HurryTransfer():
                session.hurry_transfer()
            case RevokePlan():
                session.gradient_transfers.revoke(request.plan, request.labels)
            case SnapshotReady():
                session.snapshot_ready(self._tensor(request.location))
            case MemoryReady():
                session.memory_ready(self._tensor(request.location))
            case StateLoaded():
                session.state_loaded()
            case _:
                self._configure(request)

    def _configure(self, request: Request) -> None:
        session = self._session
        match request:
            case ConfigureGroup():
                strategy = parse(request.strategy, "strategy")
                session.configure_group(request.group, strategy, request.layouts, reset=request.reset)
            case SetStrategy():
                session.set_strategy(request.strategy)
                self._respond(Acknowledged())
            case StartServing():
                values = [self._tensor(location) for location in request.values]
                session.start_serving(request.spec, request.layouts, values, request.start_round)
            case StopServing():
                session.stop_serving()
            case LoadCodecState():
                self._respond(self._load_codec_state(request))
            case _:
                raise TypeError(f"{type(request).__name__} is no request to a session")

    def _load_codec_state(self, request: LoadCodecState) -> CodecStateLoaded:
        try:
            self._session.load_state_dicts(packing.unpack(self._tensor(request.location).clone()), request.scale)
        except StrettoError as e:
            return CodecStateLoaded(str(e))
        return CodecStateLoaded()

    def _tensors(self, locations: tuple[tuple[TensorLocation, ...], ...]) -> Sequence[Payload]:
        """Return the tensors of a push. Without sparse embeddings they are the same at each step, so they are kept."""
        if locations != self._last_push[0]:
            self._last_push = locations, [tuple(self._tensor(location) for location in bucket) for bucket in locations]
        return self._last_push[1]

    def _tensor(self, location: TensorLocation) -> Tensor:
        return self._mapped[location.memory].tensor(location.offset, location.numel, DTYPES[location.dtype])
