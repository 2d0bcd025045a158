"""Messages of the membership protocol, which connects agents and their coordinator.

On the wire a message is a tagged struct in msgpack, behind its length (u32). Its length is checked before memory is
allocated, and its content is checked against its type before it is used. Nothing is unpickled.

Tags and field names are part of the protocol and of what ZooKeeper, etcd and vote files store. Where an attribute has
another name than its field, ``field(name=...)`` gives the name of the field.
"""

from __future__ import annotations

import struct
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct, field

from stretto.core.world import COORDINATOR_LABEL as COORDINATOR_LABEL
from stretto.core.world import FIRST_SERVER
from stretto.errors import ProtocolError

MAX_MESSAGE_BYTES: Final = 1 << 23
"""Size of the largest message: a :class:`View` of some thousands of agents."""
MAX_AGENTS: Final = FIRST_SERVER
MAX_BUCKETS: Final = 1 << 14

UNASSIGNED_LABEL: Final = -2
"""The label of a process that is to get the lowest free label."""
STORE_UID: Final = (1 << 31) - 1
"""The uid under which a store votes (:mod:`stretto.membership.stores`). No process has it."""

_length = struct.Struct("!I")

type Uid = Annotated[int, Meta(ge=1, lt=1 << 31)]
type Label = Annotated[int, Meta(ge=UNASSIGNED_LABEL, lt=2 * FIRST_SERVER)]
type Round = Annotated[int, Meta(ge=0)]
type ViewNumber = Annotated[int, Meta(ge=0)]
type _NumAgents = Annotated[int, Meta(ge=1, le=MAX_AGENTS)]
type _Name = Annotated[str, Meta(max_length=256)]
type _Text = Annotated[str, Meta(max_length=4096)]
type _Addresses = Annotated[tuple[_Name, ...], Meta(max_length=64)]
type _Labels = Annotated[tuple[Label, ...], Meta(max_length=2 * MAX_AGENTS)]


class _Message(Struct, frozen=True, forbid_unknown_fields=True, tag_field="kind"):
    """Base class of all messages, and of the structs in them."""


class Participant(_Message, frozen=True, tag="seat"):
    """A process in a membership view.

    Attributes:
        uid: Identifies the process. A restarted process gets a new one.
        label: Number of the agent or server in the launch, or :data:`COORDINATOR_LABEL`.
        host: Identifies the machine.
        pid: Process id.
        addresses: Where other agents connect to exchange tensors.
        control_addresses: Where others connect for the membership protocol.
        has_model: Whether the process has the current state of the model. A joining agent receives it first.
        is_server: Whether the process is a parameter server. Servers need no model and do not train.
    """

    uid: Uid
    label: Label
    host: _Name
    pid: Annotated[int, Meta(ge=0)]
    addresses: _Addresses
    control_addresses: _Addresses = field(name="control")
    has_model: bool = field(default=True, name="healed")
    is_server: bool = field(default=False, name="serves")


class Report(_Message, frozen=True, tag="report"):
    """How far a member of a frozen view has come.

    Servers have no rounds; theirs is always 0.

    Attributes:
        uid: The member.
        round: The first exchange round that it has not finished.
        round_started: Whether its training process has begun this round.
        finished_buckets: One byte for each bucket of this round: whether the member has its result.
        at_barrier: Whether this round has begun, and is the first one since a batch was drawn.
        has_model: See :class:`Participant`.
        setup_checksum: Checksum of what was passed to ``prepare()``.
        delay: Network latency in seconds, as this view has agreed on. The next view takes that of its first member.
        rate: Network bandwidth in bytes per second, likewise.
        first_round: The first round that the member takes part in. It has no results of earlier ones.
        strategy: The strategy that its training process uses.
    """

    uid: Uid
    round: Round
    round_started: bool = field(name="begun")
    finished_buckets: Annotated[bytes, Meta(max_length=MAX_BUCKETS)] = field(name="done")
    at_barrier: bool = field(name="fence")
    has_model: bool = field(name="healed")
    setup_checksum: _Name = field(name="brought")
    delay: Annotated[float, Meta(ge=0)] = 50e-6
    rate: Annotated[float, Meta(gt=0)] = 1e9
    first_round: Round = field(default=0, name="since")
    strategy: _Text = ""


class View(_Message, frozen=True, tag="view"):
    """A membership view: the list of processes that take part, and what follows from it.

    Attributes:
        number: Views are numbered in the order in which they are decided.
        members: The agents by rank, then the servers.
        voters: The processes that decide on the next view.
        leader: The process that proposes the next view.
        reports: The reports of the members that stay from the previous view.
        join_round: The first exchange round that joining agents (without ``has_model``) take part in.
        reason: Why the view has changed.
        delay: Network latency in seconds.
        rate: Network bandwidth in bytes per second.
        coordinator: The coordinator, as long as it takes part.
    """

    number: ViewNumber
    members: Annotated[tuple[Participant, ...], Meta(max_length=MAX_AGENTS)] = field(name="seats")
    voters: Annotated[tuple[Uid, ...], Meta(max_length=MAX_AGENTS)]
    leader: Uid
    reports: Annotated[tuple[Report, ...], Meta(max_length=MAX_AGENTS)]
    join_round: Round = field(name="entry")
    reason: _Text = field(name="why")
    delay: Annotated[float, Meta(ge=0)]
    rate: Annotated[float, Meta(gt=0)]
    coordinator: Participant | None = field(default=None, name="founder")

    @property
    def agents(self) -> tuple[Participant, ...]:
        """The members that train, by rank."""
        return tuple(member for member in self.members if not member.is_server)

    @property
    def agent_reports(self) -> tuple[Report, ...]:
        """The reports of agents, without those of servers."""
        servers = {member.uid for member in self.members if member.is_server}
        return tuple(report for report in self.reports if report.uid not in servers)


class Ballot(_Message, frozen=True, tag="ballot", order=True):
    """The number of a Paxos proposal. Later ones are greater; ``uid`` makes those of different proposers unequal."""

    turn: Annotated[int, Meta(ge=0)]
    uid: Uid


class Vote(_Message, frozen=True, tag="vote"):
    """What a voter has promised and accepted in the decision on one view.

    A restarted process hands in the vote of its predecessor.

    Attributes:
        uid: The voter.
        number: The number of the view that is decided on.
        promised: The highest ballot that the voter has promised to respect.
        accepted: The ballot of the view that it has accepted.
        view: The view that it has accepted.
        base: In a saved vote, the view before. It is decided, and other processes may not know it yet.
    """

    uid: Uid
    number: ViewNumber
    promised: Ballot | None
    accepted: Ballot | None
    view: View | None
    base: View | None = None


class Hello(_Message, frozen=True, tag="hello"):
    """The first message on a control connection.

    Attributes:
        participant: The sender.
        num_agents: The number of agents that the sender expects in the first view.
        view_number: The latest view that the sender knows; 0 for none.
        vote: The vote of its predecessor, if there is one.
        leads: Whether the sender leads a training that can continue.
    """

    participant: Participant = field(name="seat")
    num_agents: _NumAgents = field(name="size")
    view_number: ViewNumber = field(name="view")
    vote: Vote | None = None
    leads: bool = False


class Waiting(_Message, frozen=True, tag="waiting"):
    """From the coordinator: these labels are still missing. Processes without a label count as the lowest free ones.

    ``refused`` says which process was refused last, and why. It may be one of the missing.
    """

    missing: _Labels
    refused: _Text = ""


class Denied(_Message, frozen=True, tag="denied"):
    """The receiver may not join the run."""

    reason: _Text = field(name="why")


class Assigned(_Message, frozen=True, tag="assigned"):
    """From the leader, before the view: the label of a process that joins a training, and has brought none."""

    label: Label


class Redirect(_Message, frozen=True, tag="elsewhere"):
    """The sender is not the leader; this process is."""

    leader: Participant


class Ready(_Message, frozen=True, tag="ready"):
    """From a joining agent: it has reached its first full synchronization and can join.

    ``setup_checksum`` is a checksum of what was passed to ``prepare()``.
    """

    setup_checksum: _Name = field(name="brought")


class HoldBarrier(_Message, frozen=True, tag="expect"):
    """From the leader: an agent wants to join. Wait before the next full synchronization, and send BarrierHeld."""


class BarrierHeld(_Message, frozen=True, tag="fence"):
    """From a member: it waits before the full synchronization in ``round`` until the view changes."""

    round: Round


class RequestView(_Message, frozen=True, tag="renew"):
    """From a member: a new view with the same members is needed, since what the sender holds or does has changed."""

    reason: _Text = field(name="why")


class Suspect(_Message, frozen=True, tag="suspect"):
    """From a member: it has lost the connection to another member."""

    uid: Uid
    reason: _Text = field(name="why")


class RequestConnection(_Message, frozen=True, tag="call"):
    """From a member that cannot connect to another one for data, and asks that one to connect instead.

    Attributes:
        uid: The member that is to connect.
        requester: The member that asks.
        meeting_point: Where to connect to: the requester, or a member that can relay between the two.
    """

    uid: Uid
    requester: Uid = field(name="by")
    meeting_point: Uid = field(name="at")


class Note(_Message, frozen=True, tag="note"):
    """Bytes for member ``uid`` that mean nothing to the membership. They are lost if the leader changes meanwhile."""

    uid: Uid
    data: bytes


class Leave(_Message, frozen=True, tag="leave"):
    """The sender has finished and leaves.

    ``vote`` is its vote, which the leader casts from now on. So a process that has left is not missed in a majority.
    ``is_stopped``: it leaves in the middle of its script, for example on a signal.
    ``votes_of_leavers``: the sender has led until now, and has cast these votes of members that left before it.
    ``view``: the number of the sender's view. If it has no vote to give, another process may have its vote on the next.
    """

    vote: Vote | None = None
    is_stopped: bool = False
    votes_of_leavers: Annotated[tuple[Vote, ...], Meta(max_length=MAX_AGENTS)] = ()
    view: ViewNumber = 0


class Heartbeat(_Message, frozen=True, tag="pulse"):
    """The sender is alive.

    Attributes:
        number: Counts the heartbeats.
        state: State of its training process, a letter as in ``/proc/PID/stat``: R, S, D, T, ...
        round: The latest exchange round that its training process has begun.
        run_round: The latest one that it or any process connected to it has begun. The leader knows them all.
    """

    number: Annotated[int, Meta(ge=0)]
    state: Annotated[str, Meta(max_length=1)] = "R"
    round: Round = 0
    run_round: Round = 0


class Prepare(_Message, frozen=True, tag="prepare"):
    """Paxos phase 1a. Also asks members to freeze view ``base`` and to report. View ``base.number + 1`` is next."""

    base: View
    ballot: Ballot


class Promise(_Message, frozen=True, tag="promise"):
    """Paxos phase 1b, the answer to :class:`Prepare`. Members and joining agents add their ``report``."""

    number: ViewNumber
    ballot: Ballot
    vote: Vote | None
    report: Report | None


class Nack(_Message, frozen=True, tag="nack"):
    """The sender has promised a higher ballot to another proposer."""

    number: ViewNumber
    promised: Ballot


class Propose(_Message, frozen=True, tag="propose"):
    """Paxos phase 2a: accept this view."""

    ballot: Ballot
    view: View


class Accepted(_Message, frozen=True, tag="accepted"):
    """Paxos phase 2b: the sender has accepted the view of this ballot."""

    number: ViewNumber
    ballot: Ballot


class Decide(_Message, frozen=True, tag="decide"):
    """This view is decided."""

    view: View


class RunFinished(_Message, frozen=True, tag="finished"):
    """All agents have left, so servers can stop."""


type Message = (
    Hello
    | Waiting
    | Denied
    | Assigned
    | Redirect
    | Ready
    | HoldBarrier
    | BarrierHeld
    | RequestView
    | Suspect
    | RequestConnection
    | Note
    | Leave
    | Heartbeat
    | Prepare
    | Promise
    | Nack
    | Propose
    | Accepted
    | Decide
    | RunFinished
)

_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)
_encoder = msgspec.msgpack.Encoder()


def encode(message: Message) -> bytes:
    """Returns the bytes of a message, with its length in front."""
    body = _encoder.encode(message)
    return _length.pack(len(body)) + body


class Decoder:
    """Converts received bytes to messages. Does no I/O, and buffers at most one incomplete message."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()

    @property
    def bytes_missing(self) -> int:
        """How many bytes the incomplete message lacks, its length first. Read no more to read nothing beyond it."""
        if len(self._buffer) < _length.size:
            return _length.size - len(self._buffer)
        return _length.size + self._message_length() - len(self._buffer)

    def feed(self, data: bytes) -> list[Message]:
        """Returns the messages that ``data`` completes, in order.

        Raises:
            ProtocolError: A message is too long, or is none of this protocol.
        """
        messages: list[Message] = []
        self._buffer += data
        while len(self._buffer) >= _length.size:
            end = _length.size + self._message_length()
            if len(self._buffer) < end:
                break
            messages.append(_decode(bytes(self._buffer[_length.size : end])))
            del self._buffer[:end]
        return messages

    def _message_length(self) -> int:
        (length,) = _length.unpack_from(self._buffer)
        if not 0 < length <= self._max_bytes:
            raise ProtocolError(f"received a message with a length of {length} bytes; the maximum is {self._max_bytes}")
        return int(length)


def _decode(body: bytes) -> Message:
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, RecursionError, ValueError) as e:
        raise ProtocolError(f"received {len(body)} bytes that are not a valid message: {e}") from e
