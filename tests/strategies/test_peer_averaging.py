"""Averaging with some peers: on graphs, with push-sum, and within machines."""

from __future__ import annotations

from math import log

import pytest
import torch
from contracts.parts import all_codecs
from support.for_each import for_each
from support.link_kinds import STREAMS, run
from support.listed_graphs import GRAPHS
from torch import Tensor

from stretto.codecs import Identity
from stretto.collectives.graphs import Complete, GossipGraph, Matching, OnePeer, RandomPush, Ring, matrix, spectral_gap
from stretto.core import Codec, CodecSlot, Link, PeerAveraging, Strategy, TensorInfo
from stretto.core.registry import parse
from stretto.errors import PeerLost, UsageError
from stretto.strategies.gossip_sgd import Gossip
from stretto.strategies.hierarchical_local_sgd import HostMean
from stretto.strategies.push_sum import PushSum
from stretto.transport.simulated import Simulator

BALANCED = [graph for graph in GRAPHS if graph.balanced]
LOSSY = [codec for codec in all_codecs() if codec.passes == 1]
SEED = 5
PLAIN = Identity()

along_balanced = pytest.mark.parametrize("graph", BALANCED, ids=str)
along_any = pytest.mark.parametrize("graph", GRAPHS, ids=str)


def numbers(size: int, numel: int = 40, dtype: torch.dtype = torch.float64) -> list[Tensor]:
    generator = torch.Generator().manual_seed(size)
    return [torch.randn(numel, generator=generator, dtype=torch.float64).to(dtype) for _ in range(size)]


def codec_slots(xs: list[Tensor]) -> list[CodecSlot]:
    return [CodecSlot(TensorInfo.of(x, seed=SEED, local_seed=rank)) for rank, x in enumerate(xs)]


def averaged(
    world: Simulator,
    mixing: PeerAveraging,
    xs: list[Tensor],
    known: list[CodecSlot] | None = None,
    *,
    clock: int = 0,
    codec: Codec = PLAIN,
) -> list[Tensor]:
    """Return the result of one averaging step of ``xs``, by rank."""
    known = codec_slots(xs) if known is None else known

    async def once(link: Link) -> Tensor:
        return await mixing.mix(link, xs[link.rank], codec, known[link.rank], clock)

    return world.run(once)


def distance(xs: list[Tensor]) -> float:
    """Return the distance from consensus."""
    stacked = torch.stack(xs)
    return float((stacked - stacked.mean(0)).norm())


@along_balanced
@for_each("size", [1, 2, 3, 6, 8])
def test_gossip_multiplies_by_the_mixing_matrix(graph: GossipGraph, size: int) -> None:
    xs = numbers(size)
    before = [x.clone() for x in xs]
    for clock in range(4):
        out = averaged(Simulator(size), Gossip(graph), xs, clock=clock)
        assert torch.allclose(torch.stack(out), matrix(graph, size, clock, SEED) @ torch.stack(xs), atol=1e-14)
        assert all(
            torch.equal(x, old) and y.data_ptr() != x.data_ptr() for x, y, old in zip(xs, out, before, strict=True)
        )


@pytest.mark.parametrize("size", [1, 2, 5, 8])
def test_gossip_on_the_complete_graph_gives_all_agents_the_same_mean(size: int) -> None:
    xs = numbers(size, dtype=torch.float32)
    out = averaged(Simulator(size), Gossip(Complete()), xs)
    assert all(torch.equal(y, out[0]) for y in out)
    assert torch.allclose(out[0].double(), torch.stack(xs).double().mean(0), atol=1e-6)


@pytest.mark.slow
@along_balanced
def test_gossip_preserves_the_mean_up_to_rounding(graph: GossipGraph) -> None:
    world, xs = Simulator(8), numbers(8, dtype=torch.float32)
    mean = torch.stack(xs).double().mean(0)
    for clock in range(50):
        xs = averaged(world, Gossip(graph), xs, clock=clock)
    assert (torch.stack(xs).double().mean(0) - mean).abs().max() < 1e-6


@pytest.mark.sampled(7)
@pytest.mark.slow
@pytest.mark.parametrize("graph", [g for g in BALANCED if g not in (Matching(), OnePeer(), Complete())], ids=str)
@pytest.mark.parametrize("size", [3, 4, 6, 12, 16])
def test_gossip_converges_at_the_rate_of_the_spectral_gap(graph: GossipGraph, size: int) -> None:
    left = 1 - spectral_gap(graph, size)
    world, xs = Simulator(size), numbers(size)
    last = min(80, int(log(1e-11) / log(left))) if left > 1e-9 else 1
    distances = [distance(xs)]
    for clock in range(last):
        xs = averaged(world, Gossip(graph), xs, clock=clock)
        distances.append(distance(xs))
    if left < 1e-9:
        assert distances[1] < 1e-12
    else:
        half = last // 2
        assert (distances[last] / distances[half]) ** (1 / (last - half)) == pytest.approx(left, rel=0.1)


@pytest.mark.parametrize(("size", "period"), [(4, 2), (8, 3), (6, 3), (7, 3)])
def test_one_peer_gossip_converges_at_the_predicted_rate_per_period(size: int, period: int) -> None:
    left = 1 - spectral_gap(OnePeer(), size)
    world, xs = Simulator(size), numbers(size)
    distances = [distance(xs)]
    for clock in range(5 * period):
        xs = averaged(world, Gossip(OnePeer()), xs, clock=clock)
        distances.append(distance(xs))
    if left < 1e-9:
        assert distances[period] < 1e-12
    else:
        assert (distances[-1] / distances[period]) ** (1 / 4) == pytest.approx(left, rel=0.1)


@pytest.mark.parametrize("size", [4, 5, 8])
def test_gossip_in_random_pairs_converges_at_the_predicted_rate(size: int) -> None:
    world, xs = Simulator(size), numbers(size, 200)
    left = [distance(averaged(world, Gossip(Matching()), xs, clock=c)) ** 2 / distance(xs) ** 2 for c in range(100)]
    assert sum(left) / len(left) == pytest.approx(1 - spectral_gap(Matching(), size), rel=0.1)


def test_half_the_rate_applies_half_of_the_change() -> None:
    xs = numbers(4)
    out = averaged(Simulator(4), Gossip(Ring(), rate=0.5), xs)
    weights = (torch.eye(4, dtype=torch.float64) + matrix(Ring(), 4)) / 2
    assert torch.allclose(torch.stack(out), weights @ torch.stack(xs), atol=1e-14)


def test_a_changing_graph_advances_once_per_averaging() -> None:
    world, xs = Simulator(4), numbers(4)
    for step in (1, 3):
        xs = averaged(world, Gossip(OnePeer(), every=2), xs, clock=step)
    assert distance(xs) < 1e-12


@pytest.mark.slow
@pytest.mark.sampled(11)
@pytest.mark.parametrize("codec", LOSSY, ids=str)
@pytest.mark.parametrize("mixing", [Gossip(Matching(), rate=0.5), Gossip(Ring()), PushSum(RandomPush())], ids=str)
def test_no_codec_changes_the_sum_over_agents(mixing: PeerAveraging, codec: Codec) -> None:
    """Also if agents have no partner or no senders, and with random codecs."""
    size, xs = 5, numbers(5, 300, torch.float32)
    world, known, total = Simulator(size), codec_slots(xs), torch.stack(xs).double().sum(0)
    for clock in range(6):
        xs = averaged(world, mixing, xs, known, clock=clock, codec=codec)
        shares = [float(codec_slot.state["weight"]) if isinstance(mixing, PushSum) else 1.0 for codec_slot in known]
        summed = sum(share * x.double() for share, x in zip(shares, xs, strict=True))
        scale = max(float(x.abs().max()) for x in xs) + float(total.abs().max())
        assert (summed - total).abs().max() < 2e-5 * scale


@pytest.mark.proof
@pytest.mark.slow
def test_randomk_gossip_reaches_consensus() -> None:
    world, xs, known = Simulator(6), numbers(6), codec_slots(numbers(6))
    for clock in range(150):
        xs = averaged(
            world, Gossip(Complete()), xs, known, clock=clock, codec=parse("randomk(0.25, scaled=false)", "codec")
        )
    assert distance(xs) < 1e-9


@pytest.mark.slow
def test_gossip_with_int8_converges_up_to_rounding_errors() -> None:
    world, xs = Simulator(6), numbers(6, dtype=torch.float32)
    first = distance(xs)
    for clock in range(60):
        xs = averaged(world, Gossip(Ring()), xs, clock=clock, codec=parse("int8", "codec"))
    assert distance(xs) < 0.02 * first


@pytest.mark.parametrize("mixing", [Gossip(Ring()), PushSum(RandomPush())], ids=str)
def test_gossip_with_a_codec_of_several_passes_raises_a_usage_error(mixing: PeerAveraging) -> None:
    with pytest.raises(UsageError, match=r"lowrank.* second pass.*int8"):
        averaged(Simulator(3), mixing, numbers(3), codec=parse("feedback(lowrank(2))", "codec"))


@pytest.mark.sampled(7)
@pytest.mark.slow
@along_any
@pytest.mark.parametrize("text", ["identity", "int8", "topk(0.1)"])
def test_an_agent_sends_one_payload_to_each_of_its_receivers(graph: GossipGraph, text: str) -> None:
    """Push-sum sends 8 more bytes."""
    size, xs, codec = 8, numbers(8, 500, torch.float32), parse(text, "codec")
    for clock in range(3):
        rows = [graph.row(rank, size, clock, SEED) for rank in range(size)]
        tells = {(rank, peer) for rank, row in enumerate(rows) for peer in row.sends_to}
        for mixing, number in ((Gossip(graph), 0), (PushSum(graph), 8)) if graph.balanced else ((PushSum(graph), 8),):
            world = Simulator(size)
            averaged(world, mixing, xs, clock=clock, codec=codec)
            assert set(world.traffic()) == tells
            nbytes = codec.size(TensorInfo.of(xs[0])) + number
            assert world.bytes == [len(row.sends_to) * nbytes for row in rows]


@pytest.mark.slow
@pytest.mark.sampled(6)
@along_any
@pytest.mark.parametrize("size", [1, 2, 3, 6, 9])
@pytest.mark.parametrize("rate", [1.0, 0.4])
def test_push_sum_converges_to_the_mean_on_every_graph(graph: GossipGraph, size: int, rate: float) -> None:
    world, xs = Simulator(size), numbers(size)
    known, mean = codec_slots(xs), torch.stack(xs).mean(0)
    first = distance(xs)
    for clock in range(150):
        xs = averaged(world, PushSum(graph, rate), xs, known, clock=clock)
        weights = [float(codec_slot.state["weight"]) for codec_slot in known]
        assert sum(weights) == pytest.approx(size, abs=1e-12)
        assert min(weights) > 0
    assert max(float((x - mean).abs().max()) for x in xs) < 1e-3 * max(first, 1)


def test_push_sum_gives_the_updates_of_all_agents_equal_weight() -> None:
    """Each agent adds its own number in every round. At the end, all have the mean of everything that was added."""
    size, rounds = 5, 60
    world, steps = Simulator(size), [torch.full((3,), float(rank), dtype=torch.float64) for rank in range(size)]
    zs = [torch.zeros(3, dtype=torch.float64) for _ in range(size)]
    known = codec_slots(zs)
    for clock in range(2 * rounds):
        if clock < rounds:
            zs = [z + step for z, step in zip(zs, steps, strict=True)]
        zs = averaged(world, PushSum(RandomPush()), zs, known, clock=clock)
    assert all(torch.allclose(z, torch.full((3,), 2.0 * rounds, dtype=torch.float64), rtol=1e-4) for z in zs)


def test_only_neighbours_of_a_dead_agent_raise_peer_lost() -> None:
    world, xs = Simulator(6), numbers(6)
    world.kill(0, after_messages=0)
    known = codec_slots(xs)

    async def once(link: Link) -> Tensor:
        return await Gossip(Ring()).mix(link, xs[link.rank], Identity(), known[link.rank], 0)

    ends = world.run(once, keep_errors=True)
    assert [type(ends[rank]) for rank in (1, 5)] == [PeerLost, PeerLost]
    assert ends[1].peer == 0
    assert torch.allclose(ends[3], (xs[2] + xs[3] + xs[4]) / 3)


@pytest.mark.parametrize("hosts", [(0, 0, 1, 0, 1, 2), (0, 0, 0, 0), (0, 1, 2), (0,)])
@pytest.mark.parametrize("topology", ["auto", "ring", "star", "butterfly"])
def test_host_mean_averages_within_each_machine_without_using_the_network(
    hosts: tuple[int, ...], topology: str
) -> None:
    world, xs = Simulator(len(hosts), hosts=hosts), numbers(len(hosts), 1000)
    out = averaged(world, HostMean(parse(topology, "topology")), xs, codec=parse("int4", "codec"))
    for host in set(hosts):
        here = [rank for rank, where in enumerate(hosts) if where == host]
        assert all(torch.equal(out[rank], out[here[0]]) for rank in here)
        assert torch.allclose(out[here[0]], torch.stack([xs[rank] for rank in here]).mean(0), atol=1e-14)
    assert all(hosts[src] == hosts[dst] for src, dst in world.traffic())
    assert all(torch.equal(x, y) for x, y in zip(xs, numbers(len(hosts), 1000), strict=True))


@pytest.mark.sampled(4)
@pytest.mark.slow
@pytest.mark.parametrize("kind", STREAMS)
@pytest.mark.parametrize("mixing", [Gossip(Ring()), PushSum(RandomPush()), HostMean()], ids=str)
def test_peer_averaging_gives_the_same_result_on_sockets_as_in_the_simulator(kind: str, mixing: PeerAveraging) -> None:
    """Five steps on the same link, with a random codec."""
    xs, codec = numbers(4, 5000, torch.float32), parse("int8(stochastic=true)", "codec")

    async def often(link: Link) -> Tensor:
        x, codec_slot = xs[link.rank], CodecSlot(TensorInfo.of(xs[link.rank], seed=SEED, local_seed=link.rank))
        for clock in range(5):
            x = await mixing.mix(link, x, codec, codec_slot, clock)
        return x

    real, simulated = run(kind, 4, often), run("sim", 4, often)
    assert all(torch.equal(a, b) for a, b in zip(real, simulated, strict=True))


@pytest.mark.parametrize(
    "text",
    [
        "gossip_sgd",
        "gossip_sgd(torus, 4, rate=0.5, codec=int8)",
        "gossip_sgd(given('0-1, 1-2'))",
        "push_sum",
        "push_sum(random_push, 2)",
        "hierarchical_local_sgd",
        "hierarchical_local_sgd(2, 32, topology=ring, codec=int4)",
    ],
)
def test_parsing_and_printing_a_strategy_with_peer_averaging_gives_the_same_text(text: str) -> None:
    strategy = parse(text, "strategy")
    assert isinstance(strategy, Strategy)
    assert (str(strategy), strategy.signal) == (text, "pseudo_gradient")
    assert strategy.beside is not None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("gossip_sgd(every=0)", "steps must be a whole number from 1 on"),
        ("gossip_sgd(rate=0)", "gossip.ring, 0.: rate=0 .* 1 is usual"),
        ("gossip_sgd(rate=1.5)", "rate=1.5"),
        ("gossip_sgd(directed_ring)", "graph=directed_ring .*exponential"),
        ("gossip_sgd(weights('1/2 2/3; 1/2 1/3'))", "use push_sum"),
        ("gossip_sgd(star)", "star is not a graph; known: complete"),
        ("gossip_sgd(codec=lowrank)", "codec=lowrank .* codec=int8"),
        ("push_sum(codec=feedback(lowrank))", "codec=int8"),
        ("push_sum(every=-1)", "whole number"),
        ("hierarchical_local_sgd(64, 4)", "inner=64 must be below outer=4; inner=4, outer=64"),
        ("hierarchical_local_sgd(0)", "from 1 on"),
    ],
)
def test_invalid_peer_averaging_strategies_raise_usage_errors(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse(text, "strategy")


def test_host_mean_with_the_native_topology_raises_a_usage_error() -> None:
    with pytest.raises(UsageError, match="topology=auto"):
        HostMean(parse("native", "topology"))
