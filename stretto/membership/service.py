"""Runs a :class:`~stretto.membership.state_machine.MembershipStateMachine` in a thread of its own.

The thread has an event loop with the control connections and timers, and saves votes to disk. Other threads pass events
to it with :meth:`MembershipService.post`. :class:`Callbacks` are called in the service's thread.
"""

from __future__ import annotations

import socket
import threading
import time
import traceback
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from stretto.core.user_messages import Slow, TrainingWaits, UserMessage
from stretto.errors import NetworkError, UsageError
from stretto.membership.connection import Credentials
from stretto.membership.control_channel import ControlChannel
from stretto.membership.dialer import connect
from stretto.membership.effects import (
    AgentsFinished,
    ConnectTo,
    ContactLeader,
    Deliver,
    Dial,
    Disconnect,
    Effect,
    Freeze,
    HoldAtBarrier,
    Install,
    Log,
    Rejected,
    Removed,
    SaveVote,
    Send,
    StartTimer,
    StopServer,
    Suspected,
)
from stretto.membership.listener import listen
from stretto.membership.messages import STORE_UID, Hello, Prepare, Propose, View, encode
from stretto.membership.standing import Standing, is_waiting_expected, load_gateways, load_given_up, save_standing
from stretto.membership.state_machine import MembershipStateMachine
from stretto.membership.stores.base import Store
from stretto.membership.stores.voter import Answer, StoreVoter, join_addresses
from stretto.membership.stragglers import StragglerDetector
from stretto.membership.vote_file import save_vote
from stretto.transport import addresses
from stretto.transport.event_loop import EventLoop
from stretto.transport.gateway import Gateway
from stretto.transport.gateway_lines import SHARED_GATEWAYS, GatewayLines
from stretto.transport.handshake import ANYONE, Purpose
from stretto.transport.tls import make_certificate

_STRAGGLER_CHECK_INTERVAL: Final = 0.5
_GIVEN_UP_CHECK_INTERVAL: Final = 0.5
_LISTEN_RETRY_INTERVAL: Final = 2.0
"""Seconds between attempts to listen at the coordinator's address. The coordinator may only be stopped."""


def _ignore(*args: Any, **fields: Any) -> None:
    pass


@dataclass(frozen=True, slots=True)
class Callbacks:
    """Functions that are called in the service's thread; see :mod:`~stretto.membership.effects`.

    Attributes:
        on_freeze: For :class:`~stretto.membership.effects.Freeze`.
        on_hold_barrier: For :class:`~stretto.membership.effects.HoldAtBarrier`.
        on_view: For :class:`~stretto.membership.effects.Install`.
        on_removed: For :class:`~stretto.membership.effects.Removed`.
        on_outside: ``on_outside(view)``: this process knows of a new view in which it is no member.
        on_latest_round: ``on_latest_round(round)``: the latest exchange round that any agent has begun; called
            regularly.
        on_rejected: For :class:`~stretto.membership.effects.Rejected`.
        on_agents_finished: For :class:`~stretto.membership.effects.AgentsFinished`.
        on_stop_server: For :class:`~stretto.membership.effects.StopServer`.
        on_connection_request: For :class:`~stretto.membership.effects.ConnectTo`.
        on_note: For :class:`~stretto.membership.effects.Deliver`.
        on_data_call: ``on_data_call(socket)``: a gateway has put a connection for data through. Called in any thread.
        log: For messages to the user.
        log_event: ``log_event(name, **fields)`` writes to the event log.
        on_error: ``on_error(error)``: the thread has ended with an unexpected error.
    """

    on_freeze: Callable[[int], object] = _ignore
    on_hold_barrier: Callable[[], object] = _ignore
    on_view: Callable[[View], object] = _ignore
    on_removed: Callable[[str], object] = _ignore
    on_outside: Callable[[View], object] = _ignore
    on_latest_round: Callable[[int], object] = _ignore
    on_rejected: Callable[[str], object] = _ignore
    on_agents_finished: Callable[[], object] = _ignore
    on_stop_server: Callable[[], object] = _ignore
    on_connection_request: Callable[[int, int], object] = _ignore
    on_note: Callable[[bytes], object] = _ignore
    on_data_call: Callable[[socket.socket], object] = socket.socket.close
    log: Callable[[UserMessage | str], object] = _ignore
    log_event: Callable[..., object] = _ignore
    on_error: Callable[[Exception], object] = _ignore


@dataclass(frozen=True, slots=True)
class ServiceOptions:
    """The resources of a :class:`MembershipService`.

    Attributes:
        secret: The secret of the run.
        listeners: Sockets for control connections from other processes. The service closes them.
        leader: An open control connection, as the uid of the process at the other end and the socket.
        join_addresses: Addresses where joining processes look for the run. They are its gateways. If the coordinator
            is gone, the service listens at those that belong to this machine.
        vote_folder: Where votes are saved, and the files of :mod:`~stretto.membership.standing`.
        trainer_state: Returns the state of the training process, a letter as in ``/proc/PID/stat``.
        latest_round: Returns the latest exchange round that the training process has begun.
        store: Decides on views instead of the voters, and lists the members for joining processes. The service closes
            it.
        is_gateway: Whether the ``listeners`` accept connections for all processes of the run.
    """

    secret: str
    listeners: Sequence[socket.socket] = ()
    leader: tuple[int, socket.socket] | None = None
    join_addresses: Sequence[str] = ()
    vote_folder: Path | None = None
    trainer_state: Callable[[], str] = field(default=lambda: "R")
    latest_round: Callable[[], int] = field(default=lambda: 0)
    store: Store | None = None
    is_gateway: bool = False


class MembershipService:
    """The thread that runs the membership of a process.

    Attributes:
        num_present: The number of connected members, as of the latest event.
        missing_labels: The labels that a coordinator still waits for, as of the latest event.
        is_replaced: Whether this coordinator is not needed, as of the latest event.
        lines: Keep this process reachable through the gateways.
    """

    def __init__(
        self, machine: MembershipStateMachine, options: ServiceOptions, callbacks: Callbacks, thread_name: str
    ) -> None:
        self._machine, self._options, self._callbacks = machine, options, callbacks
        self._loop: EventLoop
        self._control: ControlChannel
        self._started = threading.Event()
        self._close_requested = self._closing = self._contacting_leader = False
        self._guarded_addresses: set[str] = set()
        """Those ``join_addresses`` where this process listens in place of the coordinator."""
        self._known_guard = 0
        """Another member that listens there."""
        self._store_voter: StoreVoter | None = None
        self._last_warning = ""
        self._failures: dict[int, str] = {}
        """Why the latest connection to each member has ended or failed."""
        self._standing: Standing | None = None
        self.num_present, self.missing_labels = machine.num_present(), machine.missing_labels()
        self.is_replaced = False
        self.lines = GatewayLines(machine.uid, options.secret, self._gateways, self._on_call)
        self._thread = threading.Thread(target=self._run, name=thread_name, daemon=True)

    def start(self) -> None:
        """Starts the thread."""
        if self._options.store is not None:
            self._options.store.announce(self._machine.participant)
        self._thread.start()
        self._started.wait()

    def close(self) -> None:
        """Sends pending messages, for at most a second, and ends the thread. Can be called at any time."""
        if self._close_requested:
            return
        self._close_requested = True
        if self._thread.ident is None:
            for listener in self._options.listeners:
                listener.close()
        else:
            self._loop.call_soon(self._begin_to_close)
            self._thread.join()
        if self._options.store is not None:
            self._options.store.close()

    @property
    def gateway(self) -> Gateway:
        """Puts callers through to other processes. Available after :meth:`start`."""
        return self._control.gateway

    def _gateways(self) -> Sequence[str]:
        return load_gateways(self._options.vote_folder) or self._options.join_addresses

    def _on_call(self, purpose: Purpose, sock: socket.socket) -> None:
        if purpose is Purpose.RENDEZVOUS:
            self._loop.call_soon(lambda: self._control.accept_call(sock))
        else:
            self._callbacks.on_data_call(sock)

    def _begin_to_close(self) -> None:
        # Runs in the loop, after everything that was posted before.
        self._carry_out(self._machine.end())
        self._closing = True

    def post(self, event: Callable[[MembershipStateMachine], list[Effect]]) -> None:
        """Passes an event to the state machine, from any thread: ``post(lambda machine: machine.leave())``."""
        if not self._close_requested and self._started.is_set():
            self._loop.call_soon(lambda: self._carry_out(event(self._machine)))

    # In the service's thread

    def _run(self) -> None:
        try:
            self._run_loop()
        except Exception as e:
            traceback.print_exc()
            self.num_present, self.missing_labels = 0, ()
            self._callbacks.on_error(e)

    def _run_loop(self) -> None:
        options = self._options
        self._loop = EventLoop()
        self._control = ControlChannel(
            self._loop,
            self._machine.participant,
            options.secret,
            () if options.is_gateway else options.listeners,
            on_message=lambda uid, message: self._carry_out(self._machine.on_message(uid, message)),
            on_connected=self._on_connected,
            on_disconnected=self._on_disconnected,
            log=self._on_refused,
            trainer_state=options.trainer_state,
            latest_round=options.latest_round,
            gateways=self.lines.shared,
        )
        for listener in options.listeners if options.is_gateway else ():
            self._control.add_gateway_socket(listener)
        self._loop.spawn(self._report_stragglers())
        if options.vote_folder is not None:
            self._loop.spawn(self._watch_given_up(options.vote_folder))
        if options.join_addresses:
            self._loop.spawn(self._watch_for_coordinators(options.join_addresses[0]))
        if options.store is not None:
            self._store_voter = StoreVoter(
                options.store, self._on_store_answer, self._callbacks.log, self._raise_in_loop
            )
        try:
            if self._gateways():
                self.lines.start()
            self._carry_out(self._machine.start())
            if options.leader is not None:
                self._control.add_connection(*options.leader)
            self._started.set()
            while not self._closing:
                self._loop.run_once()
            self._loop.run(self._control.close_gracefully())
        finally:
            self._started.set()
            if self._store_voter is not None:
                self._store_voter.close()
            self.lines.close()
            self._control.close()
            self._loop.close()

    def _raise_in_loop(self, error: Exception) -> None:
        """Ends the service with an error that has occurred in another thread."""

        def fail() -> None:
            raise error

        self._loop.call_soon(fail)

    def _on_store_answer(self, answer: Answer) -> None:
        self._loop.call_soon(lambda: self._carry_out(self._machine.on_message(STORE_UID, answer)))

    def _on_refused(self, text: str) -> None:
        self._callbacks.log(text)
        self._carry_out(self._machine.on_refused(text))

    def _on_connected(self, uid: int, hello: Hello | None) -> None:
        self._carry_out(self._machine.on_connected(uid) if hello is None else self._machine.on_hello(hello))

    def _on_disconnected(self, uid: int, kind: str, reason: str) -> None:
        members = {member.uid for member in self._machine.view.members}
        self._failures = {other: why for other, why in (self._failures | {uid: reason}).items() if other in members}
        self._carry_out(self._machine.on_disconnected(uid, reason, kind))

    def _on_timer(self, name: str) -> None:
        if not self._closing:
            self._carry_out(self._machine.on_timer(name))

    def _carry_out(self, effects: list[Effect]) -> None:
        self.num_present, self.missing_labels = self._machine.num_present(), self._machine.missing_labels()
        self.is_replaced = self._machine.is_replaced()
        if self.is_replaced:
            self._control.answer_only_as_gateway()
        for effect in effects:
            self._carry_out_one(effect)
        self._report_standing()

    def _report_standing(self) -> None:
        folder, standing = self._options.vote_folder, self._machine.standing
        if standing == self._standing:
            return
        self._standing = standing
        if standing.state == "outside":
            self._callbacks.on_outside(self._machine.view)
        if folder is not None:
            save_standing(folder, self._machine.participant.label, replace(standing, voters=self._machine.voter_labels))

    async def _watch_given_up(self, folder: Path) -> None:
        """Tells the state machine which processes the launcher has given up."""
        known: frozenset[int] = frozenset()
        while not self._closing:
            labels = load_given_up(folder)
            if labels != known:
                known = labels
                self._carry_out(self._machine.give_up(labels))
            await self._loop.sleep(_GIVEN_UP_CHECK_INTERVAL)

    def _carry_out_one(self, effect: Effect) -> None:
        match effect:
            case Send(uid, message) if uid == STORE_UID:
                if self._store_voter is not None and isinstance(message, Prepare | Propose):
                    self._store_voter.submit(message)
            case Send(uid, message):
                self._control.send(uid, message)
            case Dial(participant):
                self._control.dial(participant, lambda: self._machine.hello)
            case Disconnect(uid):
                self._control.disconnect(uid)
            case ContactLeader():
                self._contact_leader()
            case StartTimer(name, seconds):
                self._loop.sleep(seconds).add_done_callback(lambda _: self._on_timer(name))
            case SaveVote(vote):
                if self._options.vote_folder is not None:
                    self._warn(save_vote(self._options.vote_folder, self._machine.participant.label, vote))
            case Install(view):
                self._callbacks.on_view(view)
                self._listen_for_joining()
            case _:
                self._call_back(effect)

    def _call_back(self, effect: Effect) -> None:
        match effect:
            case Freeze(number):
                self._callbacks.on_freeze(number)
            case HoldAtBarrier():
                self._callbacks.on_hold_barrier()
            case Removed(reason):
                self._callbacks.on_removed(reason)
            case Rejected(reason):
                self._callbacks.on_rejected(reason)
            case AgentsFinished():
                self._callbacks.on_agents_finished()
            case StopServer():
                self._callbacks.on_stop_server()
            case ConnectTo(uid, meeting_point):
                self._callbacks.on_connection_request(uid, meeting_point)
            case Deliver(data):
                self._callbacks.on_note(data)
            case Log(TrainingWaits() as waits):
                self._callbacks.log(self._with_attempts(waits))
            case Log(notice):
                self._callbacks.log(notice)
            case Suspected(_, label, kind, reason):
                self._callbacks.log_event("suspect", peer=label, what=kind, why=reason)

    def _with_attempts(self, waits: TrainingWaits) -> TrainingWaits:
        """Returns the message with the reasons why the attempts to reach the missing members have failed."""
        connected = self._control.connected_uids()
        missing = [one for one in self._machine.view.members if one.uid in self._failures and one.uid not in connected]
        attempts = tuple((one.label, self._failures[one.uid]) for one in missing[:3])
        silent = self._gateways()[:SHARED_GATEWAYS] if attempts and not self.lines.shared() else ()
        return replace(waits, attempts=attempts, silent_gateways=tuple(silent))

    def _warn(self, text: str) -> None:
        """Logs a warning, unless it is empty or the same as the last one."""
        if text and text != self._last_warning:
            self._callbacks.log(text)
        self._last_warning = text

    async def _report_stragglers(self) -> None:
        """Reports agents that keep the others waiting, while this process is the leader."""
        detector, view = StragglerDetector(), self._machine.view
        while not self._closing:
            await self._loop.sleep(_STRAGGLER_CHECK_INTERVAL)
            self._callbacks.on_latest_round(self._control.latest_round_of_run())
            if self._machine.view is not view:
                detector, view = StragglerDetector(), self._machine.view
            if view.leader != self._machine.uid or is_waiting_expected(self._options.vote_folder):
                continue
            labels = {agent.uid: agent.label for agent in view.agents}
            rounds = {uid: round for uid, round in self._control.latest_rounds().items() if uid in labels}
            for straggler in detector.observe(time.monotonic(), rounds):
                label = labels[straggler.uid]
                self._callbacks.log_event("suspect", peer=label, what="slow", why=straggler.description)
                self._callbacks.log(Slow(label, straggler.description))

    # Joining processes without a coordinator

    def _listen_for_joining(self) -> None:
        """Listens at the coordinator's address if the coordinator is gone, to redirect joining processes.

        All members on that machine try; the first one succeeds, and is the gateway from then on.
        """
        if self._closing or self._machine.view.coordinator is not None or not self._machine.is_member:
            return
        for address in () if load_gateways(self._options.vote_folder) else self._options.join_addresses:
            host, port = addresses.split(address)
            if address not in self._guarded_addresses and addresses.is_this_machine(host):
                try:
                    self._control.add_gateway_socket(listen(host, port))
                    self._guarded_addresses.add(address)
                except UsageError:
                    self._loop.sleep(_LISTEN_RETRY_INTERVAL).add_done_callback(lambda _: self._listen_for_joining())
                    return

    async def _watch_for_coordinators(self, address: str) -> None:
        """Looks for new coordinators at the run's address while this process leads without one.

        If the machine of the first agent is restarted, that agent begins a new coordinator there, and processes that
        join wait at it. The coordinator sends them here when it learns of this training (:attr:`Hello.leads`).
        """
        while not self._closing:
            await self._loop.sleep(_LISTEN_RETRY_INTERVAL)
            machine = self._machine
            has_guard = address in self._guarded_addresses or self._known_guard in self._control.connected_uids()
            if machine.view.coordinator is None and machine.hello.leads and not has_guard:
                self._contact_leader([address])

    def _contact_leader(self, join_addresses: Sequence[str] | None = None) -> None:
        """Connects to a process at the addresses for joining processes, in a thread since that blocks."""
        if not self._contacting_leader and (self._options.join_addresses or self._options.store):
            self._contacting_leader = True
            known = {self._machine.uid, *(self._control.connected_uids() if join_addresses is None else ())}
            threading.Thread(
                target=self._run_leader_search, args=(join_addresses, known), name="stretto-find-leader", daemon=True
            ).start()

    def _run_leader_search(self, join_addresses: Sequence[str] | None, known: set[int]) -> None:
        try:
            self._search_leader(self._join_addresses() if join_addresses is None else join_addresses, known)
        except Exception as e:
            self._raise_in_loop(e)

    def _search_leader(self, join_addresses: Sequence[str], known: set[int]) -> None:
        credentials = Credentials(self._options.secret, self._machine.uid, cache(make_certificate))
        for address in join_addresses:
            try:
                sock, uid = connect(address, credentials, ANYONE, f"the process at {address}")
            except OSError, NetworkError:
                continue
            if uid not in known and not self._closing:
                self._loop.call_soon(lambda sock=sock, uid=uid: self._add_leader_connection(uid, sock))  # type: ignore[misc]
                return
            sock.close()
        self._contacting_leader = False

    def _join_addresses(self) -> Sequence[str]:
        if self._options.store is None:
            return self._gateways()
        try:
            return join_addresses(self._options.store)
        except NetworkError:
            return ()

    def _add_leader_connection(self, uid: int, sock: socket.socket) -> None:
        self._contacting_leader = False
        if uid in self._control.connected_uids():
            self._known_guard = uid
            sock.close()
            return
        sock.sendall(encode(self._machine.hello))
        self._control.add_connection(uid, sock)
