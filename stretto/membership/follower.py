"""The part of the state machine that finds the leader, stays connected to it, and redirects other processes to it."""

from __future__ import annotations

from abc import ABC
from typing import Final

from stretto.membership.acceptor import Acceptor
from stretto.membership.effects import ContactLeader, Dial, Rejected
from stretto.membership.messages import Decide, Hello, Participant, Redirect

_REDIRECT_DELAY: Final = 2.0
"""Seconds before a process is redirected, if the leader is not known yet."""
MAX_RETRY_DELAY: Final = 10.0
NO_ANSWER_TIMEOUT: Final = 300.0
"""Seconds without any answer after which a process that is not a member gives up."""
NO_ANSWER: Final = (
    f"no process has answered for {NO_ANSWER_TIMEOUT / 60:g} minutes: the run has ended, or all its members have "
    "failed; start it again"
)


class Follower(Acceptor, ABC):
    """Base class of :class:`~stretto.membership.state_machine.MembershipStateMachine` for all that do not lead."""

    def _follow(self, leader: int) -> None:
        """Connects to ``leader`` unless connected, and redirects processes that take this one for the leader."""
        self._proposal = None
        if leader != self._leader:
            if self._leader != self.uid:
                self._disconnect(self._leader)
            self._leader = leader
            if self._is_known_to(leader):
                self._hellos.pop(leader, None)
                self._update_leader()
                self._redirect_all()
            else:
                self._dial_leader(leader)
        elif leader in self._connected and not self._is_known_to(leader):
            self._dial_leader(leader)
        for uid, hello in list(self._hellos.items()):
            self._answer_misdirected(uid, hello)

    def _is_known_to(self, leader: int) -> bool:
        """Returns whether the leader is connected and knows this process, from its Hello or from the view."""
        return leader in self._connected and (leader in self._hello_sent or self.is_member)

    def _dial_leader(self, leader: int) -> None:
        """Opens a connection to the leader, even if the leader has opened one."""
        participant = self._participant(leader)
        self._disconnect(leader)
        if participant is not None:
            self._effects.append(Dial(participant))
        else:
            self._suggested_leader = 0
            self._retry_later(0)

    def _answer_misdirected(self, uid: int, hello: Hello) -> None:
        """Answers a process that takes this one for the leader."""
        if hello.view_number != self.view.number and hello.view_number > 0:
            self._send(uid, Decide(self.view))
        if uid not in self._member_uids and self._leader in self._connected:
            self._redirect(uid)
        else:
            self._start_timer(f"redirect {uid}", _REDIRECT_DELAY)

    def _redirect(self, uid: int) -> None:
        leader = self._participant(self._leader)
        if uid in self._connected and not self._is_leader and uid != self._leader and leader is not None:
            self._send(uid, Redirect(leader))
            self._disconnect(uid)

    def _redirect_all(self) -> None:
        for uid in sorted(self._connected - {self._leader}):
            self._redirect(uid)

    def _retry_later(self, suggested_leader: int) -> None:
        """Searches for the leader again after a delay.

        A process gives up in the end if it is not a member and has no vote that the others may need.
        """
        self._waiting_to_retry = True
        self._leader = 0
        self._seconds_alone += self._retry_delay
        if self._seconds_alone > NO_ANSWER_TIMEOUT and not self.is_member and not self._votes_for_predecessor:
            self._seconds_alone = 0.0
            self._effects.append(Rejected(NO_ANSWER))
        self._start_timer(f"retry {suggested_leader}", self._retry_delay)
        if self._retry_delay > 1:
            self._effects.append(ContactLeader())
        self._retry_delay = min(2 * self._retry_delay, MAX_RETRY_DELAY)

    def _retry(self, suggested_leader: int) -> None:
        self._waiting_to_retry = False
        if not self._is_leader:
            self._suspected.clear()
            self._suggested_leader = suggested_leader

    def _on_redirect(self, leader: Participant) -> None:
        self._participants.setdefault(leader.uid, leader)
        self._disconnect(self._leader)
        self._leader = 0
        self._redirects += 1
        if leader.uid in self._suspected or leader.uid == self.uid or self._redirects > 2:
            self._retry_later(leader.uid)
        else:
            self._suggested_leader = leader.uid
