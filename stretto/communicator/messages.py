"""Messages between a training process and its communicator process.

Each is one msgpack struct in one datagram of a socket pair. Requests go to the communicator, responses come back.
"""

from __future__ import annotations

from typing import Final

import msgspec
import torch

from stretto.communicator.session import TrainerPosition
from stretto.communicator.session.checkpoint_transfer import TransferPlan
from stretto.communicator.session.rounds import ExchangeRequest
from stretto.core.round import BucketLayout, RoundResult
from stretto.transport.report import Report

MAX_MESSAGE: Final = 1 << 20
"""Bytes of the longest message."""


class MapMemory(msgspec.Struct, tag=True, frozen=True):
    """Map shared memory of the training process as memory ``number``; it may replace an earlier one."""

    fd: int
    nbytes: int
    number: int


class ConfigureGroup(msgspec.Struct, tag=True, frozen=True):
    """Exchange the buckets of ``group``, laid out as ``layouts`` say, by ``strategy``.

    ``reset``: forget the state of their codecs.
    """

    group: int
    strategy: str
    layouts: tuple[BucketLayout, ...] = ()
    reset: bool = False


class SetStrategy(msgspec.Struct, tag=True, frozen=True):
    """The training process uses this strategy from its next round on."""

    strategy: str


class TensorLocation(msgspec.Struct, tag=True, frozen=True):
    """Where a tensor lies: from byte ``offset`` on in memory ``memory`` (see :class:`MapMemory`)."""

    memory: int
    offset: int
    numel: int
    dtype: str


class StartServing(msgspec.Struct, tag=True, frozen=True):
    """Let parameter servers hold these parameters.

    Attributes:
        spec: a packed :class:`~stretto.parameter_server.placement.ModelSpec`.
        layouts: what is in each bucket.
        values: where the values of each bucket are written.
        start_round: the last round before this request; 0 if the servers held the parameters already.
    """

    spec: bytes
    layouts: tuple[BucketLayout, ...]
    values: tuple[TensorLocation, ...]
    start_round: int = 0


class StopServing(msgspec.Struct, tag=True, frozen=True):
    """Servers no longer hold any parameters."""


class Push(msgspec.Struct, tag=True, frozen=True):
    """Push gradients, by bucket; see :meth:`stretto.communicator.session.Session.push`."""

    number: int
    weights: tuple[float, ...]
    lease: int
    hyper: tuple[float, ...]
    parts: tuple[tuple[TensorLocation, ...], ...]


class StartTransfer(msgspec.Struct, tag=True, frozen=True):
    """Send and receive own states for a checkpoint; see :mod:`stretto.communicator.session.checkpoint_transfer`."""

    number: int
    plan: TransferPlan
    location: TensorLocation


class OpenPort(msgspec.Struct, tag=True, frozen=True):
    """Serve a rank of ``stretto join`` on the socket that comes with this request. See ``RankPort``."""

    number: int
    location: TensorLocation
    is_local: bool


class RevokePlan(msgspec.Struct, tag=True, frozen=True):
    """End this plan for all-reduces, and tell the agents with these labels."""

    plan: int
    labels: tuple[int, ...]


class HurryTransfer(msgspec.Struct, tag=True, frozen=True):
    """The training process waits for that transfer."""


class UpdatePosition(msgspec.Struct, tag=True, frozen=True):
    """Report which call the training process is in."""

    position: TrainerPosition


class AskServers(msgspec.Struct, tag=True, frozen=True):
    """Send a request to parameter servers; see :meth:`stretto.communicator.session.Session.ask_servers`."""

    number: int
    operation: str
    location: TensorLocation
    clock: int


class EnableSharedMemory(msgspec.Struct, tag=True, frozen=True):
    """The training process is about to use this memory of process ``pid`` for its all-reduce."""

    pid: int
    fd: int
    nbytes: int
    rank: int


class SnapshotReady(msgspec.Struct, tag=True, frozen=True):
    """The state of the training process is at this location."""

    location: TensorLocation


class MemoryReady(msgspec.Struct, tag=True, frozen=True):
    """The state of another agent can be written to this location."""

    location: TensorLocation


class StateLoaded(msgspec.Struct, tag=True, frozen=True):
    """The training process has loaded the state."""


class CheckRound(msgspec.Struct, tag=True, frozen=True):
    """The training process has finished this round itself, but the world has ended: does the round count?"""

    round: int


class GetCodecState(msgspec.Struct, tag=True, frozen=True):
    """Return the state of the codecs."""


class LoadCodecState(msgspec.Struct, tag=True, frozen=True):
    """Load the codec state of one agent or several; ``scale``: how many agents there are now for each of those."""

    location: TensorLocation
    scale: float


class GetStatistics(msgspec.Struct, tag=True, frozen=True):
    """Return the counters."""


class Track(msgspec.Struct, tag=True, frozen=True):
    """Pass this line of the event log on to the trackers."""

    line: bytes


class KeepSetupRecord(msgspec.Struct, tag=True, frozen=True):
    """Keep these bytes for agents that start later."""

    data: bytes


class FetchSetupRecord(msgspec.Struct, tag=True, frozen=True):
    """Ask the other agents for the bytes that they keep."""


class Leave(msgspec.Struct, tag=True, frozen=True):
    """The training process leaves the run on purpose. ``finished``: its training loop has ended."""

    finished: bool = False


class Done(msgspec.Struct, tag=True, frozen=True):
    number: int
    result: RoundResult | None = None


LAST_RESPONSE: Final = 0
"""Number of a :class:`Failed` that belongs to no request: it says why the communicator ends."""


class Failed(msgspec.Struct, tag=True, frozen=True):
    number: int
    error: str
    message: str


class RequestSnapshot(msgspec.Struct, tag=True, frozen=True):
    """An agent that joins needs the current state: write it to shared memory and reply with its location."""


class RequestMemory(msgspec.Struct, tag=True, frozen=True):
    """Provide ``nbytes`` of memory for the state of another agent."""

    nbytes: int


class LoadState(msgspec.Struct, tag=True, frozen=True):
    """The state has arrived in that memory: load it."""


class RoundChecked(msgspec.Struct, tag=True, frozen=True):
    """Whether the round was finished before the world ended, so that it counts."""

    yes: bool


class Acknowledged(msgspec.Struct, tag=True, frozen=True):
    """The request before this one is done."""


class CodecState(msgspec.Struct, tag=True, frozen=True):
    """The packed state is in this memory of the communicator, which stays valid until the next such request."""

    fd: int
    nbytes: int


class CodecStateLoaded(msgspec.Struct, tag=True, frozen=True):
    """The codec state is loaded, or, if ``why`` is not empty, why that is impossible."""

    why: str = ""


class SetupRecordFetched(msgspec.Struct, tag=True, frozen=True):
    """The bytes that another agent keeps; empty if none has answered."""

    data: bytes


class Statistics(msgspec.Struct, tag=True, frozen=True):
    """What the communicator process has counted."""

    report: Report
    shared_bytes: int = 0


type Request = (
    MapMemory
    | ConfigureGroup
    | SetStrategy
    | ExchangeRequest[TensorLocation]
    | StartServing
    | StopServing
    | Push
    | AskServers
    | StartTransfer
    | HurryTransfer
    | OpenPort
    | RevokePlan
    | UpdatePosition
    | EnableSharedMemory
    | SnapshotReady
    | MemoryReady
    | StateLoaded
    | CheckRound
    | GetCodecState
    | LoadCodecState
    | GetStatistics
    | Track
    | KeepSetupRecord
    | FetchSetupRecord
    | Leave
)
type Response = (
    Done
    | Failed
    | RequestSnapshot
    | RequestMemory
    | LoadState
    | Acknowledged
    | RoundChecked
    | CodecState
    | CodecStateLoaded
    | SetupRecordFetched
    | Statistics
)
encode = msgspec.msgpack.Encoder().encode
decode_request = msgspec.msgpack.Decoder(Request).decode
decode_answer = msgspec.msgpack.Decoder(Response).decode
DTYPES = {
    str(d).removeprefix("torch."): d
    for d in (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.uint8, torch.int64)
}
