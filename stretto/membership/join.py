"""How a process joins a run: it finds the leader, authenticates, introduces itself, and waits for a view."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from stretto.core.user_messages import UserMessage, WaitingToStart
from stretto.core.words import own_words
from stretto.core.world import FIRST_SERVER
from stretto.errors import NetworkError, PeerLost, ProtocolError, Refused, UsageError
from stretto.membership.connection import Credentials
from stretto.membership.coordinator import new_uid
from stretto.membership.dialer import connect, reach
from stretto.membership.listener import split_addresses
from stretto.membership.messages import (
    MAX_MESSAGE_BYTES,
    UNASSIGNED_LABEL,
    Assigned,
    Decide,
    Decoder,
    Denied,
    Heartbeat,
    Hello,
    Message,
    Participant,
    Redirect,
    View,
    Vote,
    Waiting,
    encode,
)
from stretto.membership.standing import load_gateways
from stretto.membership.state import NOBODY_CAME, RUN_IS_OVER
from stretto.membership.stores.base import open_store
from stretto.membership.stores.voter import join_addresses
from stretto.transport.addresses import split
from stretto.transport.gateway_lines import SHARED_GATEWAYS
from stretto.transport.handshake import ANYONE
from stretto.transport.tls import make_certificate

COORDINATOR_TIMEOUT: Final = 300.0
"""Seconds to wait for a coordinator that does not answer. Slow clusters start their machines minutes apart."""
_QUIET_SECONDS: Final = 2.0
"""Seconds before the user is told what the process waits for."""
_MESSAGE_INTERVAL: Final = 10.0
_STARTING_SECONDS: Final = 20.0
_OPEN_THE_PORT: Final = "if it has started, open its port, and use the address and number that the port has outside"
_MIN_RETRY_DELAY: Final = 0.05
_MAX_RETRY_DELAY: Final = 1.0


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The result of :func:`join_run`.

    Attributes:
        participant: This process, with its label.
        view: The current view. If this process is not a member of it, it joins with a later one.
        sock: The control connection to ``leader``: blocking, possibly with TLS, with nothing buffered.
        leader: The uid of the process that answered.
        join_addresses: Where other processes find this run. Empty if there is a store.
    """

    participant: Participant
    view: View
    sock: socket.socket
    leader: int
    join_addresses: tuple[str, ...] = ()

    @property
    def rank(self) -> int | None:
        """The rank of this process in the view; None if it is not a member."""
        return next((rank for rank, member in enumerate(self.view.members) if member.uid == self.participant.uid), None)


class RunIsOver(UsageError):
    """The process has come after all agents had finished."""


class NobodyCame(UsageError):
    """The process has waited alone for too long."""


def join_run(
    address: str,
    secret: str,
    rank: int | None,
    num_agents: int,
    *,
    addresses: Sequence[str],
    control_addresses: Sequence[str],
    host: str,
    pid: int,
    is_server: bool = False,
    vote: Vote | None = None,
    log: Callable[[UserMessage | str], object] = lambda text: None,
    host_coordinator: Callable[[], object] | None = None,
    folder: Path | None = None,
) -> JoinResult:
    """Joins a run. Returns when there is a view.

    Args:
        address: The address of the coordinator, or of members that may lead after it; several are separated by commas
            and tried in turn. Of several ports of one host, the run has one, and others may belong to other runs. Or
            the URL of a store, which lists the members.
        secret: The secret of the run.
        rank: The number of this agent or server; None for the lowest free one.
        num_agents: The number of agents in the first view.
        addresses: Where other agents connect for data, the best one first.
        control_addresses: Where others connect for the membership protocol.
        host: Identifies this machine (:func:`stretto.transport.addresses.machine_id`).
        pid: Process id of this process.
        is_server: Whether this process is a parameter server.
        vote: The vote of its predecessor (:func:`stretto.membership.vote_file.load_vote`).
        log: Called with messages that say what the process waits for.
        host_coordinator: Starts the coordinator. Called once if no process of the run answers. So an agent that was
            restarted joins the training that it has left, instead of waiting for the others in a new one.
        folder: Where the launcher may keep newer addresses (:func:`stretto.membership.standing.save_gateways`).

    Raises:
        UsageError: The run does not accept this process: it expects another number of agents, the rank is taken, or the
            run is over.
        Refused: The other side has another secret or version, or is not a Stretto process.
        NetworkError: There was no answer for :data:`COORDINATOR_TIMEOUT` seconds.
        PeerLost: The coordinator ended before all processes had joined.
    """
    label = UNASSIGNED_LABEL if rank is None else rank + FIRST_SERVER * is_server
    participant = Participant(
        new_uid(), label, host, pid, tuple(addresses), tuple(control_addresses), is_server=is_server
    )
    return _Joiner(address, secret, Hello(participant, num_agents, 0, vote), log, host_coordinator, folder).join()


class _Joiner:
    """The state of :func:`join_run`."""

    def __init__(
        self,
        address: str,
        secret: str,
        hello: Hello,
        log: Callable[[UserMessage | str], object],
        host_coordinator: Callable[[], object] | None,
        folder: Path | None,
    ) -> None:
        self._address, self._secret, self._hello, self._log = address, secret, hello, log
        self._host_coordinator, self._folder = host_coordinator, folder
        self._credentials = Credentials(secret, hello.participant.uid, cache(make_certificate))
        self._name = own_words().name(hello.participant.label, is_server=hello.participant.is_server)
        self._next_addresses: list[str] = []
        """Where to try next."""
        self._redirection: tuple[Participant, str] | None = None
        """The leader that was named last, and the address at which it was named."""
        self._found_at = ""
        """The one of the given addresses where a process of the run has answered."""
        self._started = time.monotonic()
        self._next_message = self._started + _QUIET_SECONDS

    def join(self) -> JoinResult:
        delay = _MIN_RETRY_DELAY
        while True:
            try:
                result = self._request_to_join(*self._connect())
            except Refused as e:
                if self._host_coordinator is None and not self._has_several_ports() and not load_gateways(self._folder):
                    raise
                self._on_no_answer(str(e))
            except (OSError, PeerLost) as e:
                self._on_no_answer(e.strerror if isinstance(e, OSError) and e.strerror else str(e))
            else:
                if result is not None:
                    return result
            if self._next_addresses or self._redirection:
                continue
            if self._host_coordinator is not None and not self._found_at:
                host, self._host_coordinator = self._host_coordinator, None
                host()
                continue
            time.sleep(delay)
            delay = min(2 * delay, _MAX_RETRY_DELAY)

    def _connect(self) -> tuple[socket.socket, int, str]:
        """Returns a connection to the process that is asked next, its uid, and its address."""
        if self._redirection is not None:
            (leader, address), self._redirection = self._redirection, None
            gateways = dict.fromkeys([address, *self._given_addresses()[:SHARED_GATEWAYS]])
            result = reach(leader, self._credentials, self._hello.participant.host, list(gateways))
            if not isinstance(result, socket.socket):
                raise PeerLost(f"{own_words().name(leader.label)} leads the run, but {result.reason}")
            return result, leader.uid, address
        self._next_addresses = self._next_addresses or self._find_addresses()
        address = self._next_addresses.pop(0)
        return *connect(address, self._credentials, ANYONE, f"the coordinator at {address}"), address

    def _given_addresses(self) -> list[str]:
        return [] if "://" in self._address else list(load_gateways(self._folder)) or split_addresses(self._address)

    def _has_several_ports(self) -> bool:
        """Returns whether the coordinator may be at one of several ports of its host."""
        hosts = [] if "://" in self._address else [split(one)[0] for one in split_addresses(self._address)]
        return len(set(hosts)) < len(hosts)

    def _join_addresses(self) -> tuple[str, ...]:
        """Returns the given addresses without other ports of the host where the run was found."""
        if "://" in self._address:
            return ()
        given, found = split_addresses(self._address), self._found_at
        return tuple(one for one in given if one == found or not found or split(one)[0] != split(found)[0])

    def _find_addresses(self) -> list[str]:
        self._found_at = ""
        if "://" not in self._address:
            return self._given_addresses()
        with contextlib.closing(open_store(self._address, self._secret)) as store:
            found = join_addresses(store)
        if not found:
            raise PeerLost("no process has joined yet")
        return list(found)

    def _request_to_join(self, sock: socket.socket, leader: int, address: str) -> JoinResult | None:
        """Sends the Hello and waits for a view. Returns None if another process leads, or none does yet."""
        try:
            sock.sendall(encode(self._hello))
            return self._wait_for_view(sock, leader, address)
        except BaseException:
            sock.close()
            raise

    def _wait_for_view(self, sock: socket.socket, leader: int, address: str) -> JoinResult | None:
        decoder = Decoder(MAX_MESSAGE_BYTES)
        own = self._hello.participant
        missing: tuple[int, ...] | None = None
        while True:
            message = _read_message(sock, decoder)
            match message:
                case Decide(view):
                    self._found_at = address if address in split_addresses(self._address) else self._found_at
                    participant = next((member for member in view.members if member.uid == own.uid), own)
                    return JoinResult(participant, view, sock, leader, self._join_addresses())
                case Assigned(label):
                    own = replace(own, label=label)
                case Waiting():
                    missing = message.missing
                    if time.monotonic() > self._next_message:
                        self._log(WaitingToStart(own.label, own.is_server, missing, address, message.refused))
                case Denied():
                    raise _error_for(message, f"the coordinator at {address} rejected {self._name}")
                case Redirect():
                    self._found_at = self._found_at or address
                    self._redirection, self._next_addresses = (message.leader, address), []
                    break
                case None if missing is not None and self._host_coordinator is None:
                    raise NetworkError(
                        f"{self._name} lost the coordinator at {address} while {_describe_missing(missing)} had not "
                        "joined; start again"
                    )
                case None:
                    break
                case Heartbeat():
                    pass
                case _:
                    raise ProtocolError(f"the leader at {address} sent a {type(message).__name__} before a view")
        sock.close()
        return None

    def _on_no_answer(self, reason: str) -> None:
        """Tells the user now and then that there is no coordinator yet, and gives up in the end."""
        now, places = time.monotonic(), ",".join(self._given_addresses()) or self._address
        if now - self._started > COORDINATOR_TIMEOUT:
            raise NetworkError(
                f"{self._name} found no coordinator at {places} in {COORDINATOR_TIMEOUT:g} s ({reason}); is the "
                f"launcher or {own_words().name(0)} running there, and does a firewall block the port?"
            )
        if now > self._next_message:
            advice = "it may still be starting" if now - self._started < _STARTING_SECONDS else _OPEN_THE_PORT
            self._log(f"{self._name} waits for the coordinator at {places} ({reason}); {advice}")
            self._next_message = now + _MESSAGE_INTERVAL


def _read_message(sock: socket.socket, decoder: Decoder) -> Message | None:
    """Returns the next message without reading any data after it, or None if the connection has ended."""
    while True:
        try:
            data = sock.recv(decoder.bytes_missing)
        except ConnectionError:
            return None
        if not data:
            return None
        for message in decoder.feed(data):
            return message


def _error_for(denial: Denied, event: str) -> UsageError:
    """Returns the error for a denial. Two of its reasons are constants of the protocol, the same for all commands."""
    if denial.reason.startswith(NOBODY_CAME):
        return NobodyCame(denial.reason)
    kind = RunIsOver if denial.reason == RUN_IS_OVER else UsageError
    return kind(f"{event}: {denial.reason}")


def _describe_missing(labels: Sequence[int]) -> str:
    return own_words().names(labels) or "the others"
