"""The membership protocol as a state machine without I/O or clock: events in, effects out.

Each process keeps one control connection, to the leader: the leader of the current view or, if that has failed, the
first member by rank that has not. A process that finds itself to be the leader waits a moment for the others to
connect. It then asks them to freeze the view, collects their reports, and has the voters of the view decide on the next
one (:mod:`~stretto.membership.paxos`, :mod:`~stretto.membership.next_view`). Failed, leaving and joining processes are
all handled by this one transition. A wrong suspicion only costs an additional view; it can never cause disagreement.

Every event updates the state, and then the same method (``_act``) derives from the whole state what to do next. So
events that are repeated, late or reordered need no special treatment. Messages may be lost when a connection breaks.
After a reconnection each side repeats what is still relevant (``_update_participant``, ``_update_leader``).
"""

from __future__ import annotations

from typing import Final, Self, final

from msgspec.structs import replace

from stretto.core import Network
from stretto.core.words import own_words
from stretto.membership.effects import ConnectTo, Deliver, Effect, Log, Rejected, SaveVote, StopServer
from stretto.membership.leader import LEAVE_DELAY, Leader
from stretto.membership.messages import (
    Decide,
    Denied,
    Hello,
    HoldBarrier,
    Message,
    Note,
    Participant,
    Prepare,
    Propose,
    Ready,
    Redirect,
    Report,
    RequestConnection,
    RunFinished,
    Suspect,
    View,
    Vote,
    Waiting,
)
from stretto.membership.next_view import first_view, initial_view
from stretto.membership.rendezvous import Rendezvous
from stretto.membership.state import NOBODY_CAME

MEMBER_TIMEOUT: Final = 1.5
"""Seconds that a new leader waits for the members to connect before it continues without them."""
_REMINDER_INTERVAL: Final = 5.0
"""Seconds between messages to processes that wait for the first view."""


@final
class MembershipStateMachine(Leader):
    """The membership protocol of one process. Create it with :meth:`for_coordinator` or :meth:`for_participant`.

    Every event method returns the effects that the caller must carry out, in order.
    """

    @classmethod
    def for_coordinator(
        cls,
        participant: Participant,
        num_agents: int,
        network: Network,
        min_agents: int | None = None,
        *,
        num_servers: int = 0,
        store: bool = False,
        patience: float = 0.0,
        resumes: bool = False,
    ) -> Self:
        """Creates the state machine of a coordinator, which waits for all agents and servers before the first view.

        Args:
            participant: The coordinator.
            num_agents: The number of agents to wait for.
            network: Latency and bandwidth between the agents, if known.
            min_agents: Continue with as few agents if there is no majority.
            num_servers: The number of parameter servers to wait for.
            store: Whether a store is the only voter. Messages to :data:`STORE_UID` are for it.
            patience: Seconds after which an agent that waits alone is rejected; 0 if there is no limit.
            resumes: There is a checkpoint. Then, after these seconds without an arrival, the run continues from it with
                the agents that are present.
        """
        machine = cls(participant, initial_view(participant, network, store=store), num_agents, None, min_agents)
        machine._rendezvous = Rendezvous(num_agents, num_servers, patience=patience, resumes=resumes)
        return machine

    @classmethod
    def for_participant(
        cls,
        participant: Participant,
        view: View,
        leader: int,
        *,
        num_agents: int = 1,
        vote: Vote | None = None,
        min_agents: int | None = None,
    ) -> Self:
        """Creates the state machine of an agent or server.

        Args:
            participant: The process.
            view: The current view. The process is a member of it, or wants to join.
            leader: The process that it is connected to, and that sent the view.
            num_agents: The number of agents that the run began with.
            vote: The vote of its predecessor, if there is one.
            min_agents: Continue with as few agents if there is no majority.
        """
        machine = cls(participant, view, num_agents, vote, min_agents)
        machine._connected.add(leader)
        machine._hello_sent.add(leader)
        machine._leader = leader
        machine._suggested_leader = leader if leader != view.leader and not machine.is_member else 0
        return machine

    def start(self) -> list[Effect]:
        """Must be called first. Does not return an Install effect for the initial view."""
        if self._rendezvous is not None:
            self._start_timer("remind", _REMINDER_INTERVAL)
            return self._act_and_take_effects()
        if self.uid in self.view.voters:
            self._create_vote(self.view)
        if self._vote is not None and self._vote.base is not None and self._vote.base.number > self.view.number:
            self._install(self._vote.base)
        return self._act_and_take_effects()

    # Events from control connections

    def on_hello(self, hello: Hello) -> list[Effect]:
        """Another process has opened a connection, authenticated as ``hello.participant.uid``, and sent its Hello."""
        uid = hello.participant.uid
        if uid in self._member_uids or uid not in self._participants or self._participants[uid].label < 0:
            self._participants[uid] = hello.participant
        self._mark_connected(uid)
        self._hello_sent.discard(uid)
        if hello.vote is not None and hello.vote.base is not None and self._rendezvous is None:
            self._on_decide(uid, hello.vote.base)
        if hello.view_number > self.view.number and self._rendezvous is None:
            self._send(uid, Decide(self.view))  # it answers with the newer view
        if hello.view_number == 0 and uid in self._member_uids and not self._is_leader:
            self._send(uid, Decide(self.view))  # it does not know yet that it is a member
        if uid == self._leader and self._leader != self.uid:
            self._update_leader()
        else:
            self._hellos[uid] = hello
        return self._act_and_take_effects()

    def on_connected(self, uid: int) -> list[Effect]:
        """A connection that this process opened is ready, and its Hello is sent."""
        self._mark_connected(uid)
        self._hello_sent.add(uid)
        if self._is_leader:
            self._update_participant(uid)
        elif uid == self._expected_leader():
            self._leader = uid
            self._update_leader()
            self._redirect_all()
        elif self._leader in self._connected:
            self._disconnect(uid)
        elif self._waiting_to_retry or not self.is_member:
            self._waiting_to_retry, self._suggested_leader = False, uid
        return self._act_and_take_effects()

    def on_disconnected(self, uid: int, reason: str, kind: str = "closed") -> list[Effect]:
        """A connection has ended, or could not be opened.

        ``kind`` is a :data:`~stretto.membership.failure_detector.FailureKind`.
        """
        self._connected.discard(uid)
        self._hello_sent.discard(uid)
        self._hellos.pop(uid, None)
        if self._rendezvous is not None:
            self._rendezvous.present.pop(uid, None)
        if uid in self._left and uid in self._member_uids:
            self._cast_votes_of_leavers()
            self._start_timer(f"left {self.view.number}", LEAVE_DELAY)
        elif uid == self._leader or (uid in self._member_uids and self._is_leader):
            self._suspect(uid, reason, kind)
        if uid not in self._member_uids:
            self._ready_to_join.pop(uid, None)
            self._predecessor_votes.pop(uid, None)
        if uid == self._leader:
            self._leader = 0
        if self._suggested_leader == uid:
            self._suggested_leader = 0
        return self._act_and_take_effects()

    def on_refused(self, description: str) -> list[Effect]:
        """A process could not connect, for example because it has another secret."""
        if self._rendezvous is not None:
            self._rendezvous.refused = description
        return []

    def begin_without(self, label: int) -> list[Effect]:
        """An agent has died before the first view, and will not be started again. The others do not wait for it."""
        if self._rendezvous is not None:
            self._rendezvous.absent.add(label)
        return self._act_and_take_effects()

    def give_up(self, labels: frozenset[int]) -> list[Effect]:
        """From now on the training may continue without the votes of these processes, and of no others."""
        self._given_up = labels
        if self._proposal is not None and self._is_stuck:
            self._continue_without_majority(self._proposal)
        return self._act_and_take_effects()

    def on_message(self, uid: int, message: Message) -> list[Effect]:
        """Process ``uid`` has sent a message."""
        match message:
            case Prepare():
                self._on_prepare(uid, message)
            case Propose():
                self._on_propose(uid, message)
            case Decide():
                self._on_decide(uid, message.view)
            case HoldBarrier():
                self._hold_barrier()
            case Redirect() if uid == self._leader:
                self._on_redirect(message.leader)
            case Denied():
                self._effects.append(Rejected(message.reason))
            case RunFinished():
                self._effects.append(StopServer())
            case RequestConnection() | Note():
                self._forward(message)
            case _:
                self._on_message_to_leader(uid, message)
        return self._act_and_take_effects()

    def on_timer(self, name: str) -> list[Effect]:
        """A timer has expired."""
        self._timers.discard(name)
        kind, _, argument = name.partition(" ")
        match kind:
            case "remind" if self._rendezvous is not None:
                self._send_reminders(self._rendezvous)
            case "arrivals" if self._rendezvous is not None and argument == str(self._rendezvous.num_arrivals):
                self._stop_waiting(self._rendezvous)
            case "missing" if argument == str(self.view.number) and self._is_leader:
                for uid in self._missing_members():
                    self._suspect(uid, "it did not connect", "cut")
            case "left" if argument == str(self.view.number):
                self._suspect_leavers()
            case "label" if self._is_leader:
                self._reject_duplicate(int(argument))
            case "finished" if self._is_leader and self._all_agents_left():
                self._stop_servers()
            case "redirect":
                self._redirect(int(argument))
            case "retry":
                self._retry(int(argument))
            case "backoff":
                self._backing_off = False
            case "stuck" if self._proposal is not None and argument == self._proposal_name:
                self._on_stuck(self._proposal)
            case _:
                pass
        return self._act_and_take_effects()

    # Events from the communicator of this process

    def report_lost_peer(self, uid: int, reason: str) -> list[Effect]:
        """The data connection to another member was lost."""
        if self.is_member and not self._frozen:
            self._lost_peers[uid] = reason
            if self._is_leader:
                self._on_broken_connection(self.uid, uid, reason)
            elif self._leader in self._connected:
                self._send(self._leader, Suspect(uid, reason))
        return self._act_and_take_effects()

    def request_connection(self, uid: int, meeting_point: int) -> list[Effect]:
        """This process cannot connect to ``uid`` for data, and asks it to connect to ``meeting_point``."""
        self._forward(RequestConnection(uid, self.uid, meeting_point))
        return self._act_and_take_effects()

    def send_note(self, uid: int, data: bytes) -> list[Effect]:
        """This process has something for member ``uid``."""
        self._forward(Note(uid, data))
        return self._act_and_take_effects()

    def request_to_join(self, setup_checksum: str) -> list[Effect]:
        """This process has reached its first full synchronization and can join.

        ``setup_checksum`` is a checksum of what was passed to ``prepare()``.
        """
        if not self.is_member:
            self._setup_checksum = setup_checksum
            if self._leader in self._connected:
                self._send(self._leader, Ready(setup_checksum))
        return self._act_and_take_effects()

    def waiting_at_barrier(self, round: int) -> list[Effect]:
        """This process waits before the full synchronization in ``round``.

        That is the answer to :class:`~stretto.membership.effects.HoldAtBarrier`.
        """
        if self._holds_barrier and not self._frozen:
            self._held_round = round
            self._report_barrier()
        return self._act_and_take_effects()

    def request_new_view(self, reason: str) -> list[Effect]:
        """This process needs a new view with the same members. Any view that is decided next will do."""
        if self.is_member and not self._frozen:
            self._view_request = reason
            self._send_view_request()
        return self._act_and_take_effects()

    def report_frozen(self, number: int, report: Report) -> list[Effect]:
        """All exchanges of view ``number`` have ended.

        Called again if the process receives the model only after that: those who had it may all have failed.
        """
        if number == self.view.number and (self._report is None or (report.has_model and not self._report.has_model)):
            self._report = replace(report, first_round=self._first_round)
            if self._proposal is not None:
                self._add_own_report(self._proposal)
            if self._prepared_by is not None:
                self._send_promise(*self._prepared_by)
        return self._act_and_take_effects()

    def leave(self, *, is_stopped: bool = False) -> list[Effect]:
        """This process has finished, or ``is_stopped`` in the middle of its script."""
        self._stopped |= {self.uid} if is_stopped else set()
        self._leaving = True
        self._left.add(self.uid)
        self._effects.append(SaveVote(None))
        if self._leader in self._connected:
            self._send_leave()
        return self._act_and_take_effects()

    def end(self) -> list[Effect]:
        """This process is about to end. A leader that has left leads until now, unless a member has missed it."""
        if self._leaving and self._is_leader and not self._all_agents_left():
            self._step_down()
        return self._act_and_take_effects()

    # Queries

    def num_present(self) -> int:
        """Returns the number of agents and servers that are connected."""
        if self._rendezvous is not None:
            return len(self._rendezvous.present)
        return len(self._member_uids & (self._connected | {self.uid}))

    def missing_labels(self) -> tuple[int, ...]:
        """Returns the labels that the coordinator waits for before the first view."""
        return self._rendezvous.missing_labels() if self._rendezvous is not None else ()

    def is_replaced(self) -> bool:
        """Returns whether this coordinator is not needed, because its agents continue an earlier training."""
        return self._rendezvous is not None and self._rendezvous.training is not None

    # What to do next

    def _act_and_take_effects(self) -> list[Effect]:
        self._act()
        effects, self._effects = self._effects, []
        return effects

    def _act(self) -> None:
        """Does what the current state requires."""
        if self._rendezvous is not None:
            self._gather(self._rendezvous)
            return
        leader = self._expected_leader()
        if leader == self.uid:
            self._lead()
        elif self._leaving and self._leader == 0:
            return
        elif leader != 0:
            self._follow(leader)
        elif not self._waiting_to_retry:
            self._retry_later(0)

    def _lead(self) -> None:
        self._leader = self.uid
        for uid, hello in list(self._hellos.items()):
            self._answer_hello(uid, hello)
        if self._all_agents_left():
            self._finish_run()
        elif self._proposal is not None:
            self._advance(self._proposal)
        elif self._missing_members():
            self._start_timer(f"missing {self.view.number}", MEMBER_TIMEOUT)
        elif self._wants_change() and not self._backing_off:
            self._propose()
        else:
            self._request_barrier()

    def _forward(self, request: RequestConnection | Note) -> None:
        """Passes the request on to the process that it is for, or else to the leader, which knows all members."""
        if request.uid == self.uid and isinstance(request, Note):
            self._effects.append(Deliver(request.data))
        elif request.uid == self.uid and isinstance(request, RequestConnection):
            self._effects.append(ConnectTo(request.requester, request.meeting_point))
        elif request.uid in self._connected:
            self._send(request.uid, request)
        elif self._leader != self.uid:
            self._send(self._leader, request)

    def _gather(self, rendezvous: Rendezvous) -> None:
        """Registers processes that have connected to the coordinator, and begins the first view when all are there."""
        for uid, hello in list(self._hellos.items()):
            if hello.view_number > 0:
                self._meet_training(rendezvous, hello)
                continue
            reason = rendezvous.rejection_reason(hello)
            if reason:
                rendezvous.refused = f"rejected {self._name(uid)}: {reason}"
                self._reject(uid, reason)
                continue
            rendezvous.add(hello.participant)
            if rendezvous.missing_labels():
                self._send(uid, Waiting(rendezvous.missing_labels(), rendezvous.refused))
                if rendezvous.patience:
                    self._start_timer(f"arrivals {rendezvous.num_arrivals}", rendezvous.patience)
        self._hellos.clear()
        if rendezvous.training is not None:
            self._send_to_training(rendezvous, rendezvous.training)
            return
        participants = rendezvous.assign_labels()
        if participants:
            self._rendezvous = None
            self._propose_first_view(first_view(self.view, participants))
            self._act()

    def _stop_waiting(self, rendezvous: Rendezvous) -> None:
        """No other process has come for a long time. Perhaps the others have finished, and these were restarted."""
        missing = own_words().names(rendezvous.missing_labels())
        if rendezvous.begin_without_missing_agents():
            self._effects.append(
                Log(f"{missing} did not come in {rendezvous.patience:g} s: the run continues from its last checkpoint")
            )
        elif len(rendezvous.present) == 1:
            uid, _ = rendezvous.present.popitem()
            refused = f" ({rendezvous.refused})" if rendezvous.refused else ""
            self._reject(uid, f"{NOBODY_CAME} in {rendezvous.patience:g} s{refused}")

    def _meet_training(self, rendezvous: Rendezvous, hello: Hello) -> None:
        """A member of an earlier training has connected. If that can continue, this coordinator is not needed.

        That happens if the first agent was restarted, and with it the coordinator.
        """
        uid = hello.participant.uid
        words = own_words()
        if hello.leads and rendezvous.training is None:
            self._effects.append(Log(f"the other {words.agents} are still training: who has waited here joins them"))
        if hello.leads:
            rendezvous.training = hello.participant
        else:
            rendezvous.refused = (
                f"{words.name(hello.participant.label)} is still in an earlier training, which cannot continue "
                f"because most of its {words.agents} are gone: end it, or start all with {words.min_agents_option} 1"
            )
        self._disconnect(uid)

    def _send_to_training(self, rendezvous: Rendezvous, leader: Participant) -> None:
        for uid in list(rendezvous.present):
            self._send(uid, Redirect(leader))
            self._disconnect(uid)
        rendezvous.present.clear()

    def _send_reminders(self, rendezvous: Rendezvous) -> None:
        for uid in rendezvous.present:
            self._send(uid, Waiting(rendezvous.missing_labels(), rendezvous.refused))
        self._start_timer("remind", _REMINDER_INTERVAL)
