"""Agents pull only the rows of a table that they look up, within the staleness limit."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import pytest
import torch
from chains import Chains, Life
from support.dying_agents import BATCH, KILLED, SAMPLES, data, kill_this_agent, wait_for_joining_agent
from support.processes import agents, running
from support.trainings import CLASSES
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import SGD

from stretto.agent.agent import Agent
from stretto.errors import UsageError
from stretto.parameter_server import ServerOptions

STALENESS = pytest.mark.parametrize("staleness", [0, 1, 3, None])


def pull(it: Chains, rank: int) -> Life:
    """Pull everything, and become active."""
    it.clients[rank].request_lease(0, [1, 0, 0], wants_barrier=False, barriers=0)
    it.clients[rank].pull(0)
    yield


def live(it: Chains, rank: int, steps: int = 8, few: int = 5) -> Life:
    """Look up ``few`` rows, check them, and push a gradient of them."""
    client, table = it.clients[rank], it.tables[rank]
    for step in range(1, steps + 1):
        rows = torch.tensor(sorted(it.random.sample(range(len(table)), few)))
        if it.server.lazy:
            client.look_up(0, 0, rows)
            yield
        assert all(bounded(it, rank, row, step) for row in rows.tolist())
        it.parts[rank].gradients = [(rows, torch.rand(few * it.width))]
        client.push(0, [1.0], -1, it.hyper)
        yield


def bounded(it: Chains, rank: int, row: int, step: int) -> bool:
    """Whether the row's values contain this agent's last push, and those of the others that the limit requires."""
    slot = next(s for s in it.slots if s.start <= row * it.width < s.stop)
    bound = it.server.staleness
    least = {uid: 0 if bound is None else step - 1 - bound for uid in it.uids} | {it.uids[rank]: step - 1}
    times = [x for x, clocks in it.seen[slot.number].values() if all(clocks[uid] >= c for uid, c in least.items())]
    return any(torch.equal(it.tables[rank][row], x[row - slot.start // it.width]) for x in times)


def trained(
    server: ServerOptions, seed: int, agents: int = 3, rows: int = 40, width: int = 4, epochs: int = 1
) -> Chains:
    """Train, and count ``nbytes`` from when all agents have everything."""
    it = Chains(server, agents, rows, width, Random(seed))
    it.run([pull(it, rank) for rank in range(agents)])
    it.nbytes = 0
    it.run([live(it, rank) for rank in range(agents)], epochs)
    return it


@pytest.mark.sampled(5)
@pytest.mark.slow
@STALENESS
@pytest.mark.parametrize("seed", range(4))
def test_rows_that_are_looked_up_respect_the_staleness_limit(staleness: int | None, seed: int) -> None:
    trained(ServerOptions(staleness, slot=160, lazy=True), seed, epochs=1 + seed)


@pytest.mark.slow
@STALENESS
def test_a_pull_returns_all_rows(staleness: int | None) -> None:
    it = trained(ServerOptions(staleness, slot=160, lazy=True), 5)
    it.run([pull(it, rank) for rank in range(it.size)])
    held = torch.cat([it.stocks[slot.number, it.chains[slot.number][0]].store.values for slot in it.slots])
    assert all(torch.equal(table.view(-1), held) for table in it.tables)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(4))
def test_with_delay_compensation_all_replicas_know_each_agents_rows(seed: int) -> None:
    it = trained(ServerOptions(2, compensate=0.1, slot=160, lazy=True), seed, epochs=1 + seed)
    for (number, _), stock in it.stocks.items():
        slot = it.slots[number]
        for uid, table in zip(it.uids, it.tables, strict=True):
            assert torch.equal(stock.store.state()["sent"][uid].view(-1), table.view(-1)[slot.start : slot.stop])


@pytest.mark.slow
def test_an_agent_receives_only_the_rows_that_it_looks_up() -> None:
    """Eight agents use five of 1,500 rows of 64 numbers at a time. Both numbers contain what they push."""
    every, some = (trained(ServerOptions(slot=50_000, lazy=lazy), 0, 8, 1500, 64).nbytes for lazy in (False, True))
    assert some < every / 2


# Real agents


class Words(nn.Module):
    """A model with two look-ups in one table; the second one depends on a layer and on rows of the table."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table, self.last = nn.Embedding(50, 4, sparse=True), nn.Linear(4, CLASSES)

    def forward(self, words: Tensor) -> Tensor:
        found: Tensor = self.last(self.table(words).tanh()) + self.last(self.table(input=words // 2))
        return found


def train(agent: Agent, strategy: str, dies: int = -1) -> dict[str, Any]:
    """Train two epochs. Agent 0 pulls the whole table after each step. ``dies``: an agent that dies in step 3."""
    net = Words()
    net, optimizer = agent.prepare(net, SGD(net.parameters(), lr=0.1), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=2, seed=3)
    for _, y, numbers in shard:
        functional.cross_entropy(net(numbers % 50), y).backward()
        if agent.label == dies and shard.batches_drawn == 3:
            kill_this_agent()
        optimizer.step()
        optimizer.zero_grad()
        if agent.label == 0:
            agent.pull()
    return {"digest": agent.digest(), "proof": shard.proof()}


@pytest.mark.network
def test_with_staleness_0_looking_up_rows_changes_no_bit() -> None:
    lives = [life for strategy in ("bsp", "bsp(lazy=true, slot=256)") for life in agents(3, train, strategy)]
    assert all(life == lives[0] for life in lives)


@pytest.mark.sampled(1)
@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "link"),
    [
        ("asp(lazy=true, slot=256)", "shm"),
        ("ssp(1, compensate=0.1, schedule=per_layer({embeddings: 2}), lazy=true, pull=int8)", "tcp"),
    ],
)
def test_all_agents_end_with_all_rows(strategy: str, link: str) -> None:
    first, *others = agents(3, train, strategy, link=link)
    assert all(life == first for life in others)


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize("strategy", ["asp", "bsp"])
def test_a_lost_table_is_put_together_from_the_rows_of_all_agents(strategy: str) -> None:
    ends = agents(4, train, f"{strategy}(lazy=true, replicas=1, slot=256)", 1, keep_errors=True)
    assert ends.pop(1) == KILLED
    assert all(end == ends[0] for end in ends) and f"{SAMPLES} samples, each exactly once" in ends[0]["proof"]


def dies(agent: Agent, life: int, strategy: str) -> dict[str, Any]:
    """Agent 1 dies in the third step of its first life. The others keep their fourth batch until it returns."""
    net = Words()
    net, optimizer = agent.prepare(net, SGD(net.parameters(), lr=0.1), strategy=strategy)
    shard = agent.shard(data(), BATCH, epochs=6, seed=3)
    for _, y, numbers in shard:
        functional.cross_entropy(net(numbers % 50), y).backward()
        if agent.label == 1 and life == 0 and shard.batches_drawn == 3:
            kill_this_agent()
        if agent.label != 1 and shard.batches_drawn == 4:
            wait_for_joining_agent(agent)
        optimizer.step()
        optimizer.zero_grad()
    return {"digest": agent.digest(), "proof": shard.proof()}


@pytest.mark.proof
@pytest.mark.network
@pytest.mark.parametrize("strategy", ["asp(lazy=true, slot=256)", "bsp(lazy=true, slot=256)"])
def test_a_restarted_agent_has_all_rows(strategy: str, tmp_path: Path) -> None:
    with running(3, dies, strategy, folder=tmp_path) as run:
        run.processes[0].wait("view", number=2)
        run.start(1)
        ends = run.results()
    assert ends.pop(1) == KILLED
    assert all(end == ends[0] for end in ends) and "each exactly once in each of 6 epochs" in ends[0]["proof"]


def look_past(agent: Agent) -> None:
    net = Words()
    net, optimizer = agent.prepare(net, SGD(net.parameters(), lr=0.1), strategy="asp(lazy=true)")
    for _ in range(2):
        functional.embedding(torch.tensor([agent.rank]), net.table.weight, sparse=True).sum().backward()
        optimizer.step()
        optimizer.zero_grad()


@pytest.mark.network
def test_a_look_up_outside_of_the_embedding_is_rejected() -> None:
    ends = agents(2, look_past, keep_errors=True)
    assert any(isinstance(end, UsageError) and "call the embedding itself" in str(end) for end in ends)
