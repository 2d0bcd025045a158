"""Asynchronous averaging applies every update exactly once in any order of events, and training converges below a
bound.

Agent i minimises f_i(x) = |x - b_i|²/2 with steps lr (x - b_i + noise), and averages at the same time. The loss is that
of the mean over agents, |u|²/2 with u = mean(x) - mean(b). Averaging preserves the sum, and agents have the same speed,
so a step of a random agent changes u by -lr/n u on average (Lian et al. 2018, arXiv 1710.06952, section 4; here all
functions have the same curvature, so staleness adds no bias). It increases E|u|² by (lr/n)² (|u|² + S + noise²), with S
the mean of |x_i - b_i - u|². So after T steps of each of n agents

    E loss <= (1 - lr/n)^(2nT) |u_0|²/2 + lr/(4n) (S + noise²) / (1 - lr/2n)

S is at most 4 mean|b_i - mean(b)|² as long as agents are no further from their mean than their own minima from the mean
of these, where they would end without averaging.

The centre of elastic averaging has no gradient of its own. On average, k steps of all agents and one averaging are the
matrix [[(1 - alpha) g, alpha], [n alpha g, 1 - n alpha]] with g = (1 - lr)^k. Its largest eigenvalue replaces (1 -
lr/n)^(nk).
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from support import link_kinds
from torch import Tensor

from stretto import strategies
from stretto.collectives import TaggedLink, check_equal
from stretto.collectives.graphs.matching import Matching
from stretto.core import Codec, CodecSlot, Link, TensorInfo
from stretto.core.registry import parse
from stretto.core.tensor_info import derive_seed
from stretto.errors import PeerLost, UsageError
from stretto.strategies.async_gossip import PairwiseAveraging
from stretto.strategies.easgd import Elastic
from stretto.strategies.noloco import NoLoCo
from stretto.transport.simulated import SimNetwork, Simulator

STEPS, LR, NOISE, FEATURES = 16, 0.2, 0.3, 6
IDENTITY: Codec = parse("identity", "codec")


class Finished(Exception):
    """Raised when an agent has finished, to stop its server."""


@dataclass
class Agent:
    """Final state of an agent. ``moved`` is the sum of its own training steps."""

    x: Tensor
    moved: Tensor
    codec_slot: CodecSlot


@dataclass(frozen=True)
class Training:
    """A run of ``size`` agents with a random order of events. With odd seeds, agents train while they average.

    With ``lr`` 0, agents start at their minima and are only changed by averaging. A step takes about ``pace`` seconds.
    """

    mixing: Any
    seed: int
    size: int
    codec: Codec = IDENTITY
    lr: float = LR
    steps: int = STEPS
    every: int = 1
    pace: float = 1.0

    @property
    def minima(self) -> Tensor:
        generator = torch.Generator().manual_seed(self.seed)
        return torch.randn(self.size, FEATURES, generator=generator, dtype=torch.float64)

    @property
    def begin(self) -> Tensor:
        return torch.zeros_like(self.minima) if self.lr else self.minima

    def world(self) -> Simulator:
        draw = random.Random(self.seed)
        network = SimNetwork(delay=10 ** draw.uniform(-3, 0), jitter=10 ** draw.uniform(-3, 0.5), rate=1e6)
        return Simulator(self.size, network, seed=self.seed)

    def run(self) -> list[Agent]:
        return self.world().run(self.live)

    async def live(self, link: Link) -> Agent:
        like = TensorInfo((FEATURES,), torch.float64, seed=self.seed, local_seed=derive_seed(self.seed, link.rank))
        agent = Agent(self.begin[link.rank].clone(), torch.zeros(FEATURES, dtype=torch.float64), CodecSlot(like))
        with suppress(Finished):
            await link.gather(self.mixing.serve(link, self.codec, agent.codec_slot), self._work(link, agent))
        return agent

    async def _work(self, link: Link, agent: Agent) -> None:
        draw = random.Random(f"{self.seed} {link.rank}")
        if self.seed % 2:
            await link.gather(self._train(link, agent, draw, mixes=False), self._mix_on(link, agent))
        else:
            await self._train(link, agent, draw, mixes=True)
        if isinstance(self.mixing, PairwiseAveraging):
            owed = self.mixing.take_pending(agent.codec_slot)
            agent.x += 0 if owed is None else owed
        await check_equal(TaggedLink(link, 1), "end", "")
        raise Finished

    async def _train(self, link: Link, agent: Agent, draw: random.Random, *, mixes: bool) -> None:
        generator = torch.Generator().manual_seed(derive_seed(self.seed, link.rank))
        noise = torch.randn(self.steps, FEATURES, generator=generator, dtype=torch.float64) * NOISE
        target = self.minima[link.rank]
        for step in range(self.steps):
            await link.sleep(self.pace * draw.expovariate(1.0))
            move = (agent.x - target + noise[step]) * -self.lr
            agent.x += move
            agent.moved += move
            if mixes and (step + 1) % self.every == 0:
                await self._mix(link, agent, step)

    async def _mix_on(self, link: Link, agent: Agent) -> None:
        for step in range(0, self.steps, self.every):
            await self._mix(link, agent, step)
            await link.sleep(self.pace * self.every)

    async def _mix(self, link: Link, agent: Agent, clock: int) -> None:
        given = agent.x.clone()
        agent.x += await self.mixing.mix(link, given, self.codec, agent.codec_slot, clock) - given


def total(agents: Sequence[Agent]) -> Tensor:
    """Return the sum of the weights of all agents, and of the centre if there is one."""
    whole = torch.stack([a.x for a in agents]).sum(0)
    if "centre" in agents[0].codec_slot.state:
        whole += torch.cat([a.codec_slot.state["centre"] for a in agents])
    return whole


def unanswered(agents: Sequence[Agent]) -> list[tuple[int, int]]:
    """Return the pairs of agents with a different number of requests and answers."""
    return [
        (i, j)
        for i, a in enumerate(agents)
        for j, times in a.codec_slot.state["asked"].items()
        if agents[j].codec_slot.state["answered"].get(i) != times
    ]


def loss(training: Training, agents: Sequence[Agent]) -> float:
    mean = torch.stack([a.x for a in agents]).mean(0)
    return float((mean - training.minima.mean(0)).square().sum()) / 2


def bound(training: Training) -> float:
    """Return the bound of the module docstring for the mean of :func:`loss`."""
    n, minima = training.size, training.minima
    centre = minima.mean(0)
    spread = 4 * float((minima - centre).square().sum(1).mean())
    left = (1 - LR / n) ** (n * STEPS)
    if isinstance(training.mixing, Elastic):
        alpha, g = training.mixing.alpha, (1 - LR) ** training.every
        means = torch.tensor([[(1 - alpha) * g, alpha], [n * alpha * g, 1 - n * alpha]])
        left = float(torch.linalg.eigvals(means).abs().max()) ** (STEPS // training.every)
    wandering = LR / (4 * n) * (spread + FEATURES * NOISE**2) / (1 - LR / (2 * n))
    return left**2 * float(centre.square().sum()) / 2 + wandering


def moved(training: Training, agents: Sequence[Agent]) -> float:
    """Return the difference between the sum over agents and the sum of all training steps."""
    return float((total(agents) - training.begin.sum(0) - torch.stack([a.moved for a in agents]).sum(0)).abs().max())


def spread(xs: Tensor) -> float:
    return float((xs - xs.mean(0)).square().sum())


every_mixing = pytest.mark.parametrize("mixing", [PairwiseAveraging(), Elastic(0.15)], ids=["pairs", "elastic"])


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(50), pytest.param(range(50, 1000), marks=pytest.mark.proof)], ids=str)
@pytest.mark.parametrize(("mixing", "every"), [(PairwiseAveraging(), 1), (Elastic(0.15), 4)], ids=["pairs", "elastic"])
def test_random_schedules_converge_and_apply_every_update_exactly_once(mixing: Any, every: int, seeds: range) -> None:
    torch.set_num_threads(1)
    ratios, asked = [], 0
    for seed in seeds:
        training = Training(mixing, seed, size=2 + seed % 5, every=every)
        agents = training.run()
        assert moved(training, agents) < 1e-9, f"seed {seed}"
        assert not unanswered(agents), f"seed {seed}"
        asked += sum(sum(a.codec_slot.state["asked"].values()) for a in agents)
        ratios.append(loss(training, agents) / bound(training))
    assert asked >= 2 * len(seeds) * STEPS // every
    assert sum(ratios) / len(ratios) < 1
    assert max(ratios) < 10


@pytest.mark.slow
@pytest.mark.sampled(1)
@every_mixing
@pytest.mark.parametrize("codec", ["int8", "int4", "ternary", "topk(0.5)", "feedback(topk(0.2))", "bf16"])
def test_lossy_codecs_do_not_change_the_sum_over_agents(mixing: Any, codec: str) -> None:
    for seed in range(10):
        training = Training(mixing, seed, size=2 + seed % 5, codec=parse(codec, "codec"))
        agents = training.run()
        assert moved(training, agents) < 1e-9, f"seed {seed}"
        assert not unanswered(agents)


@pytest.mark.slow
@pytest.mark.sampled(1)
@every_mixing
@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 50), marks=pytest.mark.proof)], ids=str)
def test_agents_converge_without_gradients(mixing: Any, seeds: range) -> None:
    for seed in seeds:
        training = Training(mixing, seed, size=2 + seed % 5, lr=0.0, steps=100)
        agents = training.run()
        assert moved(training, agents) < 1e-9, f"seed {seed}"
        assert spread(torch.stack([a.x for a in agents])) < 1e-3 * spread(training.begin), f"seed {seed}"


@pytest.mark.slow
@pytest.mark.sampled(1)
@every_mixing
def test_agents_that_need_a_dead_agent_raise_peer_lost(mixing: Any) -> None:
    for seed in range(40):
        training = Training(mixing, seed, size=2 + seed % 5)
        world = training.world()
        world.kill(0, at=1.0 + seed / 4)
        dead, *ends = world.run(training.live, keep_errors=True)
        assert dead is None
        assert all(isinstance(end, PeerLost) and end.peer == 0 for end in ends), f"seed {seed}: {ends}"


def test_two_agents_with_crossing_requests_average_once() -> None:
    x = torch.tensor([[1.0, 5.0], [3.0, 9.0]], dtype=torch.float64)

    async def live(link: Link) -> Tensor:
        codec_slot = CodecSlot(TensorInfo((2,), torch.float64, local_seed=link.rank))
        ends: list[Tensor] = []

        async def work() -> None:
            ends.append(await PairwiseAveraging().mix(link, x[link.rank], IDENTITY, codec_slot, clock=0))
            await check_equal(TaggedLink(link, 1), "end", "")
            owed = PairwiseAveraging().take_pending(codec_slot)
            ends.append(ends[0] if owed is None else ends[0] + owed)
            raise Finished

        with pytest.raises(Finished):
            await link.gather(PairwiseAveraging().serve(link, IDENTITY, codec_slot), work())
        return ends[-1]

    assert torch.stack(Simulator(2).run(live)).tolist() == [[2.0, 7.0], [2.0, 7.0]]
    assert x.tolist() == [[1.0, 5.0], [3.0, 9.0]]


@pytest.mark.network
@every_mixing
@pytest.mark.parametrize("link", ["tcp", "unix"])
def test_the_sum_over_agents_is_preserved_on_real_transports(mixing: Any, link: str) -> None:
    for seed in range(2):
        training = Training(mixing, seed, size=3, pace=1e-3)
        agents = link_kinds.run(link, 3, training.live)
        assert moved(training, agents) < 1e-9
        assert not unanswered(agents)


# NoLoCo


def meet(mixing: NoLoCo, starts: Tensor, rounds: int, progress: Tensor, codec: Codec = IDENTITY) -> Tensor:
    """Run ``rounds`` averagings with the same ``progress`` [n, d] before each. Return the final weights."""

    async def live(link: Link) -> Tensor:
        x = starts[link.rank]
        codec_slot = CodecSlot(TensorInfo(tuple(x.shape), x.dtype, seed=3, local_seed=link.rank))
        for clock in range(rounds):
            x = await mixing.mix(link, x + progress[link.rank], codec, codec_slot, clock)
        return x

    return torch.stack(Simulator(len(starts)).run(live))


def test_noloco_matches_the_formula_of_the_paper() -> None:
    generator = torch.Generator().manual_seed(5)
    starts, progress = torch.randn(2, 5, 4, generator=generator, dtype=torch.float64)
    momentum, lr, gamma = 0.4, 0.6, 0.8
    phi, delta = torch.zeros_like(starts), torch.zeros_like(starts)
    theta = starts
    for clock in range(6):
        theta = theta + progress
        groups = [[rank, *Matching().sends_to(rank, 5, clock, 3)] for rank in range(5)]
        ahead = torch.stack([(theta - phi)[group].mean(0) for group in groups])
        apart = torch.stack([phi[rank] - phi[group].mean(0) for rank, group in enumerate(groups)])
        delta = momentum * delta + lr * ahead - gamma * apart
        phi = phi + delta
        theta = phi
    assert (meet(NoLoCo(momentum, lr, gamma), starts, 6, progress) - phi).abs().max() < 1e-12


def test_noloco_without_an_outer_optimizer_takes_the_mean_of_two_agents() -> None:
    starts = torch.randn(2, 3, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    progress = torch.tensor([[1.0, 2.0, 3.0], [0.0, -2.0, 1.0]], dtype=torch.float64)
    ends = meet(NoLoCo(0.0, 1.0, 1.0), starts, 3, progress)
    assert (ends - (starts + 3 * progress).mean(0)).abs().max() < 1e-12


def noloco_spread(gamma: float, rounds: int) -> float:
    """Return the mean squared distance between 16 agents without gradients."""
    starts = torch.randn(16, 400, generator=torch.Generator().manual_seed(2), dtype=torch.float64)
    return spread(meet(NoLoCo(0.5, 0.7, gamma), starts, rounds, torch.zeros_like(starts)))


def test_noloco_converges_at_the_predicted_rate_and_rejects_a_diverging_gamma() -> None:
    pace = (noloco_spread(0.7, 44) / noloco_spread(0.7, 4)) ** (1 / 40)
    assert pace == pytest.approx(0.70, rel=0.1)
    with pytest.raises(UsageError, match=r"gamma=1.6 .* try 0.75"):
        NoLoCo(0.5, 0.7, 1.6)


# Strategies


def test_easgd_matches_equations_5_and_6_of_the_paper() -> None:
    strategy = strategies.easgd(alpha=0.2, beta=0.8)
    xs, centre = torch.randn(2, 4, 3, generator=torch.Generator().manual_seed(7), dtype=torch.float64)
    centre = centre[0]
    step, _ = strategy.outer.update((centre - xs).mean(0), strategy.outer.init(centre))
    after = centre - step
    own = torch.stack([strategy.landing.apply(x, x, centre, after) for x in xs])
    assert (after - (0.2 * centre + 0.8 * xs.mean(0))).abs().max() < 1e-12
    assert (own - (xs - 0.2 * (xs - centre))).abs().max() < 1e-12


def test_easgd_preserves_the_sum_if_beta_is_alpha_times_the_number_of_agents() -> None:
    strategy = strategies.easgd(alpha=0.2, beta=0.8)
    xs = torch.randn(4, 3, generator=torch.Generator().manual_seed(8), dtype=torch.float64)
    centre = torch.zeros(3, dtype=torch.float64)
    step, _ = strategy.outer.update((centre - xs).mean(0), strategy.outer.init(centre))
    own = torch.stack([strategy.landing.apply(x, x, centre, centre - step) for x in xs])
    assert (own.sum(0) + centre - step - xs.sum(0)).abs().max() < 1e-12


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("async_gossip(0)", "from 1 on"),
        ("async_gossip(codec=lowrank)", "use identity"),
        ("easgd(alpha=0.0)", "alpha must be"),
        ("easgd(beta=1.5)", "beta must be"),
        ("async_easgd(alpha=1.0)", "alpha=1.0 must be"),
        ("async_easgd(codec=randomk(0.1))", "use identity"),
        ("noloco(outer_lr=4)", "outer_lr=4 must be"),
        ("noloco(outer_momentum=1.0)", "outer_momentum=1.0 must be"),
        ("noloco(outer_momentum=0.9)", "gamma=0.7 must be"),
    ],
)
def test_invalid_arguments_raise_usage_errors_that_name_them(text: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        parse(text, "strategy")


def test_a_codec_that_needs_means_raises_an_error_in_pairwise_averaging() -> None:
    codec_slot = CodecSlot(TensorInfo((4,), torch.float32))
    with pytest.raises(UsageError, match="lowrank"):
        Simulator(2).run(
            lambda link: PairwiseAveraging().mix(link, torch.zeros(4), parse("lowrank", "codec"), codec_slot, 0)
        )
