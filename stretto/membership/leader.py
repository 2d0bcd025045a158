"""The part of the state machine that leads: it admits and removes members, and has the next view decided."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final

from msgspec.structs import replace

from stretto.core.user_messages import LeftEarly, MinorityContinues, ModelLost, TrainingWaits, Votes
from stretto.core.words import own_words
from stretto.membership.effects import AgentsFinished, ContactLeader, Dial, Log, StopServer
from stretto.membership.follower import MAX_RETRY_DELAY, Follower
from stretto.membership.messages import (
    COORDINATOR_LABEL,
    STORE_UID,
    UNASSIGNED_LABEL,
    Accepted,
    Assigned,
    Ballot,
    BarrierHeld,
    Decide,
    Hello,
    HoldBarrier,
    Leave,
    Message,
    Nack,
    Participant,
    Prepare,
    Promise,
    Propose,
    Ready,
    RequestView,
    RunFinished,
    Suspect,
    View,
    Vote,
)
from stretto.membership.next_view import describe_members, lowest_free_label, next_view
from stretto.membership.paxos import Proposal, accept, empty_vote, majority, promise, required_view
from stretto.membership.rendezvous import label_taken
from stretto.membership.state import LEFT, NO_BALLOT, RUN_IS_OVER

LEAVE_DELAY: Final = 1.0
"""Seconds that the leader waits after a member has left, since other agents may be about to leave too."""
LABEL_DELAY: Final = 3.5
"""Seconds that a process waits for its label while another one has it. That one may have died, which is known after at
most three seconds, and this one may replace it.
"""
_MAX_PROBES: Final = 8
"""How many missing processes are dialed at a time."""


class Leader(Follower, ABC):
    """Base class of :class:`~stretto.membership.state_machine.MembershipStateMachine` for the leader."""

    @abstractmethod
    def _act(self) -> None: ...

    def _wants_change(self) -> bool:
        """Returns whether a new view is needed. A change that has begun must be completed: some members are frozen."""
        has_begun = self._highest_ballot > NO_BALLOT or bool(self._change_reason)
        server_joins = any(participant.is_server for participant in self._joining())
        return (
            has_begun
            or server_joins
            or self.view.leader != self.uid
            or not self._member_uids.isdisjoint(self._suspected)
        )

    def _on_message_to_leader(self, uid: int, message: Message) -> None:
        match message:
            case Promise():
                self._on_promise(uid, message)
            case Nack():
                self._on_nack(uid, message)
            case Accepted():
                self._on_accepted(uid, message)
            case Ready():
                self._ready_to_join[uid] = message.setup_checksum
            case Leave():
                self._on_leave(uid, message)
            case BarrierHeld() if self._is_leader and uid in self._member_uids:
                self._request_change("")
            case RequestView() if self._is_leader and uid in self._member_uids:
                self._request_change(message.reason)
            case Suspect() if self._is_leader:
                self._on_broken_connection(uid, message.uid, message.reason)
            case _:
                pass

    # Joining processes

    def _answer_hello(self, uid: int, hello: Hello) -> None:
        """Answers a process that has connected: a member, the coordinator, or one that wants to join."""
        if uid not in self._member_uids and hello.participant.label != COORDINATOR_LABEL:
            if self.view.leader != self.uid and hello.vote is None:
                return
            if hello.view_number == self.view.number and hello.participant.has_model:
                self._send(uid, Decide(self.view))  # it may have continued apart; then one view takes precedence
            if self._all_agents_left():
                self._reject(uid, RUN_IS_OVER)
                return
            if self._holder_of_label(uid, hello.participant.label) is not None:
                self._start_timer(f"label {uid}", LABEL_DELAY)
                return
            self._assign_label(uid, hello)
            if hello.vote is not None:
                self._predecessor_votes[uid] = hello.vote
        del self._hellos[uid]
        if hello.view_number != self.view.number:
            self._send(uid, Decide(self.view))
        self._update_participant(uid)

    def _reject_duplicate(self, uid: int) -> None:
        """Rejects a process that has waited long enough if another one still has its label."""
        hello = self._hellos.get(uid)
        other = self._holder_of_label(uid, hello.participant.label) if hello is not None else None
        if other is not None:
            self._reject(uid, label_taken(other))

    def _holder_of_label(self, uid: int, label: int) -> Participant | None:
        """Returns another process that has this label and seems to be alive. One that waits for it does not count."""
        for other in self._present_participants():
            is_alive = other.uid == self.uid or (other.uid in self._connected and other.uid not in self._suspected)
            waits = other.uid in self._hellos and other.uid not in self._member_uids
            if other.uid != uid and other.label == label >= 0 and is_alive and not waits:
                return other
        return None

    def _assign_label(self, uid: int, hello: Hello) -> None:
        """Gives a process its label. A member with the same label must have failed."""
        label = hello.participant.label
        if label == UNASSIGNED_LABEL:
            taken = {other.label for other in self._present_participants() if other.uid != uid}
            label = lowest_free_label(taken, is_server=hello.participant.is_server)
            self._send(uid, Assigned(label))
        self._participants[uid] = replace(hello.participant, label=label)
        for member in self.view.members:
            if member.label == label and member.uid != uid and member.uid not in self._suspected:
                self._suspect(member.uid, f"it was restarted as process {hello.participant.pid}")

    def _joining(self) -> list[Participant]:
        """Returns the processes that are ready to join, by label."""
        members = self._member_uids - set(self._suspected)
        ready = [
            self._participants[uid]
            for uid in self._connected - self._member_uids
            if uid in self._ready_to_join
            and uid in self._participants
            and not self._broken_pairs.is_separated(uid, members)
        ]
        return sorted((participant for participant in ready if participant.label >= 0), key=lambda one: one.label)

    def _reject_other_setups(self, setup_checksum: str) -> None:
        """Rejects joining agents whose model, optimizer or strategy differs from that of the run."""
        for participant in self._joining():
            if self._ready_to_join[participant.uid] != setup_checksum and not participant.is_server:
                self._reject(
                    participant.uid,
                    f"{own_words().name(participant.label)} has another model, optimizer or strategy than the run: "
                    "start it with the same script",
                )

    def _update_participant(self, uid: int) -> None:
        """Sends a process again what it may have missed while it was not connected."""
        proposal = self._proposal
        if proposal is not None and proposal.view is None:
            self._send_prepare(proposal, uid)
        elif proposal is not None and proposal.view is not None:
            self._send_propose(proposal, uid)
        elif self._hold_requested and uid in self._member_uids:
            self._send(uid, HoldBarrier())

    def _request_barrier(self) -> None:
        """If an agent wants to join, asks all members to wait before their next full synchronization."""
        if self._hold_requested:
            return
        if any(not participant.is_server for participant in self._joining()):
            self._hold_requested = True
            for uid in sorted(self._connected & self._member_uids):
                self._send(uid, HoldBarrier())
            self._hold_barrier()

    # Failed and leaving members

    def _on_broken_connection(self, reporter: int, peer: int, reason: str) -> None:
        """Decides whether ``peer`` has failed, or only the connection between the two members."""
        if peer not in self._member_uids or reporter not in self._member_uids or peer in self._suspected:
            return
        if peer != self.uid and peer not in self._connected:
            self._suspect(peer, LEFT if peer in self._left else reason)
            return
        if peer == self.uid and self._leaving:
            self._step_down()
            return
        if peer in self._left:
            self._suspected[peer] = LEFT
            return
        ranks = {member.uid: rank for rank, member in enumerate(self.view.members)}
        pair = self._broken_pairs.add(reporter, peer, self.view.number)
        if pair is not None and self._proposal is None:
            removed = self._broken_pairs.separate(pair, lambda uid: -1 if uid == self.uid else ranks[uid])
            if removed == self.uid:  # the leader stays: no other process can propose a view without it
                (removed,) = pair - {self.uid}
            self._suspect(removed, f"{describe_members([self._label(uid) for uid in pair])} cannot reach each other")
        elif self._proposal is None:
            both = describe_members([self._label(reporter), self._label(peer)])
            self._request_change(f"the connection between {both} broke ({reason})")

    def _on_leave(self, sender: int, message: Leave) -> None:
        votes = {vote.uid: vote for vote in message.votes_of_leavers}
        for uid, vote in {sender: message.vote, **votes}.items():
            self._add_leaver(uid, vote, max(message.view, self.view.number))
            self._stopped |= {uid} if message.is_stopped else set()
        if sender == self._leader:  # it has stepped down for this process
            self._suspected |= dict.fromkeys(self._left & self._member_uids - {self.uid}, LEFT)

    def _add_leaver(self, uid: int, vote: Vote | None, view: int) -> None:
        self._left.add(uid)
        self._last_vote_numbers[uid] = vote.number if vote is not None else view + 1
        if vote is not None and vote.uid == uid and vote.number == self.view.number + 1:
            self._take_vote(vote)

    def _take_vote(self, vote: Vote) -> None:
        """Casts the vote of a leaver from now on. A second copy is ignored, since it may lack a promise."""
        if vote.uid in self.view.voters and vote.uid not in self._votes_of_leavers.keys() | self._handed_over:
            self._votes_of_leavers[vote.uid] = vote
            if self._proposal is not None:
                self._vote_for_own(self._proposal, vote)

    def _step_down(self) -> None:
        """Has this process, which has left, follow the first member that stays. That member then gets its votes."""
        self._suspected |= dict.fromkeys(self._left & self._member_uids, LEFT)

    def _cast_votes_of_leavers(self) -> None:
        """Takes over the votes of members that left before this view reached them.

        They have not voted on the next view, and never will: a process that has left only answers the leader.
        """
        if self.view.leader != self.uid:
            return
        for uid in self._left.intersection(self.view.voters) - self._connected - self._votes_of_leavers.keys():
            has_left_before = self._last_vote_numbers.get(uid, self.view.number + 1) <= self.view.number
            if has_left_before:
                self._take_vote(empty_vote(uid, self.view.number + 1))

    def _suspect_leavers(self) -> None:
        """Has the next view exclude members that have left."""
        for uid in self._left & self._member_uids - self._connected - {self.uid}:
            self._suspected.setdefault(uid, LEFT)

    def _finish_run(self) -> None:
        """Ends the run, since all agents have left: rejects joining processes and stops the servers."""
        self._proposal = None
        for uid in sorted(self._connected - self._member_uids):
            if self._label(uid) != COORDINATOR_LABEL:
                self._reject(uid, RUN_IS_OVER)
        if not self._agents_finished:
            self._agents_finished = True
            self._effects.append(AgentsFinished())
        if self._agent_uids <= self._left:
            self._stop_servers()
        elif len(self._agent_uids) < len(self._member_uids):
            self._start_timer(f"finished {self.view.number}", LEAVE_DELAY)  # an agent may only be disconnected

    def _stop_servers(self) -> None:
        for uid in sorted(self._member_uids - self._agent_uids - self._stopped_servers):
            if uid == self.uid:
                self._effects.append(StopServer())
            self._send(uid, RunFinished())
            self._stopped_servers.add(uid)

    # Proposing a view

    @property
    def _proposal_name(self) -> str:
        assert self._proposal is not None
        return f"{self._proposal.base.number}.{self._proposal.ballot.turn}"

    def _propose(self) -> None:
        """Begins the decision on the next view."""
        promised = [vote.promised for vote in self._own_votes() if vote.promised is not None]
        self._highest_ballot = Ballot(max([self._highest_ballot, *promised]).turn + 1, self.uid)
        self._proposal = proposal = Proposal(self.view, self._highest_ballot)
        for vote in self._own_votes():
            self._vote_for_own(proposal, vote)
        for uid in sorted(self._proposal_recipients):
            self._send_prepare(proposal, uid)
        self._add_own_report(proposal)
        self._start_timer(f"stuck {self._proposal_name}", self._stuck_delay)
        self._advance(proposal)

    def _own_votes(self) -> list[Vote]:
        """Returns the votes that this process casts: its own, and those of members that have left."""
        own = self._own_vote()
        return ([own] if own is not None else []) + list(self._votes_of_leavers.values())

    def _vote_for_own(self, proposal: Proposal, vote: Vote) -> None:
        """Casts one of :meth:`_own_votes` for the proposal of this process."""
        if proposal.view is None:
            promised = promise(vote, proposal.ballot)
            if promised is not None:
                self._save_vote(promised)
                proposal.votes[vote.uid] = promised
        else:
            accepted = accept(vote, proposal.ballot, proposal.view)
            if accepted is not None:
                self._save_vote(accepted)
                proposal.accepted.add(vote.uid)

    def _takes_part_in_decision(self, uid: int) -> bool:
        return uid in self._member_uids or uid in self.view.voters or uid in self._substitutes.values()

    def _send_prepare(self, proposal: Proposal, uid: int) -> None:
        if self._takes_part_in_decision(uid):
            self._send(uid, Prepare(proposal.base, proposal.ballot))

    def _send_propose(self, proposal: Proposal, uid: int) -> None:
        assert proposal.view is not None
        if self._takes_part_in_decision(uid):
            self._send(uid, Propose(proposal.ballot, proposal.view))

    def _add_own_report(self, proposal: Proposal) -> None:
        if not self.is_member:
            return
        if self._report is None:
            self._freeze()
        else:
            proposal.reports[self.uid] = self._report
            proposal.answered.add(self.uid)

    def _unanswered(self, proposal: Proposal) -> set[int]:
        """Returns the processes that are not suspected and have not answered. The next view waits for them."""
        asked = (self._member_uids | set(self.view.voters)) & (self._proposal_recipients | {self.uid})
        if not self.is_member:
            asked.discard(self.uid)
        return asked - proposal.answered - set(self._suspected)

    def _advance(self, proposal: Proposal) -> None:
        """Goes on to the next phase of the decision if enough processes have answered."""
        if proposal.view is None:
            if not proposal.is_promised or self._unanswered(proposal):
                return
            view = required_view(proposal.votes.values()) or self._make_next_view(proposal)
            if view is None:
                return
            proposal.propose(view)
            for vote in self._own_votes():
                self._vote_for_own(proposal, vote)
            for uid in sorted(self._proposal_recipients):
                self._send_propose(proposal, uid)
        if proposal.is_decided and proposal.view is not None:
            self._decide(proposal.view)
            self._act()

    def _make_next_view(self, proposal: Proposal) -> View | None:
        reports = {uid: report for uid, report in proposal.reports.items() if uid not in self._suspected}
        reporting_agents = self._agent_uids & reports.keys()
        if reporting_agents:
            self._reject_other_setups(reports[min(reporting_agents)].setup_checksum)
        coordinator = self.view.coordinator
        return next_view(
            self.view,
            reports,
            self._joining(),
            proposer=self.uid,
            keep_coordinator=coordinator is not None and coordinator.uid in {self.uid, *self._connected},
            reason=self._view_reason(),
            left=self._left,
        )

    def _view_reason(self) -> str:
        """Returns a description of why the view changes."""
        reasons = [f"{self._name(uid)} was lost: {reason}" for uid, reason in self._suspected.items() if reason != LEFT]
        left = [self._label(uid) for uid, reason in self._suspected.items() if reason == LEFT]
        if left:
            reasons.append(f"{describe_members(left)} left")
        joining = [participant.label for participant in self._joining()]
        if joining:
            reasons.append(f"{describe_members(joining)} can join")
        return "; ".join(reasons) or self._change_reason or "the previous leader is gone"

    def _propose_first_view(self, view: View) -> None:
        """Decides on the first view. The coordinator does so alone, unless there is a store."""
        if STORE_UID not in self.view.voters:
            self._decide(view)
            return
        self._proposal = Proposal(self.view, self._highest_ballot)
        self._proposal.propose(view)
        self._send_propose(self._proposal, STORE_UID)

    def _decide(self, view: View) -> None:
        self._log_leavers(view)
        for uid in sorted(self._connected):
            self._send(uid, Decide(view))
        self._install(view)

    def _log_leavers(self, view: View) -> None:
        """Tells the user that some agents have finished earlier than others, which may be a mistake in the script."""
        left = self._left | {uid for uid, reason in self._suspected.items() if reason == LEFT}
        removed = (self._agent_uids & left) - {agent.uid for agent in view.agents}
        finished = [self._label(uid) for uid in sorted(removed)]
        training = [agent.label for agent in view.agents if agent.uid not in left]
        if finished and training:
            self._effects.append(Log(LeftEarly(tuple(finished), tuple(training), removed <= self._stopped)))

    def _on_promise(self, uid: int, message: Promise) -> None:
        proposal = self._proposal
        if proposal is None or not proposal.is_answered_by(message) or proposal.view is not None:
            return
        proposal.answered.add(uid)
        vote, report = message.vote, message.report
        if vote is not None and vote.number == proposal.base.number + 1 and vote.uid in self._voters_cast_by(uid):
            proposal.votes[vote.uid] = vote
        if report is not None and report.uid == uid and uid in self._member_uids:
            proposal.reports[uid] = report

    def _on_accepted(self, uid: int, message: Accepted) -> None:
        proposal = self._proposal
        if proposal is not None and proposal.is_answered_by(message) and proposal.view is not None:
            proposal.answered.add(uid)
            proposal.accepted |= self._voters_cast_by(uid)

    def _voters_cast_by(self, uid: int) -> set[int]:
        """Returns the voters whose votes process ``uid`` casts."""
        return {voter for voter in self.view.voters if voter == uid or self._substitutes.get(voter) == uid}

    def _on_nack(self, uid: int, message: Nack) -> None:
        if message.number <= self.view.number:
            self._send(uid, Decide(self.view))
        if message.number != self.view.number + 1:
            return
        self._highest_ballot = max(self._highest_ballot, message.promised)
        if self._proposal is not None and message.promised > self._proposal.ballot:
            self._back_off(message.promised)

    def _back_off(self, promised: Ballot) -> None:
        """Gives up the proposal, and leaves another proposer time to finish. Each process waits for another time."""
        candidates = self._leader_candidates()
        index = candidates.index(self.uid) if self.uid in candidates else 0
        self._proposal = None
        self._highest_ballot = max(self._highest_ballot, promised)
        self._backing_off = True
        self._start_timer(f"backoff {self.view.number}.{self._highest_ballot.turn}", 0.3 + 0.2 * index)

    # Waiting for a majority

    def _on_stuck(self, proposal: Proposal) -> None:
        """Tells the user who is missing, and dials them. Continues without them if that is permitted."""
        if self._continue_without_majority(proposal):
            return
        self._effects.append(Log(self._blocked_message(proposal)))
        self._dial_missing()
        self._stuck_delay = min(2 * self._stuck_delay, MAX_RETRY_DELAY)
        self._start_timer(f"stuck {self._proposal_name}", self._stuck_delay)

    def _continue_without_majority(self, proposal: Proposal) -> bool:
        """Decides on the next view with the votes that are present, if that is permitted. Returns whether it is."""
        available = self._agent_uids & proposal.reports.keys() - self._suspected.keys()
        is_allowed = self._min_agents is not None and len(available) >= self._min_agents
        if self._unanswered(proposal) or not (is_allowed or self._has_majority_of_remaining(proposal)):
            return False
        view = proposal.view or required_view(proposal.votes.values()) or self._make_next_view(proposal)
        if view is None:
            return False
        self._effects.append(Log(MinorityContinues(len(view.agents), is_allowed)))
        self._decide(view)
        return True

    def _has_majority_of_remaining(self, proposal: Proposal) -> bool:
        """Returns whether some voters will not return, and most of the others support the proposal."""
        needed = [uid for uid in self.view.voters if self._label(uid) not in self._given_up]
        return len(needed) < len(self.view.voters) and len(proposal.supporters.intersection(needed)) >= majority(needed)

    def _blocked_message(self, proposal: Proposal) -> TrainingWaits | ModelLost:
        """Returns what the decision waits for."""
        slow = self._unanswered(proposal) if proposal.view is None else set()
        if slow:
            return TrainingWaits(tuple(self._label(uid) for uid in slow))
        votes, needed, voters = len(proposal.supporters), majority(self.view.voters), len(self.view.voters)
        if votes >= needed:
            holders = [agent for agent in self.view.agents if agent.uid not in proposal.reports and agent.has_model]
            absent = [agent.label for agent in holders]
            if holders and all(self._holder_of_label(agent.uid, agent.label) for agent in holders):
                return ModelLost(tuple(absent))
            return TrainingWaits(tuple(absent), needs_model=True)
        absent = [self._label(uid) for uid in self.view.voters if uid not in proposal.supporters]
        agents = max(1, len(self._agent_uids & proposal.reports.keys()))
        return TrainingWaits(tuple(absent), Votes(votes, voters, needed, agents))

    def _dial_missing(self) -> None:
        """Dials some of the missing processes, others each time: they may be waiting for this one."""
        missing = [uid for uid in self._leader_candidates() if uid != self.uid and uid not in self._connected]
        for offset in range(min(_MAX_PROBES, len(missing))):
            participant = self._participant(missing[(self._probe_index + offset) % len(missing)])
            if participant is not None:
                self._effects.append(Dial(participant))
        self._probe_index += _MAX_PROBES
        self._effects.append(ContactLeader())
