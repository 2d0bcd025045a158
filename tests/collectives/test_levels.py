"""A compressed all-reduce averages within each host first, and many agents form groups."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor

import stretto.strategies  # noqa: F401  (registers the names)
from stretto.autotune.forecast.forecast import forecast_scaling
from stretto.autotune.forecast.situation import Situation
from stretto.codecs.metered import CodecMeter
from stretto.collectives import AllReduce
from stretto.communicator.session.bucket_codecs import BucketCodecs, RankInfo
from stretto.core import Link, ParameterInfo
from stretto.core.registry import parse
from stretto.core.round import BucketLayout
from stretto.errors import NonFinite, PeerLost
from stretto.transport.simulated.network import SimNetwork
from stretto.transport.simulated.simulator import Simulator


class Agents:
    """Simulated agents on ``hosts``, each with the codecs of one bucket."""

    def __init__(self, strategy: str, hosts: Sequence[int], numel: int = 600) -> None:
        self.strategy, self.hosts, self.numel, self.round = parse(strategy, "strategy"), tuple(hosts), numel, 0
        self.codecs = [self.new_codecs() for _ in hosts]

    def new_codecs(self) -> BucketCodecs:
        layout = BucketLayout(self.numel, (ParameterInfo("w", (20, self.numel // 20)),))
        return BucketCodecs(self.strategy, layout, 0, CodecMeter(lambda: 0.0))

    def place(self, rank: int) -> RankInfo:
        return RankInfo(len(self.hosts), rank, self.hosts)

    def draw(self) -> Tensor:
        return torch.randn(len(self.hosts), self.numel)

    def step(self, xs: Tensor) -> Tensor:
        """Return the mean, which is equal to the bit on all agents."""
        self.round += 1
        self.simulator = Simulator(len(self.hosts), hosts=self.hosts)
        means: list[Tensor] = self.simulator.run(
            lambda link: self.codecs[link.rank].all_reduce(
                link, xs[link.rank].clone(), self.place(link.rank), self.round
            )
        )
        assert all(torch.equal(mean, means[0]) for mean in means)
        return means[0]

    def residuals(self) -> Tensor:
        """End the world, and return what each agent has held back."""
        for codecs in self.codecs:
            codecs.flush()
        held = [codecs.state_dict()["owed"] for codecs in self.codecs]
        return torch.stack([torch.zeros(self.numel) if x is None else x for x in held])


@pytest.mark.slow
@pytest.mark.parametrize("each", [1, 4])
@pytest.mark.parametrize(
    ("strategy", "part"),
    [
        ("allreduce", 1.0),
        ("allreduce(codec=bf16)", 0.5),
        ("allreduce(codec=int8)", 0.26),
        ("allreduce(topology=hierarchical, codec=int8)", 0.26),
        ("diloco(codec=int4)", 0.14),
        ("diloco(codec=feedback(int4))", 0.14),
    ],
)
def test_a_host_sends_as_much_as_one_agent(strategy: str, part: float, each: int) -> None:
    agents = Agents(strategy, [0] * each + [1] * each, 200_000)
    agents.step(agents.draw())
    sent = sum(nbytes for (a, b), (_, nbytes) in agents.simulator.traffic().items() if a < each <= b)
    assert sent / (4 * agents.numel) == pytest.approx(part, abs=0.01)


UNEVEN, MANY = (0, 1, 0, 2, 0, 1), tuple(range(37))
LAYOUTS = {"uneven": UNEVEN, "one group": tuple(range(19)), "groups": MANY, "both": (*MANY, 3, 3, 20)}
CODECS = ["feedback(topk(0.1))", "feedback(int4)", "feedback(lowrank(1))"]


@pytest.mark.parametrize("hosts", [UNEVEN, pytest.param(tuple(range(100)), marks=pytest.mark.proof)], ids=len)
@pytest.mark.parametrize("codec", ["bf16", "int8", "int8(stochastic=true)"])
def test_every_agent_counts_the_same(codec: str, hosts: tuple[int, ...]) -> None:
    agents = Agents(f"allreduce(codec={codec})", hosts)
    xs = agents.draw() + torch.arange(len(hosts))[:, None] % 7
    torch.testing.assert_close(agents.step(xs), xs.mean(0), atol=0.1, rtol=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("hosts", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize("codec", CODECS)
def test_error_feedback_loses_nothing_also_when_the_first_agent_of_a_host_dies(
    codec: str, hosts: Sequence[int]
) -> None:
    """Only the residual of the dead agent is gone."""
    agents = Agents(f"allreduce(codec={codec})", hosts)
    lacking = sum(xs.mean(0) - agents.step(xs) for xs in (agents.draw(), agents.draw()))
    held = agents.residuals()
    torch.testing.assert_close(held.mean(0), lacking, atol=1e-5, rtol=0)
    agents.hosts, agents.codecs, xs = agents.hosts[1:], agents.codecs[1:], agents.draw()[1:]
    lacking = (xs + held[1:]).mean(0) - agents.step(xs)
    torch.testing.assert_close(agents.residuals().mean(0), lacking, atol=1e-5, rtol=0)


@pytest.mark.parametrize("codec", CODECS)
def test_a_round_is_repeated_and_a_run_resumed_exactly(codec: str) -> None:
    agents = Agents(f"allreduce(codec={codec})", UNEVEN)
    agents.step(xs := agents.draw())
    states, expected = [codecs.state_dict() for codecs in agents.codecs], agents.step(xs)
    for codecs in agents.codecs:
        codecs.roll_back(agents.round)
    assert torch.equal(agents.step(xs), expected)
    agents.codecs = [agents.new_codecs() for _ in states]
    for rank, (codecs, state) in enumerate(zip(agents.codecs, states, strict=True)):
        codecs.load_state_dicts([state], agents.place(rank), 1.0)
    assert torch.equal(agents.step(xs), expected)


@pytest.mark.parametrize("codec", CODECS)
def test_residuals_of_a_checkpoint_without_levels_are_sent_later(codec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    agents = Agents(f"allreduce(codec={codec})", UNEVEN)
    with monkeypatch.context() as before:
        before.setattr(AllReduce, "_has_levels", lambda *_: False)
        lacking = (xs := agents.draw()).mean(0) - agents.step(xs)
    lacking += xs.mean(0) - agents.step(xs)
    torch.testing.assert_close(agents.residuals().mean(0), lacking, atol=1e-5, rtol=0)


def test_lowrank_goes_on_with_the_factors_of_a_checkpoint_without_levels(monkeypatch: pytest.MonkeyPatch) -> None:
    resumed, unchanged = (Agents("allreduce(codec=lowrank(2))", UNEVEN) for _ in range(2))
    earlier, xs = resumed.draw(), resumed.draw()
    with monkeypatch.context() as before:
        before.setattr(AllReduce, "_has_levels", lambda *_: False)
        for agents in (resumed, unchanged):
            agents.step(earlier)
        expected = unchanged.step(xs)
    torch.testing.assert_close(resumed.step(xs), expected, atol=1e-4, rtol=0)


def test_the_agent_that_has_nan_gets_the_error() -> None:
    agents, blamed = Agents("allreduce(codec=int8)", (0, 0, 1, 1)), []
    xs = agents.draw()
    xs[1, 0] = torch.nan

    async def exchange(link: Link) -> None:
        try:
            await agents.codecs[link.rank].all_reduce(link, xs[link.rank], agents.place(link.rank), 1)
        except NonFinite:
            blamed.append(link.rank)
            raise

    with pytest.raises((NonFinite, PeerLost)):
        Simulator(4, hosts=agents.hosts).run(exchange)
    assert blamed == [1]


@pytest.mark.slow
def test_in_a_large_run_an_agent_talks_to_few_others() -> None:
    agents = Agents("allreduce(codec=int8)", range(64))
    agents.step(agents.draw())
    senders = [a for a, _ in agents.simulator.traffic()]
    assert max(map(senders.count, senders)) == 15 + 3


@pytest.mark.proof
@pytest.mark.parametrize("delay", [0.001, 0.05])
@pytest.mark.parametrize("numel", [100_000, 4_000_000])
def test_compression_is_never_forecast_to_be_slower_on_a_slow_network(numel: int, delay: float) -> None:
    parameters = tuple(ParameterInfo(f"w{i}", (numel // 4,)) for i in range(4))
    situation = Situation(parameters=parameters, compute=(0.01,) * 4, network=SimNetwork(rate=12.5e6, delay=delay))
    for agents in 8, 64, 1024, 10_000:
        plain, coded = (forecast_scaling(f"diloco(8{c})", situation, agents).seconds for c in ("", ", codec=int4"))
        assert coded <= plain
