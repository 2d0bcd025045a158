"""Partitions and replicas: every element is in one partition, the load is balanced, and nothing moves without need."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

import msgspec
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from stretto.parameter_server.partitioning import Partition, ServedBucket, assign_replicas, plan_partitions

Chains = tuple[tuple[int, ...], ...]

pieces = st.lists(st.tuples(st.integers(1, 3000), st.integers(0, 2)), max_size=6).map(tuple)
sizes = st.lists(st.integers(1, 100), min_size=1, max_size=40)


def table(rows: int, width: int) -> ServedBucket:
    return ServedBucket("float32", ((rows * width, 0),), width)


@given(
    st.lists(st.builds(ServedBucket, st.sampled_from(["float32", "float64", "bfloat16"]), pieces)), st.integers(1, 9000)
)
def test_every_element_is_in_one_partition_with_its_param_group(extents: list[ServedBucket], nbytes: int) -> None:
    slots = plan_partitions(extents, nbytes)
    assert [slot.number for slot in slots] == list(range(len(slots)))
    found: list[list[int]] = [[] for _ in extents]
    for slot in slots:
        assert slot.start == len(found[slot.bucket]) and slot.dtype == extents[slot.bucket].dtype
        assert [p.start for p in slot.pieces] == [0, *(p.stop for p in slot.pieces[:-1])]
        assert all(a.parameter + 1 == b.parameter for a, b in pairwise(slot.pieces))
        found[slot.bucket] += [p.group for p in slot.pieces for _ in range(p.stop - p.start)]
        assert len(found[slot.bucket]) == slot.stop
    assert found == [[group for elements, group in e.pieces for _ in range(elements)] for e in extents]


@given(st.integers(1, 5000), st.integers(1, 70), st.integers(0, 9000))
def test_a_table_is_cut_between_rows_into_at_most_eight_partitions(rows: int, width: int, nbytes: int) -> None:
    slots = plan_partitions([table(rows, width)], nbytes)
    assert 1 <= len(slots) <= 8
    assert all(slot.width == width and slot.start % width == slot.stop % width == 0 < slot.elements for slot in slots)
    assert [s.start for s in slots] + [rows * width] == [0] + [s.stop for s in slots]


def test_partitions_are_an_eighth_of_the_model_within_limits() -> None:
    def lengths(*buckets: int) -> list[int]:
        return [slot.nbytes for slot in plan_partitions([ServedBucket("float32", ((n // 4, 0),)) for n in buckets])]

    assert lengths(1000, 64) == [1000, 64], "two buckets never share a slot"
    assert lengths(1 << 20) == [1 << 20]
    assert lengths(16 << 20) == [2 << 20] * 8
    assert lengths(256 << 20) == [8 << 20] * 32
    assert lengths(5 << 20, 5 << 20) == [1280 << 10] * 8
    assert [slot.nbytes for slot in plan_partitions([table(1_000_000, 64)])] == [32_000_000] * 8
    assert plan_partitions([]) == plan_partitions([ServedBucket("float32", ())]) == ()


def test_partitions_can_be_encoded_and_decoded() -> None:
    slots = plan_partitions([ServedBucket("float32", ((700, 0), (300, 1))), table(10, 3)], 1000)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(slots), type=tuple[Partition, ...]) == slots


# Chains.


def known(chains: Chains, gone: int | None = None) -> dict[int, tuple[int, ...]]:
    return {slot: tuple(rank for rank in chain if rank != gone) for slot, chain in enumerate(chains)}


def loads(sizes: Sequence[int], chains: Chains, holders: Sequence[int], place: int = 0) -> list[int]:
    carried: Counter[int] = Counter()
    for size, chain in zip(sizes, chains, strict=True):
        carried[chain[place]] += size
    return [carried[rank] for rank in holders]


def check(sizes: Sequence[int], chains: Chains, holders: Sequence[int], hosts: Sequence[int], replicas: int) -> None:
    length = min(len(holders), replicas or 2)
    for chain in chains:
        assert len(chain) == len(set(chain)) == length and set(chain) <= set(holders)
        others = {hosts[rank] for rank in holders} - {hosts[chain[0]]}
        assert length == 1 or not others or hosts[chain[1]] in others
    assert max(loads(sizes, chains, holders)) <= sum(sizes) / len(holders) + max(sizes)


@given(st.data(), sizes, st.integers(1, 9), st.integers(0, 4))
def test_primaries_are_balanced_and_backups_are_on_other_hosts(
    data: st.DataObject, sizes: list[int], ranks: int, replicas: int
) -> None:
    hosts = data.draw(st.lists(st.integers(0, 3), min_size=ranks, max_size=ranks))
    holders = data.draw(st.lists(st.integers(0, ranks - 1), min_size=1, unique=True).map(sorted))
    anybody = st.lists(st.integers(0, ranks - 1), unique=True)
    current = data.draw(st.dictionaries(st.integers(0, len(sizes) - 1), anybody))
    chains = assign_replicas(sizes, holders, hosts, replicas, current)
    check(sizes, chains, holders, hosts, replicas)
    assert chains == assign_replicas(sizes, holders, hosts, replicas, dict(reversed(current.items())))
    assert chains == assign_replicas(sizes, holders, hosts, replicas, known(chains)), "what stands, stays"


@given(st.data(), sizes, st.integers(2, 9), st.integers(0, 3))
def test_a_leaving_process_moves_no_primaries_that_it_had_no_copy_of(
    data: st.DataObject, sizes: list[int], ranks: int, replicas: int
) -> None:
    hosts = data.draw(st.lists(st.integers(0, 3), min_size=ranks, max_size=ranks))
    holders = list(range(ranks))
    before = assign_replicas(sizes, holders, hosts, replicas, {})
    while len(holders) > 1:
        gone = holders.pop(data.draw(st.integers(0, len(holders) - 1)))
        after = assign_replicas(sizes, holders, hosts, replicas, known(before, gone))
        check(sizes, after, holders, hosts, replicas)
        assert all(a[0] == b[0] for a, b in zip(after, before, strict=True) if gone not in b)
        before = after


@pytest.mark.parametrize("ranks", [3, 4, 8, 30])
@pytest.mark.parametrize("slots", [8, 64])
def test_partitions_of_a_lost_process_are_spread_over_the_others(ranks: int, slots: int) -> None:
    sizes, hosts = [4] * slots, list(range(ranks))
    before = assign_replicas(sizes, range(ranks), hosts, 0, {})
    for gone in range(ranks):
        left = [rank for rank in range(ranks) if rank != gone]
        after = assign_replicas(sizes, left, hosts, 0, known(before, gone))
        assert all(a == b for a, b in zip(after, before, strict=True) if gone not in b)
        assert all(b[1] in a for a, b in zip(after, before, strict=True) if b[0] == gone), "whose copy is there has it"
        for place in (0, 1):
            carried = loads(sizes, after, left, place)
            assert max(carried) - min(carried) <= 4 * (1 + place)


@pytest.mark.parametrize("ranks", [1, 2, 3, 4, 8, 30])
@pytest.mark.parametrize("slots", [8, 64])
def test_a_joining_process_receives_its_share_and_nothing_else_moves(ranks: int, slots: int) -> None:
    sizes, hosts = [4] * slots, list(range(ranks + 1))
    before = assign_replicas(sizes, range(ranks), hosts, 0, {})
    after = assign_replicas(sizes, range(ranks + 1), hosts, 0, known(before))
    assert (moved := sum(a[0] != b[0] for a, b in zip(after, before, strict=True))) == slots // (ranks + 1)
    assert loads(sizes, after, [ranks]) == [4 * moved]
    copies = [set(a) - set(b) for a, b in zip(after, before, strict=True)]
    assert all(new <= {ranks} for new in copies), "copies go to nobody else"
    assert sum(map(len, copies)) <= 2 * -(-slots // (ranks + 1)) or ranks == 1


@given(sizes, st.integers(1, 3), st.integers(1, 6), st.integers(0, 4))
def test_agents_hold_replicas_if_there_are_too_few_servers(
    sizes: list[int], servers: int, agents: int, replicas: int
) -> None:
    holders, backups = range(agents, agents + servers), range(agents)
    hosts = [0] * agents + [1 + server for server in range(servers)]
    chains = assign_replicas(sizes, holders, hosts, replicas, {}, backups)
    length = min(servers + agents, replicas or 2)
    assert all(len(set(chain)) == length and set(chain[:servers]) <= set(holders) for chain in chains)
    assert all(set(chain[servers:]) <= set(backups) for chain in chains)
    if length > servers:
        carried = loads(sizes, chains, backups, servers)
        assert max(carried) - min(carried) <= 2 * max(sizes)
    assert chains == assign_replicas(sizes, holders, hosts, replicas, known(chains), backups), "what stands, stays"


def test_a_returning_server_is_primary_again_and_agents_keep_their_copies() -> None:
    sizes, hosts = [4] * 8, [0, 1, 2, 3]
    before = assign_replicas(sizes, [3], hosts, 0, {}, [0, 1, 2])
    alone = assign_replicas(sizes, [0, 1, 2], hosts, 0, known(before, 3))
    after = assign_replicas(sizes, [3], hosts, 0, known(alone), [0, 1, 2])
    assert all(a[0] == 3 and a[1] in b for a, b in zip(after, alone, strict=True))


@given(sizes, st.integers(2, 9), st.randoms(use_true_random=False))
def test_a_failure_costs_one_copy_of_each_partition(sizes: list[int], ranks: int, random: object) -> None:
    assume(len(sizes) >= ranks)
    hosts = list(range(ranks))
    before = assign_replicas(sizes, hosts, hosts, 0, {})
    left = known(before, 0)
    after = assign_replicas(sizes, hosts[1:], hosts, 0, left)
    assert all(len(set(a) - set(left[slot])) <= 1 for slot, a in enumerate(after) if 0 in before[slot])


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("current", [{}, {slot: tuple(range(300)) for slot in range(1200)}], ids=["nobody", "all"])
def test_three_hundred_processes_are_assigned_quickly(current: dict[int, tuple[int, ...]]) -> None:
    sizes, hosts = [4 << 20] * 1200, [rank // 4 for rank in range(301)]
    chains = assign_replicas(sizes, range(300), hosts, 0, current)
    check(sizes, chains, range(300), hosts, 0)
    after = assign_replicas(sizes, range(301), hosts, 0, known(chains))
    assert sum(a[0] != b[0] for a, b in zip(after, chains, strict=True)) in (3, 4)
