"""The first agent, which runs the coordinator, is restarted with its machine, as a pod of Kubernetes is."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from support.ports import free_port
from support.processes import identity

from stretto.agent import join as joining
from stretto.agent.agent import Agent
from stretto.errors import TurnedAway
from stretto.lab import Laboratory
from stretto.membership import Coordinator, Hello, JoinResult, Participant, encode
from stretto.membership.connection import Credentials
from stretto.membership.dialer import connect
from stretto.membership.join import join_run
from stretto.transport.handshake import ANYONE
from stretto.transport.tls import make_certificate

pytestmark = pytest.mark.network

SECRET = "0123456789abcdef0123456789abcdef"


def join(address: str, rank: int, size: int, log: list[str]) -> JoinResult:
    return join_run(
        address,
        SECRET,
        rank,
        size,
        addresses=(),
        control_addresses=(),
        host="here",
        pid=os.getpid(),
        log=lambda one: log.append(str(one)),
    )


def test_a_new_coordinator_sends_agents_to_the_training_that_goes_on() -> None:
    log: list[str] = []
    with Coordinator(1, SECRET, "127.0.0.1") as training, Coordinator(3, SECRET, "127.0.0.1") as new:
        member = join(training.address, 0, 1, log)
        with ThreadPoolExecutor(1) as pool:
            restarted = pool.submit(join, new.address, 1, 3, log)
            while new.missing_labels() != (0, 2):
                time.sleep(0.01)
            leader = Participant(member.leader, 2, "here", 1, (), (training.address,))
            sock, _ = connect(
                new.address, Credentials(SECRET, leader.uid, make_certificate), ANYONE, "the new coordinator"
            )
            sock.sendall(encode(Hello(leader, 3, view_number=5, leads=True)))
            entry = restarted.result(20)
        assert entry.view == member.view and entry.rank is None
        assert new.is_replaced() and new.num_present() == 0
        for connection in (sock, entry.sock, member.sock):
            connection.close()


def train(agent: Agent) -> tuple[int, int, str]:
    """Return the number of agents, the batches that this one has trained, and a checksum of the weights."""
    torch.manual_seed(0)
    model = torch.nn.Linear(3, 1)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
    batches = 0
    for x in agent.shard(torch.arange(24.0).view(8, 3) / 24, 2):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        batches += 1
    return agent.size, batches, agent.digest()


def test_a_first_agent_that_returns_when_the_others_have_finished_ends_with_their_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(joining, "COORDINATOR_TIMEOUT", 0.2)
    checkpoint = {"STRETTO_CHECKPOINT": str(tmp_path)}
    with joining.join(environ=checkpoint) as agent:
        _, batches, digest = train(agent)
    assert batches == 4
    with pytest.raises(TurnedAway, match=r"agent 0 ends, because no other agent has come in 0\.2 s"):
        joining.join(environ=identity(f"127.0.0.1:{free_port()}", 0, 3))
    with joining.join(environ=identity(f"127.0.0.1:{free_port()}", 0, 3) | checkpoint) as agent:
        assert train(agent) == (1, 0, digest)


SCRIPT = """
import os, sys, time, torch, stretto
folder = sys.argv[1]
agent = stretto.join()
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Linear(30, 10)
model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
for (x,) in agent.shard(torch.utils.data.TensorDataset(torch.randn(10_000, 30)), 10, epochs=100):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.02)
    if agent.mean(float(os.path.exists(f"{folder}/stop"))):
        break
    if agent.label == 2:
        open(f"{folder}/.size", "w").write(f"{agent.size}")
        os.rename(f"{folder}/.size", f"{folder}/size")
open(f"{folder}/ended {agent.label}", "w").write(agent.digest())
"""


@pytest.mark.proof
@pytest.mark.skipif(os.geteuid() != 0 or not os.path.exists("/dev/net/tun"), reason="a laboratory needs root and a TUN")
def test_the_first_of_three_machines_fails_twice_and_rejoins(tmp_path: Path) -> None:
    script = tmp_path / "train.py"
    script.write_text(SCRIPT)
    said = tmp_path / "said"

    def wait_for(size: int) -> None:
        until = time.monotonic() + 120
        while not (tmp_path / "size").exists() or (tmp_path / "size").read_text() != str(size):
            assert time.monotonic() < until, said.read_text()
            time.sleep(0.1)

    with Laboratory(3) as lab, open(said, "a") as log:
        environ = {
            **os.environ,
            "WORLD_SIZE": "3",
            "MASTER_ADDR": lab.address(0),
            "MASTER_PORT": "29400",
            "STRETTO_SECRET": SECRET,
        }

        def start(host: int) -> subprocess.Popen[bytes]:
            command = [sys.executable, str(script), str(tmp_path)]
            return lab.start(host, command, env={**environ, "RANK": str(host)}, stdout=log, stderr=log)

        agents = [start(host) for host in range(3)]
        wait_for(3)
        for _ in range(2):
            for pid in lab.processes(0):
                os.kill(pid, signal.SIGKILL)
            agents[0].wait()
            wait_for(2)
            agents[0] = start(0)
            wait_for(3)
        (tmp_path / "stop").touch()
        assert [agent.wait(60) for agent in agents] == [0, 0, 0], said.read_text()
    digests = [path.read_text() for path in tmp_path.glob("ended *")]
    assert len(digests) == 3 and len(set(digests)) == 1
