"""The membership of one agent or server, for use by its communicator."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from pathlib import Path

from stretto.core.user_messages import UserMessage
from stretto.membership.control_channel import process_state
from stretto.membership.messages import Participant, Report, View
from stretto.membership.service import Callbacks, MembershipService, ServiceOptions
from stretto.membership.state_machine import MembershipStateMachine
from stretto.membership.stores.base import Store
from stretto.membership.vote_file import load_vote


class MembershipClient:
    """Keeps a process in the run. Its methods can be called from any thread.

    Callbacks are called in a separate thread and must not block.

    Args:
        participant: This process.
        secret: The secret of the run.
        view: A view with this process as a member, or, if it is still joining, the current view of the others.
        leader_socket: The control connection that :func:`~stretto.membership.join.join_run` made.
        leader: The uid of the process at its other end; 0 for the leader of ``view``.
        listener: The socket for control connections from other processes.
        join_addresses: Addresses where joining processes look for the run.
        min_agents: Continue with as few agents if there is no majority.
        vote_folder: Folder for the vote, so that it survives a restart.
        trainer_pid: Process id of the training process.
        latest_round: Returns the latest exchange round that the training process has begun.
        store: The store that decides on views, if there is one. Must be opened after the last fork.
        on_freeze: ``on_freeze(view_number)``: end all exchanges of this view, then call :meth:`report_frozen`.
        on_hold_barrier: Wait before the next full synchronization until the view changes, and call
            :meth:`waiting_at_barrier`.
        on_view: ``on_view(view)``: this process is a member of a new view.
        on_removed: ``on_removed(reason)``: the others continue without this process. To return, call
            :meth:`request_to_join` at the next full synchronization.
        on_outside, on_latest_round: See :class:`~stretto.membership.service.Callbacks`.
        on_rejected: ``on_rejected(reason)``: the run does not accept this process.
        on_stop_server: All agents have left, so this server can stop.
        on_connection_request: ``on_connection_request(uid, meeting_point)``: another member cannot connect to this
            process. Connect to it, or meet it at a third member.
        on_note: ``on_note(data)``: another member has called :meth:`send_note`.
        on_data_call: ``on_data_call(socket)``: a gateway has put a connection for data through.
        log: Called with messages for the user.
        log_event: ``log_event(name, **fields)`` writes to the event log.
        on_error: ``on_error(error)``: the membership has ended with an unexpected error.
    """

    def __init__(
        self,
        participant: Participant,
        secret: str,
        *,
        view: View,
        leader_socket: socket.socket,
        listener: socket.socket,
        on_freeze: Callable[[int], object],
        on_hold_barrier: Callable[[], object],
        on_view: Callable[[View], object],
        on_removed: Callable[[str], object],
        on_rejected: Callable[[str], object],
        log: Callable[[UserMessage | str], object],
        log_event: Callable[..., object],
        on_error: Callable[[Exception], object] = lambda error: None,
        on_outside: Callable[[View], object] = lambda view: None,
        on_latest_round: Callable[[int], object] = lambda round: None,
        on_stop_server: Callable[[], object] = lambda: None,
        on_connection_request: Callable[[int, int], object] = lambda uid, meeting_point: None,
        on_note: Callable[[bytes], object] = lambda data: None,
        on_data_call: Callable[[socket.socket], object] = socket.socket.close,
        leader: int = 0,
        join_addresses: Sequence[str] = (),
        min_agents: int | None = None,
        vote_folder: Path | None = None,
        trainer_pid: int = 0,
        latest_round: Callable[[], int] = lambda: 0,
        store: Store | None = None,
    ) -> None:
        leader = leader or view.leader
        vote = load_vote(vote_folder, participant.label)
        is_member = any(member.uid == participant.uid for member in view.members)
        machine = MembershipStateMachine.for_participant(
            participant, view, leader, vote=None if is_member else vote, min_agents=min_agents
        )
        trainer_state: Callable[[], str] = (lambda: process_state(trainer_pid)) if trainer_pid else (lambda: "R")
        options = ServiceOptions(
            secret,
            (listener,),
            (leader, leader_socket),
            join_addresses,
            vote_folder,
            trainer_state,
            latest_round,
            store,
        )
        callbacks = Callbacks(
            on_freeze=on_freeze,
            on_hold_barrier=on_hold_barrier,
            on_view=on_view,
            on_removed=on_removed,
            on_outside=on_outside,
            on_latest_round=on_latest_round,
            on_rejected=on_rejected,
            on_stop_server=on_stop_server,
            on_connection_request=on_connection_request,
            on_note=on_note,
            on_data_call=on_data_call,
            log=log,
            log_event=log_event,
            on_error=on_error,
        )
        self._service = MembershipService(machine, options, callbacks, "stretto-membership")

    def start(self) -> None:
        """Starts the thread."""
        self._service.start()

    def close(self) -> None:
        """Sends pending messages, for at most a second, and ends the thread. May be called again."""
        self._service.close()

    def gateways(self) -> Sequence[str]:
        """Returns the addresses of the gateways through which the other members can be reached."""
        return self._service.lines.shared()

    @property
    def relays_data(self) -> bool:
        """Whether this process is a gateway through which agents exchange tensors now."""
        return self._service.gateway.relays_data

    def relayed_bytes(self) -> tuple[int, int]:
        """Returns the bytes of those tensors that it has sent and received."""
        return self._service.gateway.byte_counts()

    def request_to_join(self, setup_checksum: str) -> None:
        """Reports that this joining agent has reached its first full synchronization.

        ``setup_checksum`` is a checksum of what was passed to ``prepare()``.
        """
        self._service.post(lambda machine: machine.request_to_join(setup_checksum))

    def waiting_at_barrier(self, round: int) -> None:
        """Reports that this process waits before the full synchronization in ``round``; see ``on_hold_barrier``."""
        self._service.post(lambda machine: machine.waiting_at_barrier(round))

    def request_new_view(self, reason: str) -> None:
        """Requests a new view with the same members, since what this process holds has changed."""
        self._service.post(lambda machine: machine.request_new_view(reason))

    def report_lost_peer(self, uid: int, reason: str) -> None:
        """Reports that the data connection to another member was lost."""
        self._service.post(lambda machine: machine.report_lost_peer(uid, reason))

    def request_connection(self, uid: int, meeting_point: int) -> None:
        """Asks a member that this process cannot connect to for data to connect to ``meeting_point`` instead.

        That is this process, or a member that can relay.
        """
        self._service.post(lambda machine: machine.request_connection(uid, meeting_point))

    def send_note(self, uid: int, data: bytes) -> None:
        """Sends bytes to another member. They are lost if the leader changes meanwhile."""
        self._service.post(lambda machine: machine.send_note(uid, data))

    def report_frozen(self, view_number: int, report: Report) -> None:
        """Reports that all exchanges of a view have ended, and how far this process has come."""
        self._service.post(lambda machine: machine.report_frozen(view_number, report))

    def leave(self, *, is_stopped: bool = False) -> None:
        """Reports that this process leaves: it has finished, or ``is_stopped`` in the middle of its script."""
        self._service.post(lambda machine: machine.leave(is_stopped=is_stopped))
