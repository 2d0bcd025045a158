"""Large models are synchronized in several rounds, with large buckets in pieces. Here small ones count as large."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import BATCH, KILLED, data, every_link, kill_this_agent, model
from support.processes import agents
from support.trainings import FEATURES
from torch import nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.agent.prepare import synchronizers
from stretto.autotune.forecast import Forecast, Situation, forecast
from stretto.autotune.forecast.situation import FREE
from stretto.core import Network, ParameterInfo
from stretto.core.registry import parse
from stretto.errors import Diverged
from stretto.simulation import SimulationOptions, run_seeds
from stretto.training.buckets.bucket import BucketOptions
from stretto.training.buckets.memory import private_memory
from stretto.training.local import transfers as transfers_module
from stretto.training.local.pseudo_gradients import PseudoGradients
from stretto.transport.simulated import SimNetwork

network = pytest.mark.network
WHOLE, STREAMED = 0, 256
"""Values of ``MIN_ROUND_BYTES``."""


def make_distant(monkeypatch: pytest.MonkeyPatch, nbytes: int) -> None:
    """Let agents merge their rounds up to this size."""
    monkeypatch.setattr(transfers_module, "_MAX_MERGED_BYTES", nbytes)
    monkeypatch.setattr(synchronizers.Synchronizers, "_network_between_hosts", lambda _: Network(0.04, 1e9))


def proof(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.proof)


def train(agent: Agent, strategy: str, round_bytes: int, place: str = "", batches: int | None = None) -> str:
    """Train a model with buffers, two dtypes and a parameter that is not contiguous, whose weights are edited once."""
    synchronizers.MIN_ROUND_BYTES = round_bytes
    net = nn.Sequential(nn.BatchNorm1d(FEATURES), *model(32).float())
    net[3].weight = nn.Parameter(net[3].weight.detach().t())
    net.scale = nn.Parameter(torch.ones((), dtype=torch.float64))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    agent.prepare(net, optimizer, strategy=strategy)
    transfers = agent._components.state.synchronizer.pseudo_gradients.transfers
    assert (len(transfers.rounds) > 3 and max(map(len, transfers.pieces)) > 1) == bool(round_bytes)
    shard = agent.shard(tuple(x[:60] for x in data()), BATCH, epochs=2, seed=3)
    if place:
        agent.checkpoint(place, every=1000.0)
    for x, y, _ in itertools.islice(shard, batches):
        if shard.batches_drawn == 11 and agent.rank == 1:
            net[1].bias.detach().zero_()
        functional.cross_entropy(net(x.float()) * net.scale, y).backward()
        optimizer.step()
        optimizer.zero_grad()
    return agent.digest() if batches is None else ""


@network
@pytest.mark.sampled(1)
@every_link
@pytest.mark.parametrize(
    "strategy", ["diloco(3)", "local_sgd(2)", "streaming_diloco(6, 3, 2)", "streaming_diloco(4, 2, 0, 0.5)", "easgd(3)"]
)
def test_two_agents_get_the_same_bits_as_with_one_round(strategy: str, link: str) -> None:
    assert agents(2, train, strategy, STREAMED, link=link) == agents(2, train, strategy, WHOLE, link=link)


@pytest.mark.proof
@network
@pytest.mark.parametrize(
    "strategy",
    [
        "diloco(3, outer=adaptive, codec=feedback(topk(0.2)))",
        proof("sparse_loco(3, 0.2)"),
        proof("diloco(3, codec=int4(stochastic=true))"),
        proof("diloco(3, codec=feedback(lowrank(1)))"),
        proof("streaming_diloco(6, 3, 2, codec=feedback(int4))"),
    ],
)
def test_resuming_is_exact(strategy: str, tmp_path: Path) -> None:
    agents(2, train, strategy, STREAMED, str(tmp_path), 7)
    assert agents(2, train, strategy, STREAMED, str(tmp_path)) == agents(2, train, strategy, STREAMED)


@network
@pytest.mark.parametrize("strategy", [proof("diloco(3)"), proof("streaming_diloco(6, 3, 2)")])
def test_a_run_that_was_saved_with_whole_buckets_resumes_exactly(strategy: str, tmp_path: Path) -> None:
    agents(2, train, strategy, WHOLE, str(tmp_path), 7)
    assert agents(2, train, strategy, STREAMED, str(tmp_path)) == agents(2, train, strategy, WHOLE)


@pytest.mark.proof
@network
@pytest.mark.parametrize("strategy", ["diloco(3, codec=feedback(int4))", proof("streaming_diloco(6, 3, 2)")])
def test_merged_rounds_give_the_same_bits(strategy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = agents(2, train, strategy, STREAMED, link="tcp")
    make_distant(monkeypatch, 1500)
    assert agents(2, train, strategy, STREAMED, link="tcp") == expected


@pytest.mark.parametrize(("strategy", "count"), [("diloco", 16), ("diloco(codec=int4)", 3), ("sparse_loco", 2)])
def test_distant_agents_have_fewer_rounds_and_the_same_last_one(strategy: str, count: int) -> None:
    net, measured = nn.Embedding(1024, 256), [Network()]
    options = BucketOptions(private_memory, min_round_bytes=STREAMED, network=lambda: measured[-1])
    transfers = PseudoGradients([net], parse(strategy, "strategy"), options).transfers
    near = [[one.piece for one in round] for round in transfers.rounds]
    measured.append(Network(delay=0.04, rate=40e3))
    distant = [[one.piece for one in round] for round in transfers.rounds]
    assert (len(near), len(distant)) == (16, count)
    assert distant[-1] == near[-1] and [*itertools.chain(*distant)] == [*itertools.chain(*near)]


def move_weights(agent: Agent, dies_in_round: int) -> list[float]:
    """Move all weights by 3 times the agent's number, and synchronize. Agent 2 dies when it writes a round."""
    synchronizers.MIN_ROUND_BYTES = STREAMED
    net, rounds, write_round = nn.ParameterList([torch.zeros(64, 64)]), itertools.count(), PseudoGradients.write_round

    def write_or_die(*arguments: Any) -> bool:
        if next(rounds) == dies_in_round and agent.label == 2:
            kill_this_agent()
        return write_round(*arguments)

    PseudoGradients.write_round = write_or_die
    optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
    agent.prepare(net, optimizer, strategy="local_sgd(1)")
    (net[0].sum() * -3.0 * agent.label).backward()
    optimizer.step()
    return net[0].detach().view(-1).tolist()


@network
@pytest.mark.sampled(1)
@every_link
def test_after_a_death_between_rounds_survivors_are_equal_and_have_lost_nothing(link: str) -> None:
    first, second, dead = agents(3, move_weights, 6, link=link, keep_errors=True)
    assert dead == KILLED and first == second
    assert [mean for mean, _ in itertools.groupby(first)] == [3.0, 1.5]


def diverge(agent: Agent) -> float:
    """Agent 1 gets huge weights, and an infinite one in a late round."""
    synchronizers.MIN_ROUND_BYTES = STREAMED
    net = nn.ParameterList([torch.zeros(64, 64)])
    optimizer = torch.optim.SGD(net.parameters(), lr=1.0)
    agent.prepare(net, optimizer, strategy="diloco(1)")
    (net[0].sum() * 1e30 + net[0][40, 0] * torch.inf if agent.rank else net[0].sum()).backward()
    with pytest.raises(Diverged):
        optimizer.step()
    return net[0].abs().max().item()


@network
def test_nothing_is_applied_if_a_later_round_is_not_finite() -> None:
    assert agents(2, diverge) == [1.0, torch.inf]


@pytest.mark.parametrize("overlap", [0, 1])
def test_parameters_that_overlap_in_memory_are_exchanged_in_one_round(overlap: int) -> None:
    memory = torch.zeros(129, 64)
    net = nn.ParameterList([nn.Parameter(memory[:64].t()), nn.Parameter(memory[64 - overlap :])])
    options = BucketOptions(private_memory, min_round_bytes=STREAMED)
    assert bool(PseudoGradients([net], parse("diloco", "strategy"), options).transfers.rounds) != overlap


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeds", "merged_bytes"), [(range(1), 0), proof(range(1, 25), 0), proof(range(25, 37), 1 << 20)], ids=str
)
@pytest.mark.parametrize(
    "strategy",
    [
        "diloco(2, outer=adaptive)",
        *map(proof, ["diloco(2)", "sparse_loco(2, 0.3)", "streaming_diloco(4, 2, 2, codec=int4)", "easgd(2)"]),
    ],
)
def test_with_faults_survivors_have_the_recomputed_weights_and_train_every_sample_once(
    strategy: str, seeds: range, merged_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_distant(monkeypatch, merged_bytes)
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", 1)
    tally = run_seeds(seeds, parse(strategy, "strategy"), SimulationOptions("storm"))
    assert not tally.breaks
    assert tally.outcomes["ended"] > len(seeds) * 3 // 4


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["diloco", "diloco(outer=adaptive)"])
def test_the_rounds_of_a_model_with_a_large_embedding_use_a_fifth_of_its_size(strategy: str) -> None:
    net = nn.Sequential(nn.Embedding(4001, 64), *(nn.Linear(64, 64) for _ in range(60)))
    options = BucketOptions(private_memory, min_round_bytes=STREAMED)
    pseudo_gradients = PseudoGradients([net], parse(strategy, "strategy"), options, 1 << 14)
    momentum, rounds = {id(p): torch.rand(p.numel()) for p in net.parameters()}, pseudo_gradients.transfers.rounds
    pseudo_gradients.load_momentum(momentum)
    assert all(torch.equal(pseudo_gradients.momentum[key], x) for key, x in momentum.items())
    tensors = [x for transfers in rounds for one in transfers for x in (one.memory.flat, one.memory.mean)]
    used = max(x.data_ptr() + x.nbytes for x in tensors) - min(x.data_ptr() for x in tensors)
    assert used < sum(p.nbytes for p in net.parameters()) / 5
    assert sum(one.piece.numel for transfers in rounds for one in transfers) == sum(p.numel() for p in net.parameters())


@pytest.mark.parametrize(("strategy", "copies"), [("diloco(1)", 2.2), ("diloco(1, codec=int4)", 2.15)])
def test_forecasts_include_the_memory_and_the_delays_of_rounds(strategy: str, copies: float) -> None:
    def forecast_with(delay: float) -> Forecast:
        parameters, network = (ParameterInfo("w", (16384, 4096)),), SimNetwork(delay=delay, rate=1e5)
        return forecast(strategy, Situation(parameters=parameters, compute=(0.0, 0.0), network=network, costs=FREE))

    near, distant = forecast_with(0.0), forecast_with(0.1)
    assert near.memory / (256 << 20) - 1 == pytest.approx(copies, abs=0.1)
    assert 16 <= (distant.seconds - near.seconds) / 0.1 <= 16 * 3 + 1
