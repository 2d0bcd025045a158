"""The state of the membership state machine, and queries on it."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from stretto.core.words import own_words
from stretto.membership.effects import Disconnect, Effect, Log, Send, StartTimer, Suspected
from stretto.membership.failure_detector import BrokenPairs
from stretto.membership.messages import (
    COORDINATOR_LABEL,
    STORE_UID,
    UNASSIGNED_LABEL,
    Ballot,
    Denied,
    Hello,
    Message,
    Participant,
    Report,
    View,
    Vote,
)
from stretto.membership.next_view import process_name
from stretto.membership.paxos import Proposal, empty_vote
from stretto.membership.rendezvous import Rendezvous
from stretto.membership.standing import Standing

NO_BALLOT: Final = Ballot(0, 1)
MIN_RETRY_DELAY: Final = 0.25
STUCK_DELAY: Final = 2.0
"""Seconds after which an undecided proposal is reported to the user."""
RUN_IS_OVER: Final = "the run is over: all its agents have finished; start a new one"
NOBODY_CAME: Final = "no other agent has come"
"""The beginning of the reason why an agent is rejected that has waited alone."""
LEFT: Final = "it left"
"""The reason for suspecting a member that has finished. It is no failure."""


def first_round_of(view: View) -> int:
    """Returns the first exchange round of an agent that joins with ``view``."""
    return 0 if view.number <= 1 else view.join_round


class MembershipState:
    """The state that all parts of :class:`~stretto.membership.state_machine.MembershipStateMachine` share.

    Attributes:
        uid: The uid of this process.
        participant: This process, as the others know it.
        view: The latest view that this process knows. It need not be a member.
    """

    def __init__(
        self, participant: Participant, view: View, num_agents: int, vote: Vote | None, min_agents: int | None
    ) -> None:
        self.uid = participant.uid
        self.participant = participant
        self.view = view
        self._num_agents = num_agents
        self._min_agents = min_agents
        # Labels of processes whose votes are not needed, because the launcher has given them up.
        self._given_up: frozenset[int] = frozenset()
        # Only in a coordinator, before the first view.
        self._rendezvous: Rendezvous | None = None
        self._effects: list[Effect] = []
        # Timers that are running.
        self._timers: set[str] = set()

        # -- Other processes, by uid
        self._participants: dict[int, Participant] = {member.uid: member for member in view.members}
        self._connected: set[int] = set()
        # Connected processes that have received a Hello from this one.
        self._hello_sent: set[int] = set()
        # Members that are considered failed, with the reason.
        self._suspected: dict[int, str] = {}
        # Hello messages that are not answered yet.
        self._hellos: dict[int, Hello] = {}
        # Joining agents that have reached a full synchronization, with the checksum of their setup.
        self._ready_to_join: dict[int, str] = {}
        # Members that have finished.
        self._left: set[int] = set()
        # Those of them that have left in the middle of their script.
        self._stopped: set[int] = set()
        self._broken_pairs = BrokenPairs()

        # -- Connection to the leader
        # The process that this one treats as the leader: itself, or one that it is or gets connected to. 0 for none.

        self._leader = 0
        # A process that was named as the leader, and is tried first.
        self._suggested_leader = 0
        self._waiting_to_retry = False
        self._redirects = 0
        self._retry_delay = MIN_RETRY_DELAY
        self._seconds_alone = 0.0

        # -- Votes
        # The vote of this process, or of its predecessor.
        self._vote = vote
        # Votes of failed processes, by the uid of the restarted process that casts them.
        self._predecessor_votes: dict[int, Vote] = {}
        # Votes of processes that have left. The leader casts them.
        self._votes_of_leavers: dict[int, Vote] = {}
        # Voters whose votes this process has cast, and has handed over to the next leader.
        self._handed_over: set[int] = set()
        # For processes that have left, the view number that their last vote was about.
        self._last_vote_numbers: dict[int, int] = {}
        self._has_left = False

        # -- Reported by the communicator of this process
        self._setup_checksum: str | None = None
        self._lost_peers: dict[int, str] = {}
        self._leaving = False
        # The round of the full synchronization before which this process waits.
        self._held_round: int | None = None
        # Why this process has requested a new view.
        self._view_request = ""

        # -- Change from this view to the next
        # Whether this process has been asked to wait before the next full synchronization.
        self._holds_barrier = False
        # Whether this process, as the leader, has asked the members to do so.
        self._hold_requested = False
        self._frozen = False
        self._report: Report | None = None
        self._first_round = first_round_of(view)
        # The latest Prepare message: its sender and ballot.
        self._prepared_by: tuple[int, Ballot] | None = None
        self._change_reason = ""
        self._highest_ballot = NO_BALLOT
        self._proposal: Proposal | None = None
        self._backing_off = False
        self._stuck_delay = STUCK_DELAY
        self._probe_index = 0
        self._agents_finished = False
        self._stopped_servers: set[int] = set()

    @property
    def hello(self) -> Hello:
        """The first message on a control connection that this process opens now."""
        vote = replace(self._vote, base=self.view) if self._vote is not None and self._votes_for_predecessor else None
        leads = self.is_member and self.view.leader == self.uid and self._proposal is None
        return Hello(self.participant, self._num_agents, self.view.number, vote, leads)

    @property
    def is_member(self) -> bool:
        """Whether this process is a member of the view."""
        return self.uid in self._member_uids

    @property
    def standing(self) -> Standing:
        """What the launcher knows about this process."""
        if self._leaving or not self.is_member:
            return Standing("left" if self._leaving else "outside", self.view.number)
        return Standing("blocked" if self._is_stuck else "member", self.view.number)

    @property
    def voter_labels(self) -> tuple[int, ...]:
        return tuple(map(self._label, self.view.voters))

    @property
    def _is_stuck(self) -> bool:
        """Whether the proposal of this process has been undecided for a while."""
        return self._proposal is not None and self._stuck_delay > STUCK_DELAY

    @property
    def _member_uids(self) -> set[int]:
        return {member.uid for member in self.view.members}

    @property
    def _agent_uids(self) -> set[int]:
        return {agent.uid for agent in self.view.agents}

    @property
    def _is_leader(self) -> bool:
        return self._expected_leader() == self.uid

    @property
    def _votes_for_predecessor(self) -> bool:
        return self._vote is not None and self._vote.uid != self.uid

    def _expected_leader(self) -> int:
        """Returns the first candidate that is not suspected, or 0 if there is none."""
        if self._waiting_to_retry:
            return 0
        return next((uid for uid in self._leader_candidates() if uid not in self._suspected), 0)

    def _leader_candidates(self) -> list[int]:
        """Returns the suggested leader, the leader of the view, and then its members by rank."""
        suggested = [self._suggested_leader] if self._suggested_leader else []
        return list(dict.fromkeys([*suggested, self.view.leader, *(member.uid for member in self.view.members)]))

    def _missing_members(self) -> list[int]:
        """Returns the members that are neither connected nor suspected."""
        accounted_for = self._connected | self._left | {self.uid} | self._suspected.keys()
        return [member.uid for member in self.view.members if member.uid not in accounted_for]

    def _name(self, uid: int) -> str:
        return process_name(self._label(uid))

    def _label(self, uid: int) -> int:
        if self.view.coordinator is not None and uid == self.view.coordinator.uid:
            return COORDINATOR_LABEL
        if uid == self.uid:
            return self.participant.label
        return self._participants[uid].label if uid in self._participants else UNASSIGNED_LABEL

    def _participant(self, uid: int) -> Participant | None:
        if self.view.coordinator is not None and uid == self.view.coordinator.uid:
            return self.view.coordinator
        return self.participant if uid == self.uid else self._participants.get(uid)

    def _own_vote(self) -> Vote | None:
        """Returns the vote that this process has on the next view: its own, or that of its predecessor."""
        return None if self._has_left else self._next_vote()

    def _next_vote(self) -> Vote | None:
        vote, number = self._vote, self.view.number + 1
        if vote is None or vote.uid not in self.view.voters or vote.number > number:
            return None
        return replace(vote, base=None) if vote.number == number else empty_vote(vote.uid, number)

    @property
    def _substitutes(self) -> dict[int, int]:
        """The failed voters, each with the restarted process that casts its vote."""
        number = self.view.number + 1
        return {
            vote.uid: uid
            for uid, vote in self._predecessor_votes.items()
            if vote.uid in self.view.voters and vote.uid not in self._connected and vote.number <= number
        }

    def _present_participants(self) -> list[Participant]:
        """Returns all members, and connected processes that want to join."""
        others = sorted(self._connected - self._member_uids)
        return [*self.view.members, *(self._participants[uid] for uid in others if uid in self._participants)]

    def _all_agents_left(self) -> bool:
        """Returns whether some agents have finished and no other agent is connected."""
        training = self._agent_uids & (self._connected | {self.uid}) - self._left
        return bool(self._left & self._agent_uids) and not training

    def _mark_connected(self, uid: int) -> None:
        self._connected.add(uid)
        self._stopped_servers.discard(uid)
        self._suspected.pop(uid, None)
        self._seconds_alone = 0.0

    def _suspect(self, uid: int, reason: str, kind: str = "closed") -> None:
        if uid not in self._suspected and uid != self.uid:
            self._suspected[uid] = reason
            self._effects.append(Suspected(uid, self._label(uid), kind, reason))

    def _reject(self, uid: int, reason: str) -> None:
        """Tells a process that it cannot join. If that is only because the run is over, the process itself says so."""
        self._send(uid, Denied(reason))
        self._disconnect(uid)
        if reason != RUN_IS_OVER:
            self._effects.append(Log(f"rejected {own_words().name(self._label(uid))}: {reason}"))

    @property
    def _proposal_recipients(self) -> set[int]:
        """All processes that a proposal is sent to. A store has no connection, but is asked too."""
        return self._connected | ({STORE_UID} & set(self.view.voters))

    def _send(self, uid: int, message: Message) -> None:
        if uid in self._connected or uid == STORE_UID:
            self._effects.append(Send(uid, message))

    def _disconnect(self, uid: int) -> None:
        self._hellos.pop(uid, None)
        self._ready_to_join.pop(uid, None)
        self._hello_sent.discard(uid)
        if uid in self._connected:
            self._connected.discard(uid)
            self._effects.append(Disconnect(uid))

    def _start_timer(self, name: str, seconds: float) -> None:
        """Starts a timer unless it is running."""
        if name not in self._timers:
            self._timers.add(name)
            self._effects.append(StartTimer(name, seconds))
