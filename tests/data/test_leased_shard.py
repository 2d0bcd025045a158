"""LeasedShard: leased samples are handed out once, and leases that are not handed out are returned."""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from random import Random
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from test_shard import Numbers, Stream, children
from torch.utils.data import TensorDataset

from stretto.data import Ledger, Shard, ShardProgress
from stretto.errors import DataError, Disagreement, UsageError
from stretto.parameter_server import Lease, Leases
from stretto.parameter_server.leased_shard import LeasedShard


class Server:
    """Leases samples to agents in this thread. If none is free, the other agents first train what they have."""

    def __init__(self, samples: int, batch_size: int, epochs: int, seed: int = 0, static: bool = False) -> None:
        self.leases = Leases(Ledger.initial(samples, seed), batch_size, epochs, static)
        self.requested: list[int] = []
        self.returned: list[int] = []
        self.in_training: dict[int, list[int]] = {}

    def shard(self, uid: int, dataset: Any, batch_size: int, epochs: int, **options: Any) -> LeasedShard:
        self.join(uid)
        return LeasedShard(
            dataset,
            batch_size,
            lambda ahead: self.request_lease(uid, ahead),
            epochs=epochs,
            return_lease=lambda number: self.return_lease(uid, number),
            **options,
        )

    def join(self, uid: int) -> None:
        self.in_training[uid] = []
        self.leases.set_members(tuple(self.in_training))

    def request_lease(self, uid: int, ahead: bool) -> Lease | None:
        lease = self.leases.lease(uid)
        if lease is None and not ahead and not self.leases.finished:
            for other in self.in_training:
                self.commit_all(other)
            lease = self.leases.lease(uid)
            assert lease is not None or self.leases.finished
        if lease is not None:
            self.requested.append(lease.number)
        return lease

    def return_lease(self, uid: int, number: int) -> None:
        self.returned.append(number)
        self.leases.give_back(uid, number)

    def commit_all(self, uid: int) -> None:
        assert all([self.leases.commit(uid, number) for number in self.in_training[uid]])
        self.in_training[uid].clear()

    def remove(self, uid: int) -> None:
        del self.in_training[uid]
        self.leases.set_members(tuple(self.in_training))


def batches(server: Server, uid: int, shard: LeasedShard) -> Generator[Any]:
    """Yields the batches of a shard, and commits each when the next one is requested."""
    for batch in shard:
        server.in_training[uid].append(shard.lease_number)
        yield batch
        server.commit_all(uid)


@given(st.integers(1, 60), st.integers(1, 4), st.integers(1, 9), st.integers(0, 1 << 32).map(Random))
def test_agents_together_see_each_sample_once_in_every_epoch_at_any_speed(
    samples: int, agents: int, batch_size: int, random: Random
) -> None:
    server, seen = Server(samples, batch_size, 2), Counter[tuple[int, int]]()
    shards = {uid: server.shard(uid, torch.arange(samples), batch_size, 2) for uid in range(agents)}
    drawing = {uid: batches(server, uid, shard) for uid, shard in shards.items()}
    while drawing:
        uid = random.choice([*drawing, *list(drawing)[:1] * 3])
        batch = next(drawing[uid], None)
        if batch is None:
            del drawing[uid]
        else:
            seen.update((shards[uid].epoch, n) for n in batch.tolist())
    assert seen == {(epoch, n): 1 for epoch in range(2) for n in range(samples)}
    assert server.leases.finished and sum(shard.batches_drawn for shard in shards.values()) == len(server.requested)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize("dataset", [torch.arange(53), TensorDataset(torch.arange(53)), Numbers(53)], ids=type)
def test_a_single_agent_gets_the_same_batches_as_without_a_server(dataset: Any, workers: int) -> None:
    whole = Shard(dataset, 4, epochs=2, seed=8)
    server = Server(53, 4, 2, seed=8)
    shares: list[float] = []
    shard = server.shard(7, dataset, 4, 2, seed=8, workers=workers, on_batch=shares.append)
    assert len(shard) == len(whole)
    assert str(list(batches(server, 7, shard))) == str(list(whole))
    assert server.leases.ledger.trained == whole.ledger.trained and not server.returned
    assert (
        shard.is_last_batch
        and shard.batches_drawn == len(shard) == len(shares)
        and sum(shares) == pytest.approx(len(shard))
    )


@pytest.mark.slow
def test_leases_that_workers_read_ahead_are_returned_if_the_loop_ends_early() -> None:
    other_processes = children()
    server = Server(100, 4, 1)
    shard = server.shard(7, Numbers(100), 4, 1, workers=2)
    drawing = batches(server, 7, shard)
    seen = [next(drawing).tolist() for _ in range(3)]
    assert len(server.requested) == 3 + 4, "two for each worker"
    drawing.close()
    assert server.returned == server.requested[3:]
    server.commit_all(7)
    shard = server.shard(7, Numbers(100), 4, 1, workers=2)
    seen += [batch.tolist() for batch in batches(server, 7, shard)]
    assert sorted(n for batch in seen for n in batch) == list(range(100)) and server.leases.finished
    del drawing, shard
    assert children() == other_processes, "workers end with the pass"


def test_an_agent_that_reads_ahead_gets_leases_that_are_returned_later() -> None:
    server = Server(24, 4, 1)
    slow, quick = server.shard(1, torch.arange(24), 4, 1), server.shard(2, Numbers(24), 4, 1, workers=1)
    first = next(iter(slow)).tolist()
    drawing = batches(server, 2, quick)
    seen = [next(drawing).tolist() for _ in range(5)]
    server.remove(1)
    seen += [batch.tolist() for batch in drawing]
    assert seen[5:] == [first] and server.leases.finished


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 1])
def test_discard_prefetched_drops_batches_and_returns_their_leases(workers: int) -> None:
    server = Server(24, 4, 1)
    shard = server.shard(1, Numbers(24), 4, 1, workers=workers)
    drawing = batches(server, 1, shard)
    seen = [next(drawing).tolist()]
    shard.discard_prefetched()
    seen += [batch.tolist() for batch in drawing]
    assert len(server.returned) == 2 * workers and sorted(n for batch in seen for n in batch) == list(range(24))


def test_shard_and_leased_shard_can_load_each_others_state() -> None:
    assigned = Shard(torch.arange(24), 4, epochs=2)
    drawing = iter(assigned)
    for _ in range(3):
        next(drawing)
    shard = LeasedShard(torch.arange(24), 4, lambda ahead: None, epochs=2, rank=1, size=2)
    assert (len(shard), shard.batches_drawn, shard.lease_number) == (6, 0, 0)
    shard.load_state_dict(assigned.state_dict())
    assert shard.progress() == ShardProgress(0, 3, 12) and shard.proof() == assigned.proof()
    assert (shard.batches_drawn, len(shard), shard.sample_progress) == (1, 6, (12, 12))
    resumed = Shard(torch.arange(24), 4, epochs=2)
    resumed.load_state_dict(shard.state_dict())
    assert str(list(resumed)) == str(list(drawing))
    shard.update_members(resumed.ledger, 0, 1)
    assert shard.proof() == resumed.proof() and len(shard) == 12
    other = LeasedShard(torch.arange(24), 2, lambda ahead: None)
    other.load_state_dict(shard.state_dict(), join=True)
    assert other.state_dict() == shard.state_dict(), "a joining agent takes over batch size and epochs"


def test_sample_progress_changes_with_the_batch_after_a_full_synchronization() -> None:
    whole = Shard(torch.arange(24), 4)
    ledgers = [whole.ledger for _ in whole]

    def synchronize(end: bool) -> None:
        if shard.batches_drawn == 2:
            shard.set_ledger(ledgers[2])

    server = Server(24, 4, 1)
    shard = server.shard(1, torch.arange(24), 4, 1, before_batch=synchronize)
    seen = []
    for place, _ in enumerate(batches(server, 1, shard)):
        if place == 0:
            shard.set_ledger(ledgers[0])
        seen.append(shard.sample_progress)
    assert seen == [(0, 4), (4, 4), (4, 12), (12, 12), (12, 12), (12, 12)]


def test_each_pass_requests_new_leases_for_another_epoch() -> None:
    passes: list[Leases] = []

    def start_pass() -> None:
        passes.append(Leases(shard.ledger, 4, shard.end_epoch, static=False))
        passes[-1].set_members((1,))

    def commit(end: bool) -> None:
        if shard.lease_number and passes[-1].outstanding_numbers(1):
            passes[-1].commit(1, shard.lease_number)
            shard.set_ledger(passes[-1].ledger)

    shard = LeasedShard(
        torch.arange(10), 4, lambda ahead: passes[-1].lease(1), on_pass_start=start_pass, before_batch=commit
    )
    found = [[b.tolist() for b in shard] for _ in range(3)]
    assert [*found[0], *found[1], *found[2]] == [b.tolist() for b in Shard(torch.arange(10), 4, epochs=3)]
    assert len(passes) == 3 == len(shard) and shard.batches_drawn == 9 and "in each of 3 epochs" in shard.proof()


@pytest.mark.parametrize("trained", [3, 6])
def test_a_joining_agent_skips_finished_passes_and_requests_leases_in_the_current_one(trained: int) -> None:
    """Also if nothing is left in the current pass: all agents end it together."""
    others = Shard(torch.arange(24), 4)
    assert [len(list(others)) for _ in range(2)] == [6, 6]
    drawing = iter(others)
    for _ in range(trained):
        next(drawing)
    leases = Leases(others.ledger, 4, 3)
    leases.set_members((1,))
    calls: list[str] = []

    def join() -> None:
        calls.append("on_pass_start")
        if len(calls) == 1:
            shard.load_state_dict(others.state_dict(), join=True)

    def request_lease(ahead: bool) -> Lease | None:
        calls.append("request_lease")
        return leases.lease(1)

    shard = LeasedShard(
        torch.arange(24),
        4,
        request_lease,
        before_leasing=lambda: calls.append("before_leasing"),
        on_pass_start=join,
        on_empty_pass=lambda finished: calls.append("on_empty_pass"),
    )
    found = [[b.tolist() for b in shard] for _ in range(3)]
    assert calls == [
        *["on_pass_start", "on_empty_pass"] * 2,
        "on_pass_start",
        "before_leasing",
        *["request_lease"] * (7 - trained),
    ]
    assert found == [[], [], [b.tolist() for b in drawing]]


def test_streams_and_states_of_other_data_raise_an_error() -> None:
    with pytest.raises(UsageError, match=r"Stream is an iterable dataset, and .* map-style .* allreduce\(\)"):
        LeasedShard(Stream(5), 4, lambda ahead: None)
    shard = LeasedShard(torch.arange(12), 4, lambda ahead: None)
    with pytest.raises(Disagreement, match="the same dataset and the same seed"):
        shard.load_state_dict(Shard(torch.arange(13), 4).state_dict())
    with pytest.raises(Disagreement, match="the same dataset and the same seed"):
        shard.set_ledger(Ledger.initial(12, 1))
    with pytest.raises(DataError, match=r"damaged.*take it from another agent"):
        shard.load_state_dict({"ledger": 3})
