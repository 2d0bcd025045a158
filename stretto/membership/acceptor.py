"""The part of the state machine that answers the leader: it freezes, votes and installs views."""

from __future__ import annotations

from abc import ABC, abstractmethod

from msgspec.structs import replace

from stretto.membership.effects import Freeze, HoldAtBarrier, Install, Removed, SaveVote
from stretto.membership.messages import (
    Accepted,
    Ballot,
    BarrierHeld,
    Decide,
    Leave,
    Nack,
    Prepare,
    Promise,
    Propose,
    Ready,
    RequestView,
    Suspect,
    View,
    Vote,
)
from stretto.membership.paxos import accept, empty_vote, promise
from stretto.membership.state import MIN_RETRY_DELAY, NO_BALLOT, STUCK_DELAY, MembershipState, first_round_of


class Acceptor(MembershipState, ABC):
    """Base class of :class:`~stretto.membership.state_machine.MembershipStateMachine` for voters and members."""

    @abstractmethod
    def _back_off(self, promised: Ballot) -> None: ...

    @abstractmethod
    def _cast_votes_of_leavers(self) -> None: ...

    def _on_prepare(self, uid: int, message: Prepare) -> None:
        if message.base.number < self.view.number:
            self._send(uid, Decide(self.view))
            return
        if message.base.number > self.view.number:
            self._install(message.base)
        vote = self._own_vote()
        if vote is not None:
            promised = promise(vote, message.ballot)
            if promised is None:
                assert vote.promised is not None
                self._send(uid, Nack(vote.number, vote.promised))
                return
            self._save_vote(promised)
        self._prepared_by = (uid, message.ballot)
        self._highest_ballot = max(self._highest_ballot, message.ballot)
        if self.is_member and self._report is None:
            self._freeze()
        else:
            self._send_promise(uid, message.ballot)

    def _freeze(self) -> None:
        if not self._frozen:
            self._frozen = True
            self._effects.append(Freeze(self.view.number))

    def _send_promise(self, uid: int, ballot: Ballot) -> None:
        vote = self._own_vote()
        if vote is None and self._report is None:
            return
        if vote is not None and vote.promised != ballot:
            return
        self._send(uid, Promise(self.view.number + 1, ballot, vote, self._report))

    def _on_propose(self, uid: int, message: Propose) -> None:
        if message.view.number <= self.view.number:
            self._send(uid, Decide(self.view))
            return
        vote = self._own_vote()
        if vote is None or message.view.number != self.view.number + 1:
            return
        accepted = accept(vote, message.ballot, message.view)
        if accepted is not None:
            self._save_vote(accepted)
            self._send(uid, Accepted(vote.number, message.ballot))
        elif vote.promised is not None:
            self._send(uid, Nack(vote.number, vote.promised))

    def _on_decide(self, uid: int, view: View) -> None:
        if view.number < self.view.number or _takes_precedence(self.view, view):
            self._send(uid, Decide(self.view))
        elif view.number > self.view.number or _takes_precedence(view, self.view):
            if view.leader == self.uid:  # Others have finished its proposal, and cannot reach those who join by it.
                for newcomer in sorted({member.uid for member in view.members} & self._connected - self._member_uids):
                    self._send(newcomer, Decide(view))
            self._install(view)

    def _install(self, view: View) -> None:
        """Makes ``view`` the current view."""
        was_member = self.is_member
        removed = self._member_uids - {member.uid for member in view.members}
        self.view = view
        self._participants |= {member.uid: member for member in view.members}
        self._reset_for_view(removed)
        if self.uid in view.voters:
            self._create_vote(view)
        if self.is_member:
            self.participant = next(member for member in view.members if member.uid == self.uid)
            self._setup_checksum = None
            self._first_round = self._first_round if was_member else first_round_of(view)
            self._effects.append(Install(view))
        elif was_member:
            self.participant = replace(self.participant, has_model=False)
            self._effects.append(
                Removed(f"the others continue without this process in view {view.number}: {view.reason}")
            )
        if self._leader in self._connected and self._leader == view.leader:
            self._update_leader()

    def _create_vote(self, view: View) -> None:
        """Creates this process's own vote on the view after ``view``. It is not saved if the process is leaving."""
        self._vote = empty_vote(self.uid, view.number + 1)
        if not self._leaving:
            self._effects.append(SaveVote(replace(self._vote, base=view)))

    def _reset_for_view(self, removed: set[int]) -> None:
        """Resets the state that belongs to the previous view. ``removed`` are members that the new view lacks."""
        for uid in removed:
            self._broken_pairs.forget(uid)
            self._left.discard(uid)
        self._forget_strangers()
        leads = self.view.leader == self.uid
        self._suspected = {
            uid: reason
            for uid, reason in self._suspected.items()
            if leads and uid in self._member_uids and uid not in self._connected
        }
        for uid in self._member_uids:
            self._ready_to_join.pop(uid, None)
            self._predecessor_votes.pop(uid, None)
        self._votes_of_leavers, self._handed_over, self._lost_peers = {}, set(), {}
        self._suggested_leader, self._waiting_to_retry = 0, False
        self._redirects, self._retry_delay = 0, MIN_RETRY_DELAY
        self._holds_barrier = self._hold_requested = self._frozen = self._backing_off = False
        self._report, self._prepared_by, self._held_round, self._proposal = None, None, None, None
        self._view_request = ""
        self._change_reason, self._highest_ballot, self._stuck_delay = "", NO_BALLOT, STUCK_DELAY
        self._cast_votes_of_leavers()

    def _forget_strangers(self) -> None:
        """Forgets processes that are neither members nor connected. In a long run there are many."""
        known = self._member_uids | self._connected | {self.uid, self.view.leader, self._leader}
        self._participants = {uid: one for uid, one in self._participants.items() if uid in known}
        self._last_vote_numbers = {uid: last for uid, last in self._last_vote_numbers.items() if uid in known}
        self._left &= known
        self._stopped &= known

    def _save_vote(self, vote: Vote) -> None:
        if vote.uid in self._votes_of_leavers:
            self._votes_of_leavers[vote.uid] = vote
            return
        self._vote = vote
        if not self._leaving:  # the next leader gets this vote, so a restarted process must not find it
            self._effects.append(SaveVote(replace(vote, base=self.view)))
        if self._proposal is not None and vote.promised is not None and vote.promised > self._proposal.ballot:
            self._back_off(vote.promised)

    def _update_leader(self) -> None:
        """Sends the leader everything again that it has not acted on, since messages may have been lost."""
        leader = self._leader
        if self._setup_checksum is not None:
            self._send(leader, Ready(self._setup_checksum))
        for uid, reason in self._lost_peers.items():
            self._send(leader, Suspect(uid, reason))
        if self._held_round is not None:
            self._send(leader, BarrierHeld(self._held_round))
        if self._view_request:
            self._send(leader, RequestView(self._view_request))
        if self._highest_ballot > NO_BALLOT:
            self._send(leader, Nack(self.view.number + 1, self._highest_ballot))
        if self._leaving:
            self._send_leave()

    def _send_leave(self) -> None:
        """Hands all votes that this process casts over to the leader."""
        # Any two majorities share a vote, and Paxos is safe if that vote keeps its promises, whichever process casts
        # it. So a vote moves with all that it has promised and accepted, to one process, and the sender never casts
        # it again. A vote on a later view goes only to the leader of the view, which may have created that vote itself.
        vote = self._next_vote() if not self._has_left or self._leader == self.view.leader else None
        votes_of_leavers = tuple(self._votes_of_leavers.values())
        self._handed_over.update(self._votes_of_leavers)
        self._vote, self._votes_of_leavers, self._has_left = None, {}, True
        self._send(self._leader, Leave(vote, self.uid in self._stopped, votes_of_leavers, self.view.number))

    def _hold_barrier(self) -> None:
        if self.is_member and not self._holds_barrier and not self._frozen:
            self._holds_barrier = True
            self._effects.append(HoldAtBarrier())

    def _report_barrier(self) -> None:
        """Reports to the leader that this process waits before a full synchronization."""
        assert self._held_round is not None
        if self._is_leader:
            self._request_change("")
        elif self._leader in self._connected:
            self._send(self._leader, BarrierHeld(self._held_round))

    def _send_view_request(self) -> None:
        if self._is_leader:
            self._request_change(self._view_request)
        elif self._leader in self._connected:
            self._send(self._leader, RequestView(self._view_request))

    def _request_change(self, reason: str) -> None:
        """Has this process, as the leader, propose a new view."""
        self._change_reason = self._change_reason or reason or "a full synchronization"


def _takes_precedence(view: View, other: View) -> bool:
    """Returns whether ``view`` replaces ``other``, which has the same number.

    Two views can only have the same number if one was decided without a majority. The one with more members stays,
    or else the one with the coordinator.
    """
    weights = [(len(one.members), one.coordinator is not None, -one.leader) for one in (view, other)]
    return view.number == other.number and weights[0] > weights[1]
