"""Decoupled DiLoCo: a quorum updates the centre, and every pseudo-gradient is used exactly once.

Agents here only call ``mix``: the pseudo-gradients and the times of the calls are given. Each agent ends with its own x
after ``take_pending``; the mean of these is the result of a full synchronization.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
import torch
from torch import Tensor

import stretto.strategies  # noqa: F401  registers their names
from stretto.collectives import TaggedLink, check_equal
from stretto.core import Codec, CodecSlot, Link, TensorInfo
from stretto.core.registry import parse
from stretto.core.tensor_info import derive_seed
from stretto.errors import PeerLost, UsageError
from stretto.strategies.decoupled_diloco import Quorum
from stretto.strategies.outer_optimizers import Nesterov
from stretto.transport.simulated import SimNetwork, Simulator

IDENTITY: Codec = parse("identity", "codec")
PLAIN = {"outer_lr": 1.0, "outer_momentum": 0.0}


class Finished(Exception):
    """Raised when an agent has finished, to stop its server."""


@dataclass
class Agent:
    """What an agent went through.

    Attributes:
        xs: results of its calls.
        times: when they ended.
        x: its final tensor.
    """

    codec_slot: CodecSlot
    x: Tensor
    xs: list[Tensor] = field(default_factory=list)
    times: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class Calls:
    """Agent i trains ``durations(i, k)`` seconds for its k-th pseudo-gradient, ``pseudo_gradients[i, k]``."""

    mixing: Quorum
    pseudo_gradients: Tensor
    durations: Callable[[int, int], float] = lambda rank, call: 1.0
    codec: Codec = IDENTITY

    async def live(self, link: Link) -> Agent:
        pseudo_gradients = self.pseudo_gradients[link.rank]
        like = TensorInfo(
            tuple(pseudo_gradients[0].shape), pseudo_gradients.dtype, local_seed=derive_seed(7, link.rank)
        )
        agent = Agent(CodecSlot(like), torch.zeros_like(pseudo_gradients[0]))
        with suppress(Finished):
            await link.gather(self._serve(link, agent), self._work(link, agent, pseudo_gradients))
        return agent

    async def _serve(self, link: Link, agent: Agent) -> None:
        if link.size > 1:
            await self.mixing.serve(link, self.codec, agent.codec_slot)

    async def _work(self, link: Link, agent: Agent, pseudo_gradients: Tensor) -> None:
        for call, pseudo_gradient in enumerate(pseudo_gradients):
            await link.sleep(self.durations(link.rank, call))
            agent.x = await self.mixing.mix(link, agent.x + pseudo_gradient, self.codec, agent.codec_slot, call)
            agent.xs.append(agent.x.clone())
            agent.times.append(link.now())
        owed = self.mixing.take_pending(agent.codec_slot)
        agent.x = agent.x if owed is None else agent.x + owed
        await check_equal(TaggedLink(link, 1), "end", "")
        raise Finished

    def run(self, network: SimNetwork = SimNetwork(delay=1e-3)) -> list[Agent]:  # noqa: B008
        return Simulator(len(self.pseudo_gradients), network, seed=1).run(self.live)


def centre(agents: Sequence[Agent]) -> Tensor:
    return torch.cat([a.codec_slot.state["centre"] for a in agents])


def some(size: int, calls: int, features: int = 6) -> Tensor:
    return torch.randn(size, calls, features, generator=torch.Generator().manual_seed(size), dtype=torch.float64)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
@pytest.mark.parametrize("durations", [lambda rank, call: 1.0, lambda rank, call: 1.0 + rank], ids=["even", "uneven"])
def test_a_quorum_of_all_agents_equals_diloco(size: int, durations: Callable[[int, int], float]) -> None:
    pseudo_gradients = some(size, calls=6)
    outer, state, at = Nesterov(0.7, 0.9), None, torch.zeros(6, dtype=torch.float64)
    agents = Calls(Quorum(quorum=1.0, grace=0.0), pseudo_gradients, durations).run()
    for call in range(6):
        step, state = outer.update(pseudo_gradients[:, call].mean(0), state)
        at = at + step
        assert all((a.xs[call] - at).abs().max() < 1e-12 for a in agents)


def test_rounds_do_not_wait_for_a_straggler() -> None:
    agents = Calls(Quorum(0.5, 0.1), some(4, 6), lambda rank, call: 5.0 if rank == 3 else 1.0).run()
    assert all(a.times[-1] < 6 * 1.1 + 0.5 for a in agents[:3])
    assert agents[3].times[-1] < 30.5


@pytest.mark.parametrize(("behind", "closes", "then"), [(0.05, 2.05, 1 / 4), (0.5, 2.1, 0.0)])
def test_a_round_ends_when_all_have_arrived_or_after_the_grace_period(
    behind: float, closes: float, then: float
) -> None:
    pseudo_gradients = torch.zeros(4, 3, 4, dtype=torch.float64)
    pseudo_gradients[3, 1] = 1.0
    durations = lambda rank, call: 1.0 + behind * (rank == 3 and call == 1)  # noqa: E731
    for agent in Calls(Quorum(0.75, 0.1, **PLAIN), pseudo_gradients, durations).run()[:3]:
        assert agent.times[1] == pytest.approx(closes, abs=0.02)
        assert agent.xs[1].tolist() == [then] * 4
        assert agent.xs[2].tolist() == [1 / 4] * 4


def test_a_late_pseudo_gradient_is_included_in_the_next_round() -> None:
    pseudo_gradients = torch.zeros(4, 3, 4, dtype=torch.float64)
    pseudo_gradients[3, 0] = torch.tensor([1.0, 2.0, 3.0, 4.0])
    agents = Calls(Quorum(0.75, 0.1, **PLAIN), pseudo_gradients, lambda rank, call: 1.5 if rank == 3 else 1.0).run()
    for agent in agents[:3]:
        assert not agent.xs[0].any()
        assert torch.equal(agent.xs[1], pseudo_gradients[3, 0] / 4)
        assert torch.equal(agent.xs[2], pseudo_gradients[3, 0] / 4)
    assert not agents[3].xs[0].any()


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 1000), marks=pytest.mark.proof)], ids=str)
def test_every_pseudo_gradient_is_used_exactly_once_in_random_schedules(seeds: range) -> None:
    """Each pseudo-gradient is 1 at its own index in each shard. A mean of m then adds 1/m at m indices. A lost
    pseudo-gradient leaves a zero; a repeated one gives another number, or another count.
    """
    torch.set_num_threads(1)
    merged = kept = late = 0
    for seed in seeds:
        draw = random.Random(seed)
        size, calls, quorum = 3 + seed % 4, draw.randint(1, 6), draw.choice([0.34, 0.5, 0.75])
        least = math.ceil(quorum * size - 1e-9)
        pseudo_gradients = torch.eye(size * calls, dtype=torch.float64).reshape(size, calls, -1).repeat(1, 1, size)
        network = SimNetwork(delay=10 ** draw.uniform(-3, 0), jitter=10 ** draw.uniform(-3, 0.5), rate=1e6)
        mixing = Quorum(quorum, draw.choice([0.0, 0.1, 0.5]), **PLAIN)
        waits = [[draw.expovariate(1.0) for _ in range(calls)] for _ in range(size)]
        agents = Calls(mixing, pseudo_gradients, lambda rank, call, w=waits: w[rank][call]).run(network)
        assert all(a.codec_slot.state["closed"] == calls and not a.codec_slot.state["open"] for a in agents), (
            f"seed {seed}"
        )
        left = torch.stack([a.x - centre(agents) for a in agents]).sum(0)
        for inside, own in zip(centre(agents).chunk(size), left.chunk(size), strict=True):
            means = (1 / inside[inside > 0]).round()
            assert (inside[inside > 0] - 1 / means).abs().max() < 1e-9, f"seed {seed}"
            assert means.min() >= least, f"seed {seed}"
            assert all(number % m == 0 for m, number in zip(*means.unique(return_counts=True), strict=True))
            assert (own - (inside == 0).double()).abs().max() < 1e-9, f"seed {seed}"
            merged, kept, late = merged + len(means), kept + int((inside == 0).sum()), late + int((means > size).sum())
    assert min(merged, kept, late) > 100


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("codec", ["int8", "int4", "ternary", "topk(0.5)", "feedback(topk(0.2))", "bf16"])
def test_owners_know_the_centre_of_every_agent_exactly_with_lossy_codecs(codec: str) -> None:
    pseudo_gradients = some(4, 8, 40)
    draw = random.Random(codec)
    agents = Calls(Quorum(), pseudo_gradients, lambda rank, call: draw.expovariate(1.0), parse(codec, "codec")).run()
    for owner in agents:
        mine = slice(*owner.codec_slot.state["mine"])
        for rank, given in owner.codec_slot.state["given"].items():
            assert torch.equal(agents[rank].codec_slot.state["base"][mine], given)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("codec", ["int4", "topk(0.5)", "feedback(topk(0.5))"])
def test_codec_errors_of_an_answer_are_corrected_by_later_answers(codec: str) -> None:
    pseudo_gradients = torch.cat([some(3, 1, 12), torch.zeros(3, 40, 12, dtype=torch.float64)], 1)
    agents = Calls(Quorum(1.0, 0.0, **PLAIN), pseudo_gradients, codec=parse(codec, "codec")).run()
    assert centre(agents).abs().max() > 0.1
    assert all((a.x - centre(agents)).abs().max() < 1e-3 for a in agents)


def test_a_tensor_may_have_fewer_elements_than_there_are_agents() -> None:
    agents = Calls(Quorum(1.0, 0.0, **PLAIN), torch.ones(3, 2, 1, dtype=torch.float64)).run()
    assert [a.x.item() for a in agents] == [2.0] * 3


def test_agents_that_need_a_dead_agent_raise_peer_lost() -> None:
    for seed in range(20):
        draw = random.Random(seed)
        calls = Calls(Quorum(), some(2 + seed % 4, 8), lambda rank, call, d=draw: d.expovariate(1.0))
        world = Simulator(len(calls.pseudo_gradients), SimNetwork(delay=0.05), seed=seed)
        world.kill(0, at=1.0 + seed / 8)
        dead, *ends = world.run(calls.live, keep_errors=True)
        assert dead is None
        assert all(isinstance(end, PeerLost) and end.peer == 0 for end in ends), f"seed {seed}: {ends}"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("decoupled_diloco(0)", "from 1 on"),
        ("decoupled_diloco(quorum=0)", "quorum=0 must be a fraction .* such as 0.5"),
        ("decoupled_diloco(quorum=2)", "quorum=2 must be a fraction .* such as 0.5"),
        ("decoupled_diloco(grace=-1)", "grace=-1 must be a fraction .* such as 0.1"),
        ("decoupled_diloco(outer_lr=0)", "outer lr must be above 0; 0.7 is usual"),
        ("decoupled_diloco(outer_momentum=1.0)", "outer momentum must be from 0 to below 1; 0.9 is usual"),
        ("decoupled_diloco(8, settle=4)", "settle must be at least every.* use settle=16"),
        ("decoupled_diloco(codec=lowrank)", "use identity"),
    ],
)
def test_invalid_arguments_raise_usage_errors_that_name_them(text: str, says: str) -> None:
    with pytest.raises(UsageError, match=says):
        parse(text, "strategy")
