"""What an all-reduce guarantees with every topology, on the simulated network."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support.for_each import for_each
from torch import Tensor

from contracts.parts import graphs
from stretto.codecs import Identity
from stretto.collectives import AllReduce
from stretto.collectives.topologies import Auto, Native, Ring, Star
from stretto.collectives.topologies.butterfly import MAX_WHOLE_NBYTES, Butterfly
from stretto.core import CodecSlot, Link, Network, TensorInfo, Topology
from stretto.errors import PeerLost, UsageError
from stretto.transport.simulated import SimNetwork, Simulator

every_graph = pytest.mark.parametrize("topology", graphs(), ids=str)
CHUNK = 512
SLACK = {torch.float64: 1e-12, torch.float32: 1e-6, torch.bfloat16: 0.05}


def reduce(world: Simulator, xs: list[Tensor], topology: Topology, chunk: int | None = CHUNK) -> list[Tensor]:
    async def once(link: Link) -> Tensor:
        x = xs[link.rank].clone()
        mean = await AllReduce(topology, chunk).mean(link, x, Identity(), CodecSlot(TensorInfo.of(x)))
        return mean

    return world.run(once)


def numbers(size: int, numel: int, dtype: torch.dtype = torch.float32, seed: int = 0) -> list[Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(numel, generator=generator, dtype=torch.float64).to(dtype) for _ in range(size)]


def check_mean(xs: list[Tensor], means: list[Tensor]) -> None:
    """Compare with the mean in float64, up to the precision of the dtype. All agents must have the same bits."""
    exact = torch.stack(xs).double().mean(0)
    scale = torch.stack(xs).double().abs().mean(0)
    for mean in means:
        assert mean.dtype == xs[0].dtype
        assert torch.equal(mean, means[0])
        assert ((mean.double() - exact).abs() <= SLACK[mean.dtype] * scale).all()


@pytest.mark.slow
@every_graph
@for_each("size", (1, 2, 3, 4, 5, 8, 13, 17))
def test_all_agents_get_the_same_correct_mean(topology: Topology, size: int) -> None:
    for numel in (0, 1, size - 1, 1003):
        xs = numbers(size, numel)
        check_mean(xs, reduce(Simulator(size), xs, topology))


@every_graph
@pytest.mark.parametrize("dtype", SLACK, ids=str)
def test_the_mean_has_the_dtype_of_the_tensor(topology: Topology, dtype: torch.dtype) -> None:
    xs = numbers(5, 777, dtype)
    check_mean(xs, reduce(Simulator(5), xs, topology))


@pytest.mark.slow
@pytest.mark.sampled(11)
@every_graph
@given(
    hosts=st.lists(st.integers(0, 3), min_size=1, max_size=17).map(tuple),
    numel=st.integers(0, 600),
    chunk=st.sampled_from([None, 4, 60, 512]),
    seed=st.integers(0, 99),
)
def test_the_mean_is_correct_for_any_size_placement_and_chunk(
    topology: Topology, hosts: tuple[int, ...], numel: int, chunk: int | None, seed: int
) -> None:
    xs = numbers(len(hosts), numel, seed=seed)
    check_mean(xs, reduce(Simulator(len(hosts), hosts=hosts), xs, topology, chunk))


@every_graph
def test_the_result_does_not_depend_on_network_timing(topology: Topology) -> None:
    """(``auto`` chooses the trees by the agreed delay and rate, so these do not change.)"""
    xs = numbers(7, 1000)
    calm = reduce(Simulator(7), xs, topology)[0]
    uneven = {} if isinstance(topology, Auto) else {2: 1e5, 3: 1e6}
    for seed in range(3):
        rough = SimNetwork(jitter=5e-3, loss=0.1, up=uneven, down=uneven)
        assert torch.equal(reduce(Simulator(7, rough, seed=seed), xs, topology)[0], calm)


@every_graph
def test_a_nan_at_one_agent_reaches_all_agents(topology: Topology) -> None:
    xs = numbers(4, 100)
    xs[2][37] = float("nan")
    for mean in reduce(Simulator(4), xs, topology):
        assert mean.isnan().nonzero().tolist() == [[37]]


@every_graph
def test_tensors_of_any_shape_and_number_are_reduced_in_place(topology: Topology) -> None:
    async def once(link: Link) -> bool:
        xs = [torch.full((3, 5), float(link.rank)), torch.full((), 1.0), torch.full((2, 1, 4), 2.0 * link.rank)]
        means = [await AllReduce(topology).mean(link, x, Identity(), CodecSlot(TensorInfo.of(x))) for x in xs]
        firsts = [m.flatten()[0].item() for m in means]
        return all(m.data_ptr() == x.data_ptr() for m, x in zip(means, xs, strict=True)) and firsts == [1, 1, 2]

    assert Simulator(3).run(once) == [True] * 3


@pytest.mark.slow
@every_graph
@for_each("size", (1, 2, 3, 4, 7))
def test_a_mean_in_other_memory_has_the_same_bits_and_leaves_the_tensor_unchanged(
    topology: Topology, size: int
) -> None:
    for dtype in (torch.float32, torch.float16):
        xs = numbers(size, 1003, dtype)

        async def once(link: Link, xs: list[Tensor] = xs) -> Tensor:
            x, out = xs[link.rank].clone(), torch.full_like(xs[0], float("nan"))
            await AllReduce(topology, CHUNK).reduce(link, x, out=out)
            assert torch.equal(x, xs[link.rank])
            return out

        expected = reduce(Simulator(size), xs, topology)
        for mean, same in zip(Simulator(size).run(once), expected, strict=True):
            assert torch.equal(mean, same)


@pytest.mark.sampled(4)
@pytest.mark.slow
@every_graph
@for_each("size", [2, 5, 8])
def test_the_number_of_bytes_and_messages_follows_from_the_trees(topology: Topology, size: int) -> None:
    world = Simulator(size)
    count = 64 * size * 3 if not isinstance(topology, Butterfly | Auto) else MAX_WHOLE_NBYTES // 4 // size * size + size
    reduce(world, numbers(size, count), topology, chunk=1 << 30)
    graph = topology.graph(world.hosts) if not isinstance(topology, Auto) else None
    total = 2 * (size - 1) * count * 4
    assert sum(world.bytes) == total
    if graph is not None:
        edges = [sum((r.parent != rank) + len(r.children) for r in graph.roles(rank)) for rank in range(size)]
        assert world.messages == edges


@pytest.mark.slow
@every_graph
@for_each("victim", range(4))
def test_if_an_agent_dies_the_others_finish_or_raise_peer_lost(topology: Topology, victim: int) -> None:
    for after in (0, 1, 2, 5):
        world = Simulator(4, hosts=(0, 0, 1, 1))
        world.kill(victim, after_messages=after)

        async def once(link: Link) -> str:
            x = torch.ones(4000)
            await AllReduce(topology, CHUNK).mean(link, x, Identity(), CodecSlot(TensorInfo.of(x)))
            assert torch.equal(x, torch.ones(4000))
            return "whole"

        ends = world.run(once, keep_errors=True)
        assert ends[victim] in (None, "whole")
        survivors = [end for rank, end in enumerate(ends) if rank != victim]
        assert all(end == "whole" or (isinstance(end, PeerLost) and end.peer == victim) for end in survivors)
        if after == 0:
            assert any(isinstance(end, PeerLost) for end in survivors)


def test_a_ring_reaches_the_bandwidth_bound_on_an_ideal_network() -> None:
    size, nbytes, rate = 8, 64 << 20, 125e6
    world = Simulator(size, SimNetwork(delay=200e-6, rate=rate))
    reduce(world, [torch.empty(nbytes // 4, device="meta")] * size, Ring(), None)
    bound = 2 * (size - 1) / size * nbytes / rate
    assert bound <= world.now <= 1.03 * bound


def test_lost_packets_in_one_direction_do_not_stop_the_other_one() -> None:
    """Also if the rate was measured too low, as is usual on such a network."""
    nbytes, rate, delay = 16 << 20, 12.5e6, 0.04
    world = Simulator(2, SimNetwork(delay, rate, loss=0.01))
    world.network = Network(delay, rate / 3)
    reduce(world, [torch.empty(nbytes // 4, device="meta")] * 2, Ring(), None)
    assert world.now < 1.1 * (nbytes / rate + 2 * delay)


@pytest.mark.slow
@every_graph
def test_the_predicted_time_is_close_to_the_simulated_time(topology: Topology) -> None:
    for nbytes in (4096, 1 << 20, 1 << 24):
        world = Simulator(8, SimNetwork(delay=1e-3, rate=125e6))
        reduce(world, [torch.empty(nbytes // 4, device="meta")] * 8, topology, None)
        assert 0.5 < topology.seconds(world.hosts, nbytes, world.network) / world.now < 2.5


@pytest.mark.parametrize("size", [128, pytest.param(1024, marks=pytest.mark.proof)])
def test_the_number_of_messages_is_linear_in_the_number_of_agents(size: int) -> None:
    world = Simulator(size)
    reduce(world, [torch.empty(64, device="meta")] * size, Ring(), None)
    trees = 64
    assert sum(world.messages) == 2 * (size - 1) * trees


def test_meta_tensors_can_be_reduced_in_simulations() -> None:
    world = Simulator(4, SimNetwork(delay=0, rate=1e9))
    reduce(world, [torch.empty(7_000_000_000, device="meta")] * 4, Ring(), 1 << 28)
    assert world.bytes == [2 * 3 * 7_000_000_000] * 4
    assert world.now == pytest.approx(1.5 * 28, rel=0.02)


def test_native_and_auto_use_the_all_reduce_of_the_transport() -> None:
    xs = numbers(3, 50)
    for topology in (Native(), Auto()):
        world = Simulator(3, native=True)
        check_mean(xs, reduce(world, xs, topology))
        assert sum(world.messages) == 0


def test_native_without_transport_support_raises_an_error_that_names_transports() -> None:
    with pytest.raises(UsageError, match="shm"):
        reduce(Simulator(2), numbers(2, 5), Native())


def test_integer_and_non_contiguous_tensors_raise_usage_errors() -> None:
    async def once(link: Link, x: Tensor) -> Any:
        await AllReduce(Star()).mean(link, x, Identity(), CodecSlot(TensorInfo.of(x)))

    with pytest.raises(UsageError, match="int64"):
        Simulator(2).run(lambda link: once(link, torch.ones(3, dtype=torch.int64)))
    with pytest.raises(UsageError, match="contiguous"):
        Simulator(2).run(lambda link: once(link, torch.ones(3, 3).T[:2]))
