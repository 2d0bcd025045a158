"""The first agent of a host reads the tensors of the others in shared memory, and gets the bits of the sockets."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from support import processes
from support.dying_agents import KILLED, kill_this_agent, wait_for_joining_agent
from torch import Tensor, nn

from stretto.agent.agent import Agent
from stretto.agent.prepare import synchronizers
from stretto.collectives import AllReduce, TaggedLink
from stretto.collectives.allreduce import _mean_at_first
from stretto.communicator.node_context import SharedTensors
from stretto.core import CodecSlot, Link, TensorInfo
from stretto.core.registry import parse
from stretto.errors import PeerLost, UsageError
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.transport import addresses
from stretto.transport.simulated.simulator import Simulator


class Memory:
    """What all simulated agents can read."""

    def __init__(self) -> None:
        self.tensors: list[Tensor] = []
        self.reads = 0

    def share(self, x: Tensor) -> Tensor | None:
        self.tensors.append(x)
        return torch.tensor([len(self.tensors) - 1])

    def open(self, location: Tensor, dtype: torch.dtype) -> Tensor:
        self.reads += 1
        return self.tensors[int(location)]


def exchange(simulator: Simulator, xs: Tensor, strategy: str, memory: Memory | None) -> list[Any]:
    parsed = parse(strategy, "strategy")

    def run(link: Link) -> Any:
        (own := TaggedLink(link, 0)).host_memory, x = memory, xs[link.rank].clone()
        return parsed.exchange.mean(own, x, parsed.codec, CodecSlot(TensorInfo.of(x)))

    return simulator.run(run, keep_errors=True)


def first_mean(xs: Tensor, topology: str, memory: Memory | None) -> Tensor:
    all_reduce = AllReduce(parse(topology, "topology"))
    simulator = Simulator(len(xs), hosts=(0,) * len(xs))
    return simulator.run(lambda link: _mean_at_first(all_reduce, link, xs[link.rank], memory))[0]


@pytest.mark.parametrize("topology", ["auto", "ring", "star", "tree", "double_tree", "butterfly"])
def test_the_mean_has_the_bits_of_the_all_reduce(topology: str) -> None:
    for size, dtype in (2, torch.float32), (3, torch.float16), (4, torch.bfloat16), (7, torch.float32):
        for numel in 3, 1001:
            xs, memory = torch.randn(size, numel).mul(1e4).to(dtype), Memory()
            assert torch.equal(first_mean(xs, topology, memory), first_mean(xs, topology, None))
            assert memory.reads == size - 1


@pytest.mark.proof
@pytest.mark.parametrize("topology", ["auto", "butterfly"])
@pytest.mark.parametrize("size", [4, 6])
def test_so_has_the_mean_of_large_tensors(topology: str, size: int) -> None:
    xs = torch.randn(size, 1_200_001)
    assert torch.equal(first_mean(xs, topology, Memory()), first_mean(xs, topology, None))


HOSTS = 0, 1, 0, 0, 1, 2


@pytest.mark.slow
@pytest.mark.parametrize("obstacle", ["", "share", "open"])
@pytest.mark.parametrize("codec", ["int4", "feedback(int4)", "bf16"])
def test_agents_use_sockets_if_they_cannot_share_memory(codec: str, obstacle: str) -> None:
    def refuse(*_: object) -> None:
        raise UsageError("cannot map it")

    xs, memory, strategy = torch.randn(len(HOSTS), 600), Memory(), f"allreduce(codec={codec})"
    vars(memory).update({"": {}, "share": {"share": lambda _: None}, "open": {"open": refuse}}[obstacle])
    expected = exchange(Simulator(len(HOSTS), hosts=HOSTS), xs, strategy, None)[0]
    assert all(torch.equal(x, expected) for x in exchange(Simulator(len(HOSTS), hosts=HOSTS), xs, strategy, memory))
    assert memory.reads == (0 if obstacle else 3)


def test_the_tensor_of_an_agent_that_leaves_while_it_is_read_is_in_no_mean() -> None:
    simulator = Simulator(len(HOSTS), hosts=HOSTS)
    simulator.kill(2, after_messages=1)
    first, *others = exchange(simulator, torch.randn(len(HOSTS), 600), "allreduce(codec=int4)", Memory())
    assert isinstance(first, PeerLost) and not any(isinstance(x, Tensor) for x in others)


@pytest.fixture
def _two_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Agent 3 claims to be on another host. Each agent is forked after its identity was made."""
    identity = processes.identity

    def identity_on_host(address: str, label: int, size: int) -> dict[str, str]:
        monkeypatch.setattr(addresses, "machine_id", lambda: f"host {label // 3}")
        return identity(address, label, size)

    monkeypatch.setattr(processes, "identity", identity_on_host)
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", 1)


class Training:
    def __init__(self, agent: Agent, strategy: str) -> None:
        self.model = nn.ParameterList(torch.ones(shape) for shape in [(1001,), (400, 257)])
        _, self.optimizer = agent.prepare(self.model, torch.optim.SGD(self.model.parameters(), 0.5), strategy=strategy)
        self.loader = agent.shard((torch.arange(32),), 1, seed=0)

    def step(self, batch: Sequence[Tensor]) -> None:
        generator = torch.Generator().manual_seed(int(batch[0].sum()))
        sum((p * torch.randn(p.shape, generator=generator)).sum() for p in self.model).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def train(agent: Agent, strategy: str) -> list[Any]:
    """Return the digest, and the bytes that this agent has sent for each parameter."""
    training, communicator = Training(agent, strategy), agent._components.communicator
    before = communicator.statistics().bytes_sent
    for batch in islice(training.loader, 2):
        training.step(batch)
    sent = communicator.statistics().bytes_sent - before
    return [agent.digest(), sent / sum(p.numel() for p in training.model)]


@pytest.mark.network
@pytest.mark.usefixtures("_two_hosts")
@pytest.mark.parametrize(
    "strategy", ["diloco(2, codec=int4)", pytest.param("allreduce(codec=int8)", marks=pytest.mark.proof)]
)
def test_only_payloads_pass_through_the_sockets_of_a_host(strategy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    digests, sent = zip(*processes.agents(4, train, strategy), strict=True)
    assert max(sent[1:3]) < 0.2
    monkeypatch.setattr(SharedTensors, "share", lambda *_: None)
    expected, sent = zip(*processes.agents(4, train, strategy), strict=True)
    assert min(sent[1:3]) > 4 and len({*digests, *expected}) == 1


def die_within_an_exchange(agent: Agent, life: int, victim: int) -> str:
    rounds, write_round = iter(range(999)), PseudoGradients.write_round

    def write_or_die(*arguments: Any) -> bool:
        return kill_this_agent() if next(rounds) == 5 else write_round(*arguments)

    if agent.label == victim and not life:
        PseudoGradients.write_round = write_or_die
    training = Training(agent, "diloco(2, codec=int4)")
    for number, batch in enumerate(training.loader, 1):
        if agent.label == 3 and number == 3:
            wait_for_joining_agent(agent)
        training.step(batch)
    assert max(float(p.detach().abs().max()) for p in training.model) < 20
    return agent.digest()


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.usefixtures("_two_hosts")
@pytest.mark.parametrize("victim", [0, 1])
def test_agents_stay_equal_if_one_of_a_host_dies_within_an_exchange_and_returns(victim: int, tmp_path: Path) -> None:
    with processes.running(4, die_within_an_exchange, victim, folder=tmp_path) as run:
        run.processes[3].wait("waits")
        run.start(victim)
        results = run.results()
    assert results.pop(victim) == KILLED and len(results) == 4 and len(set(results)) == 1
