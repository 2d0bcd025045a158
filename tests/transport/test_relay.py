"""Agents that cannot dial each other: one dials back when it is asked to; otherwise a third agent relays their data."""

from __future__ import annotations

import os
import resource
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import torch
from support.forked import ForkedPopen
from support.link_kinds import SECRET

from stretto.core import Member, World
from stretto.errors import Refused
from stretto.lab import Laboratory
from stretto.lab.fleet import EmulatedCluster
from stretto.transport import connector
from stretto.transport.addresses import join, split
from stretto.transport.connector import Connector
from stretto.transport.event_loop import EventLoop, Task
from stretto.transport.gateway import serve_gateway
from stretto.transport.gateway_lines import GatewayLines
from stretto.transport.handshake import Claim, Handshake, Purpose, authenticate
from stretto.transport.lanes import FAST_STRIPE_BYTES, LANES, Gauge
from stretto.transport.mesh import Mesh
from stretto.transport.relay import JOINED, Relay
from stretto.transport.sockets import listen_tcp
from stretto.transport.streams import SealedSocket
from stretto.transport.tcp_info import read_tcp_stats
from stretto.transport.tls import make_certificate

pytestmark = pytest.mark.network
DEADLINE = 100.0


class FirewalledAgent:
    """One agent on a machine of its own. If ``blocked``, nobody can dial it."""

    def __init__(self, uid: int, *, blocked: bool) -> None:
        self.loop = EventLoop()
        self.listener = listen_tcp("127.0.0.2")  # (127.0.0.1 is tried on one machine only)
        address = join(*self.listener.getsockname())
        if blocked:
            self.listener.close()
        self.member = Member(uid - 1, f"machine {uid}", 1, (address,), uid)
        self.lost: list[str] = []
        self.encrypted: list[bool] = []

    def enter(self, agents: Sequence[FirewalledAgent]) -> None:
        members = tuple(agent.member for agent in agents)
        self.connector = Connector(
            self.loop,
            self.member,
            members,
            SECRET,
            make_certificate(),
            unix=False,
            on_connected=self._adopt,
            on_failed=self._lose,
            request_dial=lambda uid, at: agents[uid - 1].connector.dial_back(self.member.uid, at),
            on_lane=lambda *lane: self.mesh.add_lane(*lane),  # noqa: PLW0108
        )
        if self.listener.fileno() >= 0:
            self.connector.accept_connections(self.listener)
        self.mesh = Mesh(
            self.loop,
            self.member.rank,
            World(1, members),
            self.connector.dial,
            on_disconnected=self.connector.disconnected,
            dial_lanes=self.connector.dial_lanes,
        )

    def _adopt(self, uid: int, sock: socket.socket) -> None:
        self.encrypted.append(isinstance(sock, SealedSocket))
        self.mesh.add_connection(uid, sock)

    def _lose(self, uid: int, why: str) -> None:
        self.lost.append(why)
        self.mesh.peer_lost(uid, why)

    def send(self, to: int, word: float) -> None:
        self.mesh.open_channel(7).send(to, (torch.full((100_000,), word),))

    def receive(self, whom: int) -> Task:
        link = self.mesh.open_channel(7)

        async def word() -> float:
            return float((await link.recv(whom)).payload[0].mean())

        return self.loop.spawn(word())

    def close(self) -> None:
        self.connector.stop()
        self.mesh.close()
        self.connector.close()
        self.loop.close()
        self.listener.close()


def run(agents: Sequence[FirewalledAgent], until: Callable[[], bool]) -> None:
    async def moment(loop: EventLoop) -> None:
        await loop.sleep(0.002)

    ends = time.monotonic() + DEADLINE
    while not until():
        assert time.monotonic() < ends, "they hang"
        for agent in agents:
            agent.loop.run(moment(agent.loop))


@pytest.fixture
def gather() -> Iterator[Callable[..., list[FirewalledAgent]]]:
    made: list[FirewalledAgent] = []

    def gather(*blocked: bool) -> list[FirewalledAgent]:
        made.extend(FirewalledAgent(uid, blocked=wall) for uid, wall in enumerate(blocked, start=1))
        for agent in made:
            agent.enter(made)
        return made

    yield gather
    for agent in made:
        agent.close()


def test_an_agent_that_cannot_be_dialled_is_asked_to_dial_back(gather: Callable[..., list[FirewalledAgent]]) -> None:
    agents = gather(False, True)
    agents[0].send(1, 3.0)
    run(agents, lambda: agents[1].mesh.is_connected(1))
    received = agents[1].receive(0)
    run(agents, lambda: received.done)
    assert received.value == 3.0


def test_an_incoming_connection_is_used_after_the_own_attempt_has_failed(
    gather: Callable[..., list[FirewalledAgent]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both dial. A firewall drops the packets of the first one, so its attempt ends long after the other's connection
    came in.
    """
    agents = gather(False, False)
    closed = agents[1].member.addresses[0]
    connects, attempts = connector._open_socket, []

    def dropped(address: str) -> socket.socket:
        if address != closed:
            return connects(address)
        attempts.append(address)
        deadline = time.monotonic() + DEADLINE
        while agents[1].member.uid not in agents[0].connector._incoming:
            assert time.monotonic() < deadline, "nobody calls"
            time.sleep(0.002)
        raise TimeoutError("no answer")

    monkeypatch.setattr(connector, "_open_socket", dropped)
    for rank, agent in enumerate(agents):
        agent.send(1 - rank, rank + 1.0)
    received = [agent.receive(1 - rank) for rank, agent in enumerate(agents)]
    run(agents, lambda: all(task.done for task in received))
    assert ([task.value for task in received], len(attempts)) == ([2.0, 1.0], 1)


@pytest.mark.parametrize("between", [0, 1, 2])
def test_two_agents_that_cannot_be_dialled_connect_through_a_third(
    between: int, gather: Callable[..., list[FirewalledAgent]]
) -> None:
    agents = gather(*(rank != between for rank in range(3)))
    one, other = (rank for rank in range(3) if rank != between)
    agents[one].send(other, 1.0)
    agents[other].send(one, 2.0)
    received = agents[one].receive(other), agents[other].receive(one)
    run(agents, lambda: all(task.done for task in received))
    assert [task.value for task in received] == [2.0, 1.0]
    sent, received = agents[between].connector.relay.byte_counts()
    assert sent >= 800_000
    assert received >= 800_000


@pytest.mark.parametrize("elsewhere", [False, True])
def test_relayed_data_is_encrypted(
    elsewhere: bool, gather: Callable[..., list[FirewalledAgent]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """``elsewhere``: the connections to the relay use TLS too until both agents are there."""
    if elsewhere:
        monkeypatch.setattr(connector, "is_this_machine", lambda host: False)
    agents = gather(False, True, True)
    agents[1].send(2, 1.0)
    received = agents[2].receive(1)
    run(agents, lambda: received.done)
    assert [agents[rank].encrypted for rank in (1, 2)] == [[True], [True]]


def test_without_a_relay_the_error_names_every_address_that_was_tried(
    gather: Callable[..., list[FirewalledAgent]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "_MAX_ATTEMPTS", 2)
    agents = gather(True, True)
    agents[0].send(1, 1.0)
    run(agents, lambda: bool(agents[0].lost))
    assert "Connection refused" in agents[0].lost[0]


def test_an_invalid_address_is_reported(
    gather: Callable[..., list[FirewalledAgent]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connector, "_MAX_ATTEMPTS", 1)
    agent, other = gather(False, False)
    odd = Member(other.member.rank, other.member.host, 1, ("somewhere:over",), other.member.uid)
    agent.connector.set_members((agent.member, odd))
    agent.send(1, 1.0)
    run([agent], lambda: bool(agent.lost))
    assert "somewhere:over" in agent.lost[0]


def test_the_relay_refuses_callers_without_the_secret(gather: Callable[..., list[FirewalledAgent]]) -> None:
    (agent,) = gather(False)
    proof = Handshake("a guess", Claim(Purpose.RELAY, 9, 8, agent.member.uid), is_dialer=True)
    with socket.create_connection(split(agent.member.addresses[0])) as sock, ThreadPoolExecutor(1) as beside:
        outcome = beside.submit(authenticate, sock, proof)
        run([agent], outcome.done)
    with pytest.raises(Refused, match="another secret"):
        outcome.result()


def test_the_relay_forgets_callers_that_have_hung_up(gather: Callable[..., list[FirewalledAgent]]) -> None:
    (agent,) = gather(False)
    ours, theirs = socket.socketpair()
    agent.connector.relay.add_caller(5, 6, theirs)
    ours.close()
    again, held = socket.socketpair()
    agent.connector.relay.add_caller(6, 5, held)
    assert not agent.connector.relay.is_forwarding
    again.close()


TRAINS = """
import torch, stretto
from torch import nn
agent = stretto.join()
torch.manual_seed(3)
net = nn.Linear(16, 16)
net = agent.prepare(net, strategy="allreduce(topology=ring)")
for step in range(30):
    net(torch.full((4, 16), float(agent.rank + step))).square().mean().backward()
    for p in net.parameters():  # (the first optimizer imports PyTorch's compiler, which takes long)
        p.data -= 1e-3 * p.grad
    net.zero_grad()
print("ended", agent.size, agent.steps, net.weight.detach().double().sum().item(), flush=True)
"""


@pytest.mark.skipif(os.geteuid() != 0 or not os.path.exists("/dev/net/tun"), reason="a laboratory needs root and a TUN")
@pytest.mark.usefixtures("forked_agents")
def test_agents_train_although_two_machines_cannot_reach_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def start(host: int, command: Sequence[str], **popen: Any) -> ForkedPopen:
        return ForkedPopen(command, preexec_fn=lambda: lab.enter(host), **popen)

    with Laboratory(hosts=3) as lab:
        monkeypatch.setattr(lab, "start", start)
        lab.cut(1, 2)
        script = tmp_path / "train.py"
        script.write_text(TRAINS)
        with EmulatedCluster(lab, [sys.executable, str(script)], tmp_path) as fleet:
            while fleet.running():
                time.sleep(0.05)
            said = [fleet.output(host).strip().partition("ended ")[2] for host in range(3)]
    assert said[0].startswith("3 30 ")
    assert said == [said[0]] * 3


@pytest.mark.parametrize(
    ("mbit", "round_trip", "is_crowded"), [(215, 0.1, True), (100, 0.04, False), (10_000, 0.001, False)]
)
def test_only_a_long_and_fast_link_fills_the_buffer_of_a_connection(
    mbit: int, round_trip: float, is_crowded: bool
) -> None:
    assert Gauge(round_trip).is_crowded(1.0, 0, mbit * 125_000) == is_crowded


@pytest.mark.parametrize(
    ("gbit", "round_trip", "must_wait", "is_capped"),
    [
        (4.8, 0.0002, True, True),
        (4.8, 0.0002, False, False),
        (2.5, 0.0002, True, False),
        (9.5, 0.0002, True, False),
        (4.8, 0.04, True, False),
    ],
)
def test_a_short_link_is_capped_if_the_sender_waits_at_about_5_gbit(
    gbit: float, round_trip: float, must_wait: bool, is_capped: bool
) -> None:
    """The sender writes 8 MB in each of ten exchanges, with a second between them."""
    gauge = Gauge(round_trip)
    rates = []
    for sent in range(1, 81):
        now = sent * 0.008 / gbit + (sent - 1) // 8
        rates.append(gauge.measure_rate(now, sent * 1_000_000, must_wait=must_wait and sent % 8 > 0))
    assert any(gauge.is_capped(rate) for rate in rates if rate is not None) == is_capped


def exchange_until(agents: Sequence[FirewalledAgent], until: Callable[[], bool]) -> None:
    """The first two agents send each other messages of many sizes, until one exchange after the condition."""
    messages = [torch.arange(numel) for numel in (1, 200_001, 0, 16_380, 7, 40_000)]

    async def exchange(rank: int) -> bool:
        link = agents[rank].mesh.open_channel(7)
        for x in messages:
            link.send(1 - rank, (x,))
        return all([(await link.recv(1 - rank)).payload[0].equal(x) for x in messages])

    is_last, ends = False, time.monotonic() + DEADLINE
    while not is_last:
        is_last, tasks = until(), [agents[rank].loop.spawn(exchange(rank)) for rank in (0, 1)]
        run(agents, lambda tasks=tasks: all(task.done for task in tasks))
        assert [(task.value, task.error) for task in tasks] == [(True, None)] * 2 and time.monotonic() < ends


@pytest.fixture
def crowd(gather, monkeypatch):
    """Return agents, and both ends of a connection that is crowded, or capped, for one side."""
    monkeypatch.setattr("stretto.transport.connector.is_this_machine", lambda _: False)

    def crowd(side: int, *blocked: bool, is_capped: bool = False):
        agents = gather(*blocked)
        exchange_until(agents, lambda: True)
        ends = [agents[rank].mesh.connection_to(2 - rank) for rank in (0, 1)]
        if is_capped:
            ends[side]._gauge = Gauge(round_trip=0.0002)
            ends[side]._gauge.measure_rate = lambda *_, **__: 4.8e9 / 8
        else:
            ends[side]._gauge.is_crowded = lambda *_: True
        return agents, ends

    return crowd


@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("blocked", [(False, False), (False, True), (True, True, False)], ids=str)
def test_messages_stay_whole_and_in_order_while_either_side_adds_lanes(crowd, side, blocked) -> None:
    agents, ends = crowd(side, *blocked)
    exchange_until(agents, lambda: all(end.lanes == LANES for end in ends))
    assert ends[0].tcp_stats().sent > ends[0].sent
    agents[0].mesh.send_goodbye()
    run(agents, lambda: not ends[1].is_open)
    assert ends[1].said_goodbye


@pytest.mark.parametrize("side", [0, 1])
def test_a_capped_connection_spreads_large_stripes_over_its_lanes_in_both_directions(crowd, side) -> None:
    agents, ends = crowd(side, False, False, is_capped=True)
    exchange_until(agents, lambda: all(end.lanes == LANES for end in ends))
    began = ends[0].sent
    exchange_until(agents, lambda: ends[0].sent > began + LANES * FAST_STRIPE_BYTES)
    for end in ends:
        assert end._stripe_bytes == FAST_STRIPE_BYTES
        assert all(read_tcp_stats(lane.sock, 0, 0).sent > FAST_STRIPE_BYTES for lane in end._streams)


@pytest.mark.parametrize("is_relayed", [False, True])
def test_lanes_pass_through_the_one_port_of_a_gateway(gather, is_relayed, monkeypatch, tmp_path) -> None:
    inbox, listener, agents = f"\0{hash(tmp_path)}-", listen_tcp("127.0.0.1"), gather(True, True)
    monkeypatch.setattr("stretto.transport.connector._DIRECT_SECONDS", 0)
    monkeypatch.setattr("stretto.transport.gateway_lines.inbox_address", lambda uid: f"{inbox}{uid}")
    monkeypatch.setattr("stretto.transport.gateway.inbox_address", lambda uid: f"{inbox}{0 if is_relayed else uid}")
    monkeypatch.setattr(Gauge, "is_crowded", lambda *_: True)
    with serve_gateway(listener, SECRET), ExitStack() as stack:
        for one in agents:
            gateways = one.connector._gateways = [join(*listener.getsockname())].copy
            lines = GatewayLines(one.member.uid, SECRET, gateways, lambda _, s, one=one: one.connector.accept_call(s))
            stack.enter_context(closing(lines)).start()
            run(agents, lines.shared)
        exchange_until(agents, lambda: all(agents[r].mesh.connection_to(2 - r).lanes == LANES for r in (0, 1)))


@pytest.mark.parametrize("allowed", [0, 2])
def test_a_connection_uses_the_lanes_that_it_can_get(crowd, allowed, monkeypatch) -> None:
    agents, ends = crowd(0, True, False)
    add, calls, warnings = agents[1].mesh.add_lane, iter(range(LANES)), []
    agents[1].mesh.add_lane = lambda *lane: next(calls) in (1, 4)[:allowed] and add(*lane)
    monkeypatch.setattr("stretto.transport.connector.logger.warning", warnings.append)
    exchange_until(agents, lambda: bool(warnings) or ends[1].lanes > 1)
    assert [end.lanes for end in ends] == [1 + allowed] * 2 and bool(warnings) == (not allowed)


def test_a_broken_lane_ends_the_connection_on_both_sides(crowd) -> None:
    agents, ends = crowd(0, False, False)
    exchange_until(agents, lambda: all(end.lanes == LANES for end in ends))
    sockets = [lane.sock for end in ends for lane in end._streams]
    sockets[3].shutdown(socket.SHUT_RDWR)
    for _ in range(4):
        agents[1].send(0, 1.0)
    run(agents, lambda: all(sock.fileno() < 0 for sock in sockets))
    assert agents[0].mesh.peer_error(2) and agents[1].mesh.peer_error(1)


def test_a_relay_forwards_more_lanes_than_its_limit_of_open_files_has_allowed():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with ExitStack() as stack:
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(list(Path("/proc/self/fd").iterdir())) + 32, limits[1]))
        relay = stack.enter_context(closing(Relay()))
        for _ in range(16):
            callers, ends = zip(socket.socketpair(), socket.socketpair(), strict=True)
            relay.join(*ends)
            for caller in map(stack.enter_context, callers):
                caller.settimeout(10)
                assert caller.recv(1) == JOINED
