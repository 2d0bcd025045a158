"""Gossip graphs: their mixing matrices and spectral gaps."""

from __future__ import annotations

from functools import reduce
from math import cos, log2, pi

import pytest
import torch
from support.for_each import for_each
from support.listed_graphs import BY_HAND, GRAPHS

import stretto.strategies  # noqa: F401  registers their names
from stretto.collectives.graphs import (
    Complete,
    EdgeListGraph,
    Exponential,
    GossipGraph,
    Matching,
    OnePeer,
    RandomPush,
    Ring,
    Torus,
    WeightMatrixGraph,
    matrix,
    spectral_gap,
)
from stretto.collectives.graphs.undirected import grid
from stretto.core.registry import parse
from stretto.errors import UsageError

SIZES = (*range(1, 18), 31, 32)

every_graph = pytest.mark.parametrize("graph", GRAPHS, ids=str)


@pytest.mark.slow
@every_graph
@for_each("size", SIZES)
def test_columns_of_the_mixing_matrix_sum_to_one_and_in_balanced_graphs_also_rows(
    graph: GossipGraph, size: int
) -> None:
    for clock in range(6):
        weights = matrix(graph, size, clock, seed=3)
        assert (weights >= 0).all() and (weights.diagonal() > 0).all()
        assert (weights.sum(0) - 1).abs().max() < 1e-12
        if graph.balanced:
            assert (weights.sum(1) - 1).abs().max() < 1e-12


@every_graph
@for_each("size", SIZES)
def test_senders_and_receivers_of_a_graph_match(graph: GossipGraph, size: int) -> None:
    for clock in range(6):
        rows = [graph.row(rank, size, clock, seed=3) for rank in range(size)]
        incoming = {(peer, rank) for rank, row in enumerate(rows) for peer, _ in row.receives_from}
        outgoing = {(rank, peer) for rank, row in enumerate(rows) for peer in row.sends_to}
        assert incoming == outgoing
        assert all(src != dst for src, dst in outgoing)
        assert len(outgoing) == sum(len(row.sends_to) for row in rows) == sum(len(row.receives_from) for row in rows)


@pytest.mark.slow
@every_graph
@for_each("size", SIZES)
def test_every_graph_is_connected_over_time(graph: GossipGraph, size: int) -> None:
    reached = torch.eye(size, dtype=torch.float64)
    for clock in range(40):
        if (reached > 0).all():  # (and stays so, since each agent has a part in its own mean)
            break
        reached = matrix(graph, size, clock) @ reached
    assert (reached > 0).all()
    assert spectral_gap(graph, size) > 0


@every_graph
def test_one_agent_keeps_its_tensor_and_two_average(graph: GossipGraph) -> None:
    assert matrix(graph, 1).tolist() == [[1.0]]
    assert spectral_gap(graph, 1) == 1.0
    if "2/3" not in str(graph):
        assert matrix(graph, 2, clock=5).tolist() in ([[0.5, 0.5], [0.5, 0.5]], [[1, 0.5], [0, 0.5]])
        assert spectral_gap(graph, 2) == pytest.approx(1)


@for_each("size", range(3, 40))
def test_the_spectral_gap_of_a_ring_matches_its_formula(size: int) -> None:
    assert spectral_gap(Ring(), size) == pytest.approx(1 - (1 + 2 * cos(2 * pi / size)) / 3, abs=1e-9)


@for_each("size", range(3, 40))
def test_the_spectral_gap_of_a_torus_follows_from_its_two_rings(size: int) -> None:
    """Eigenvalues are (1 + those of the rows' circle + those of the columns') / (1 + neighbours)."""
    (first, one), (second, other) = (_circle(length) for length in grid(size))
    values = [(1 + a + b) / (1 + one + other) for a in first for b in second]
    values.remove(1.0)
    assert spectral_gap(Torus(), size) == pytest.approx(1 - max(map(abs, values)), abs=1e-9)


def _circle(length: int) -> tuple[list[float], int]:
    """Return the eigenvalues of a ring's adjacency matrix, and the number of neighbours."""
    neighbours = min(length - 1, 2)
    return [neighbours * cos(2 * pi * k / length) for k in range(length)], neighbours


@pytest.mark.parametrize("size", [9, 12, 16, 25, 30])
def test_the_longer_side_determines_the_spectral_gap_of_a_torus(size: int) -> None:
    _, columns = grid(size)
    assert spectral_gap(Torus(), size) == pytest.approx(1 - (3 + 2 * cos(2 * pi / columns)) / 5, abs=1e-9)


@pytest.mark.parametrize("size", [2, 3, 5, 7, 13])
def test_a_torus_of_a_prime_number_of_agents_is_a_ring(size: int) -> None:
    assert torch.equal(matrix(Torus(), size), matrix(Ring(), size))


@for_each("size", range(2, 65))
def test_the_spectral_gap_of_the_exponential_graph_matches_the_paper(size: int) -> None:
    """Exactly so for even n, and larger for odd n: proposition 1 of arXiv 2110.13363."""
    gap, bound = spectral_gap(Exponential(), size), 2 / (1 + (size - 1).bit_length())
    assert gap == pytest.approx(bound, abs=1e-9) if size % 2 == 0 else gap > bound


@for_each("size", range(1, 20))
def test_one_step_on_the_complete_graph_gives_the_mean(size: int) -> None:
    assert spectral_gap(Complete(), size) == pytest.approx(1)
    assert torch.equal(matrix(Complete(), size), torch.full((size, size), 1 / size, dtype=torch.float64))


@pytest.mark.parametrize("size", [2, 4, 8, 16, 64])
@pytest.mark.parametrize("start", [0, 1, 2])
def test_one_peer_gives_the_exact_mean_for_a_power_of_two_agents(size: int, start: int) -> None:
    clocks = range(start, start + int(log2(size)))
    made = reduce(lambda out, clock: matrix(OnePeer(), size, clock) @ out, clocks, torch.eye(size, dtype=torch.float64))
    assert torch.equal(made, torch.full((size, size), 1 / size, dtype=torch.float64))
    assert spectral_gap(OnePeer(), size) == pytest.approx(1)


@pytest.mark.parametrize("size", [3, 5, 6, 7, 12])
def test_one_peer_only_approaches_the_mean_for_other_numbers_of_agents(size: int) -> None:
    assert 0.5 < spectral_gap(OnePeer(), size) < 1 - 1e-3


@pytest.mark.parametrize("size", range(2, 12))
def test_the_spectral_gap_of_random_pairs_matches_its_formula(size: int) -> None:
    left = (size - 2) / (2 * size - 2) if size % 2 == 0 else 0.5
    assert spectral_gap(Matching(), size) == pytest.approx(1 - left)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("graph", [Matching(), RandomPush()], ids=str)
@pytest.mark.parametrize("size", [2, 5, 8])
def test_the_mixing_matrix_of_a_random_graph_is_the_mean_of_its_draws(graph: GossipGraph, size: int) -> None:
    drawn = torch.stack([matrix(graph, size, clock, seed=1) for clock in range(2000)]).mean(0)
    assert (drawn - graph.mixing_matrix(size)).abs().max() < 0.03


def test_random_pairs_depend_only_on_seed_and_clock() -> None:
    drawn = [matrix(Matching(), 8, clock, seed) for clock in range(3) for seed in range(3)]
    assert len({tuple(weights.flatten().tolist()) for weights in drawn}) == 9
    assert torch.equal(matrix(Matching(), 8, 1, 2), drawn[5])


def test_one_of_an_odd_number_of_agents_has_no_partner() -> None:
    for clock in range(20):
        assert (matrix(Matching(), 7, clock).diagonal() == 1).sum() == 1


def test_edge_weights_depend_on_the_end_with_more_neighbours() -> None:
    """0 - 1 - 2 and 1 - 3: agent 1 has three neighbours."""
    third = EdgeListGraph("0-1,1 - 2, 3-1")
    assert matrix(third, 4)[1].tolist() == [0.25] * 4
    assert matrix(third, 4)[0].tolist() == [0.75, 0.25, 0, 0]


def test_a_custom_matrix_is_used_unchanged_and_may_be_unbalanced() -> None:
    uneven = WeightMatrixGraph("1/2 2/3; 0.5 1/3")
    assert matrix(uneven, 2).tolist() == [[0.5, 2 / 3], [0.5, 1 / 3]]
    assert not uneven.balanced
    assert WeightMatrixGraph("1/2 1/2; 1/2 1/2").balanced


@pytest.mark.parametrize("text", BY_HAND)
def test_a_custom_graph_becomes_a_ring_for_another_number_of_agents(text: str) -> None:
    assert torch.equal(matrix(parse(text, "graph"), 6), matrix(Ring(), 6))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("given('0-1, 2-3')", "2 agents .* are not connected to agent 0; write for example given\\('0-1, 2-3, 0-2'\\)"),
        ("given('1-2')", "write for example given\\('1-2, 0-1'\\)"),
        ("given('0-0')", "'0-0' is not a pair .* '0-1'"),
        ("given('')", "'' is not a pair"),
        ("given('0-1-2')", "'0-1-2' is not a pair"),
        ("weights('1/2 1/2; 1/2 1/3')", "column 1 sums to 5/6"),
        ("weights('1 0; 0 1')", "the graph is not connected: agent 1 cannot be reached from agent 0"),
        ("weights('1 1/2; 0 1/2')", "the graph is not connected"),
        ("weights('1/2 0; 1/2 1')", "the graph is not connected: agent 1 cannot reach agent 0"),
        ("weights('0 1; 1 0')", "agent 0 keeps nothing of its tensor"),
        ("weights('1/2 1/2')", "1 rows have \\[2\\] weights"),
        ("weights('2 -1; -1 2')", "'-1' is not a weight"),
        ("weights('1/0')", "'1/0' is not a weight"),
    ],
)
def test_invalid_custom_graphs_raise_usage_errors(text: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        parse(text, "graph")


@pytest.mark.parametrize("text", [*BY_HAND[:1], "one_peer", "ring"])
def test_parsing_and_printing_a_graph_gives_the_same_text(text: str) -> None:
    assert str(parse(text, "graph")) == text
    assert parse(str(parse(text, "graph")), "graph") == parse(text, "graph")


def test_the_name_ring_means_a_graph_or_a_topology_depending_on_the_parameter() -> None:
    assert parse("gossip_sgd(ring, 2)", "strategy") == parse("gossip_sgd(graph=ring, every=2)", "strategy")
    assert str(parse("allreduce(topology=ring)", "strategy")) == "allreduce(topology=ring)"
    assert type(parse("ring", "topology")) is not type(parse("ring", "graph"))
