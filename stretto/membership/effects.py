"""Effects: what a :class:`~stretto.membership.state_machine.MembershipStateMachine` wants to have done.

The state machine does no I/O. It returns these values, and its caller carries them out in order.
"""

from __future__ import annotations

from dataclasses import dataclass

from stretto.core.user_messages import UserMessage
from stretto.membership.messages import Message, Participant, View, Vote


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message on the control connection with ``uid``. It is lost if the connection breaks."""

    uid: int
    message: Message


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a control connection to a process. Call ``on_connected`` when it is open, or else ``on_disconnected``."""

    participant: Participant


@dataclass(frozen=True, slots=True)
class ContactLeader:
    """Open a control connection to any process that answers at the addresses for joining processes.

    Requested when all known members may be gone.
    """


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Close the control connection with ``uid`` when all messages are sent. Do not call ``on_disconnected``."""

    uid: int


@dataclass(frozen=True, slots=True)
class Freeze:
    """End all exchanges of view ``number``, then call ``report_frozen``."""

    number: int


@dataclass(frozen=True, slots=True)
class HoldAtBarrier:
    """An agent wants to join: wait before the next full synchronization, and call ``waiting_at_barrier``.

    Continue with the next view.
    """


@dataclass(frozen=True, slots=True)
class Install:
    """This process is a member of a new view."""

    view: View


@dataclass(frozen=True, slots=True)
class Removed:
    """The others continue in a view without this process. It may join again."""

    reason: str


@dataclass(frozen=True, slots=True)
class Rejected:
    """The run does not accept this process, or no longer exists."""

    reason: str


@dataclass(frozen=True, slots=True)
class ConnectTo:
    """Member ``uid`` cannot connect to this process for data. Connect to ``meeting_point``, which is ``uid`` or a
    relay.
    """

    uid: int
    meeting_point: int


@dataclass(frozen=True, slots=True)
class Deliver:
    """Another member has sent a :class:`~stretto.membership.messages.Note` with this data."""

    data: bytes


@dataclass(frozen=True, slots=True)
class StartTimer:
    """Call ``on_timer(name)`` once after ``seconds``. Timers are not canceled."""

    name: str
    seconds: float


@dataclass(frozen=True, slots=True)
class SaveVote:
    """Write the vote to disk before any of the following effects. None deletes it."""

    vote: Vote | None


@dataclass(frozen=True, slots=True)
class Suspected:
    """For the event log: a process is considered failed.

    Attributes:
        uid: The process.
        label: Its label.
        kind: What is wrong with it, a :data:`~stretto.membership.failure_detector.FailureKind`.
        reason: A description.
    """

    uid: int
    label: int
    kind: str
    reason: str


@dataclass(frozen=True, slots=True)
class Log:
    """Show a message to the user."""

    message: UserMessage | str


@dataclass(frozen=True, slots=True)
class AgentsFinished:
    """All agents have left, so no process can join any more."""


@dataclass(frozen=True, slots=True)
class StopServer:
    """All agents have left, so this server can stop."""


type Effect = (
    Send
    | Dial
    | ContactLeader
    | Disconnect
    | Freeze
    | HoldAtBarrier
    | Install
    | Removed
    | Rejected
    | ConnectTo
    | Deliver
    | StartTimer
    | SaveVote
    | Suspected
    | Log
    | AgentsFinished
    | StopServer
)
