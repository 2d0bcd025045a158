"""Leases: every sample is committed exactly once an epoch, whatever agents ask, commit, fail and join in any order."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterator
from functools import partial
from random import Random

import msgspec
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from torch import Tensor

from stretto.data import Ledger, Shard, count_positions
from stretto.errors import DataError, Disagreement, UsageError
from stretto.parameter_server.leases import Lease, Leases, LeaseState
from stretto.parameter_server.samples import SampleDispatcher

randoms = st.integers(0, 1 << 32).map(Random)


Started = tuple[Shard, Iterator[Tensor]]


def travelled(standing: LeaseState) -> LeaseState:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(standing), type=LeaseState)


class Team:
    """Agents that request, train and commit leases at random, while others fail and join."""

    def __init__(self, leases: Leases, agents: int, random: Random) -> None:
        self.leases, self.random = leases, random
        self.trained: Counter[tuple[int, int]] = Counter()
        self._unused = itertools.count(100)
        self.has: dict[int, list[Lease]] = {}
        self.change(new=agents)

    def change(self, gone: int | None = None, new: int = 0) -> None:
        if gone is not None:
            del self.has[gone]
        self.has.update((uid, []) for uid in itertools.islice(self._unused, new))
        self.leases.set_members(tuple(self.has))

    def ask(self, uid: int) -> None:
        found = self.leases.lease(uid, batch_size=self.random.randint(1, 9))
        if found is None:
            assert self.leases.finished or any(self.has.values()), "who waits, waits for somebody"
            return
        heard = self.has[uid][-1].number if self.has[uid] else found.number - 1
        assert self.leases.unacknowledged(uid, heard) == found and self.leases.unacknowledged(uid, found.number) is None
        self.has[uid].append(found)

    def commit(self, uid: int) -> None:
        lease = self.has[uid].pop(0)
        assert self.leases.commit(uid, lease.number)
        assert not self.leases.commit(uid, lease.number), "a repeat is none"
        self.trained.update((lease.epoch, n) for start, stop in lease.ranges for n in range(start, stop))

    def live(self) -> None:
        while not self.leases.finished:
            uid, chance = self.random.choice(list(self.has)), self.random.random()
            if chance < 0.05 and len(self.has) > 1:
                self.change(gone=uid)
            elif chance < 0.1 and len(self.has) < 9:
                self.change(new=1)
            elif chance < 0.15:
                standing = self.leases.state
                self.leases = Leases.from_state(travelled(standing))
                assert self.leases.state == standing
            elif chance < 0.2 and self.has[uid]:
                self.leases.give_back(uid, self.has[uid].pop().number)
            elif self.has[uid] and (chance < 0.6 or len(self.has[uid]) > 3):
                self.commit(uid)
            else:
                self.ask(uid)


@given(st.integers(1, 90), st.integers(1, 6), st.integers(1, 3), randoms)
def test_every_sample_is_committed_once_an_epoch_and_no_agent_waits_forever(
    samples: int, agents: int, epochs: int, random: Random
) -> None:
    team = Team(Leases(Ledger.initial(samples), 4, epochs), agents, random)
    team.live()
    assert team.trained == {(epoch, n): 1 for epoch in range(epochs) for n in range(samples)}
    assert "each exactly once" in team.leases.ledger.proof()
    assert (team.leases.ledger.epoch, team.leases.ledger.trained) == (epochs, epochs * samples)


@given(st.integers(2, 200), st.integers(2, 40))
def test_leases_of_an_epoch_have_equal_sizes_and_proportional_shares(samples: int, size: int) -> None:
    leases = Leases(Ledger.initial(samples), size, 1)
    leases.set_members((7,))
    dealt = list(iter(lambda: leases.lease(7), None))
    sizes = [count_positions(lease.positions_to_read) for lease in dealt]
    assert max(sizes) - min(sizes) <= 1 and max(sizes) <= size and (min(sizes) >= 2 or size == 2)
    assert sum(lease.share for lease in dealt) == pytest.approx(len(dealt))
    assert [lease.share * sizes[0] for lease in dealt] == pytest.approx([dealt[0].share * size for size in sizes])
    assert [lease.last for lease in dealt] == [False] * (len(dealt) - 1) + [True]


@given(st.integers(2, 200), st.integers(1, 40), randoms)
def test_each_sample_counts_the_same_in_leases_of_different_sizes(samples: int, size: int, random: Random) -> None:
    usual, mixed = Leases(Ledger.initial(samples), size, 1), Leases(Ledger.initial(samples), size, 1)
    usual.set_members((7,))
    mixed.set_members((7,))
    full = list(iter(lambda: usual.lease(7), None))
    smaller = list(iter(lambda: mixed.lease(7, batch_size=random.randint(1, size)), None))
    assert sum(lease.share for lease in smaller) == pytest.approx(len(full))
    assert [lease.share / count_positions(lease.positions_to_read) for lease in smaller] == pytest.approx(
        [len(full) / samples] * len(smaller)
    )


def test_a_fast_agent_starts_the_next_epoch_while_a_slow_one_has_the_last_lease() -> None:
    leases = Leases(Ledger.initial(20), 5, 2)
    leases.set_members((1, 2))
    slow = leases.lease(1)
    assert slow is not None and slow.ranges == ((0, 5),)
    epochs = []
    for _ in range(7):
        quick = leases.lease(2)
        assert quick is not None and leases.commit(2, quick.number)
        epochs.append(quick.epoch)
    assert (epochs[-1], leases.ledger.epoch, leases.finished) == (1, 0, False)
    assert leases.lease(2) is None, "it may come back"
    leases.commit(1, slow.number)
    assert leases.finished and leases.lease(1) is leases.lease(2) is None


def test_leases_of_a_lost_agent_are_assigned_again_and_it_cannot_commit_them() -> None:
    leases = Leases(Ledger.initial(8), 4, 1)
    leases.set_members((1, 2))
    gone, kept = leases.lease(1), leases.lease(2)
    assert gone is not None and kept is not None and leases.lease(2) is None
    assert leases.agents_with_leases == {1, 2} and leases.outstanding_numbers(1) == [gone.number]
    leases.set_members((2, 3))
    assert leases.agents_with_leases == {2} and leases.outstanding_numbers(1) == []
    assert not leases.commit(1, gone.number)
    with pytest.raises(Disagreement, match="agent 1 is not a member of this run"):
        leases.lease(1)
    again = leases.lease(3)
    assert again is not None and again.ranges == gone.ranges and again.number not in (gone.number, kept.number)
    assert not leases.commit(3, gone.number) and not leases.commit(3, kept.number) and not leases.ledger.trained
    assert leases.commit(2, kept.number) and leases.commit(3, again.number) and leases.finished


def test_a_returned_lease_goes_to_the_next_agent_that_asks() -> None:
    leases = Leases(Ledger.initial(8), 4, 1)
    leases.set_members((1, 2))
    first, second = leases.lease(1), leases.lease(1)
    assert first is not None and second is not None and leases.lease(2) is None
    leases.give_back(2, first.number)
    assert leases.lease(2) is None, "it is not its own"
    leases.give_back(1, first.number)
    again = leases.lease(2)
    assert again is not None and again.ranges == first.ranges and not leases.commit(1, first.number)


# Static: what Shard deals.


def shards(samples: int, size: int, uids: list[int], epochs: int, weights: dict[int, float]) -> list[Started]:
    def start(rank: int) -> Started:
        shard = Shard(
            torch.arange(samples),
            size,
            epochs=epochs,
            shuffle=False,
            rank=rank,
            size=len(uids),
            members=uids,
            manual_commit=True,
            on_batch=partial(weights.__setitem__, uids[rank]),
        )
        return shard, iter(shard)

    return [start(rank) for rank in range(len(uids))]


@given(st.integers(1, 4), st.integers(1, 7), st.integers(1, 90), st.integers(1, 3), randoms)
def test_static_leases_equal_the_batches_of_shards_also_after_failures(
    agents: int, size: int, more: int, epochs: int, random: Random
) -> None:
    samples, uids, weights = agents + more, [10 * (r + 1) for r in range(agents)], dict[int, float]()
    theirs = dict(zip(uids, shards(samples, size, uids, epochs, weights), strict=True))
    leases = Leases(Ledger.initial(samples, 0, False), size, epochs, static=True)
    leases.set_members(tuple(uids))
    for clock in itertools.count(1):
        batches = [next((batch.tolist() for batch in drawn), None) for _, drawn in theirs.values()]
        found = [leases.lease(uid, clock) for uid in uids]
        if None in batches:
            assert not any(batches) and set(found) == {None} and leases.finished
            break
        for uid, batch, lease in zip(uids, batches, found, strict=True):
            assert lease is not None and lease == leases.lease(uid, clock)
            assert [n for start, stop in lease.positions_to_read for n in range(start, stop)] == batch
            assert (lease.share, lease.epoch, lease.last) == (
                weights[uid],
                theirs[uid][0].epoch,
                theirs[uid][0].is_last_batch,
            )
        dead = [uid for uid in uids if random.random() < 0.1 and len(uids) > 1][: len(uids) - 1]
        uids = [uid for uid in uids if uid not in dead]
        if dead:
            leases.set_members(tuple(uids))
        for rank, uid in enumerate(uids):
            lease = found[list(theirs).index(uid)]
            assert lease is not None and leases.commit(uid, lease.number)
            theirs[uid][0].commit(uids)
            if dead:
                theirs[uid][0].update_members(None, rank, len(uids), members=uids)
        theirs = {uid: theirs[uid] for uid in uids}
        assert {shard.ledger for shard, _ in theirs.values()} == {leases.ledger}
    assert leases.finished and "each exactly once" in leases.ledger.proof()


class Step:
    """The static leases of some agents for one step."""

    def __init__(self, leases: Leases, uids: tuple[int, ...], clock: int) -> None:
        found = {uid: leases.lease(uid, clock) for uid in uids}
        self.leases, self.parts = leases, {uid: lease for uid, lease in found.items() if lease is not None}

    @property
    def sizes(self) -> list[float]:
        return [count_positions(lease.positions_to_read) if lease.share else 0 for lease in self.parts.values()]

    def commit(self, *uids: int) -> bool:
        return all([self.leases.commit(uid, self.parts[uid].number) for uid in uids])


def alike(one: Lease | None, other: Lease | None) -> bool:
    """Whether two leases are equal, except for what is known of later ones."""
    known, told = (lease and replace(lease, last=False) for lease in (one, other))
    return known == told


def static(samples: int, *members: int) -> Leases:
    leases = Leases(Ledger.initial(samples, shuffle=False), 2, 1, static=True)
    leases.set_members(members)
    return leases


def test_an_agent_that_joins_during_a_static_step_has_weight_0_in_it() -> None:
    leases = static(12, 1, 2)
    first = Step(leases, (1, 2), 1)
    assert leases.is_started(1) and not leases.is_started(2)
    leases.set_members((1, 2, 3))
    guest = leases.lease(3, 1)
    assert guest is not None and (guest.share, guest.number, count_positions(guest.positions_to_read)) == (0.0, 0, 2)
    assert not leases.commit(3, guest.number) and first.commit(1, 2)
    assert Step(leases, (1, 2, 3), 2).sizes == [2, 2, 2]
    with pytest.raises(Disagreement, match="asks for samples of step 1, which is complete"):
        leases.lease(3, 1)


def test_a_static_step_assigned_in_advance_stays_with_its_agents_after_a_failure() -> None:
    leases = static(12, 1, 2, 3)
    first, second = Step(leases, (1, 2, 3), 1), Step(leases, (1,), 5)
    leases.set_members((1, 3))
    assert alike(leases.lease(1, 5), second.parts[1]), "steps of the trainer's that were no batches lie between"
    assert Step(leases, (3,), 5).sizes == [2]
    assert first.commit(1, 3) and leases.ledger.trained == 4
    assert Step(leases, (1, 3), 6).sizes == [2, 2] and leases.lease(1, 7) is None


@given(randoms)
def test_static_steps_commit_every_sample_once_whatever_agents_fail_or_join(random: Random) -> None:
    leases, uids, unused = static(random.randint(1, 60), 1, 2, 3), [1, 2, 3], itertools.count(4)
    trained: Counter[int] = Counter()
    out: dict[int, dict[int, Lease]] = {}

    def ask(uid: int, clock: int) -> None:
        lease = leases.lease(uid, clock)
        had = out.setdefault(clock, {}).get(uid)
        assert had is None or not had.number or alike(had, lease), "who asks again is told the same"
        if lease is not None:
            out[clock][uid] = lease

    for clock in itertools.count(1):
        if leases.finished:
            break
        for uid, at in itertools.product(uids, (clock, clock + 1)):
            if at == clock or random.random() < 0.5:
                ask(uid, at)
        if random.random() < 0.3:
            uids = [uid for uid in uids if random.random() < 0.9] + [next(unused)]
            leases.set_members(tuple(uids))
            for uid in uids:
                ask(uid, clock)
        if random.random() < 0.3:
            leases = Leases.from_state(travelled(leases.state), static=True)
        for uid, lease in out.pop(clock, {}).items():
            if leases.commit(uid, lease.number) and lease.share:
                trained.update(n for start, stop in lease.positions_to_read for n in range(start, stop))
    assert set(trained.values()) == {1} and len(trained) == leases.ledger.samples


def test_the_last_static_step_can_be_undone_and_committed_by_the_remaining_agents() -> None:
    leases = static(12, 1, 2, 3)
    first = Step(leases, (1, 2, 3), 1)
    assert first.commit(1, 2, 3) and leases.ledger.trained == 6
    ahead = Step(leases, (1,), 2)
    leases = Leases.from_state(travelled(leases.state), static=True)
    leases.roll_back(1)
    assert leases.ledger.trained == 6, "it is what all have"
    leases.roll_back(0)
    assert leases.ledger == static(12).ledger
    leases.set_members((1, 3))
    assert alike(leases.lease(1, 1), first.parts[1]) and alike(leases.lease(1, 2), ahead.parts[1])
    assert leases.commit(1, first.parts[1].number)
    leases.roll_back(0)
    assert leases.commit(1, first.parts[1].number), "what was said of a step that is not all there is void"
    assert leases.commit(3, first.parts[3].number) and leases.ledger.trained == 4
    assert leases.ledger.left == ((2, 4), (6, 12))


# Refusals.


def test_streams_wrong_sizes_and_damaged_states_are_rejected() -> None:
    with pytest.raises(UsageError, match=r"a stream has none: use a map-style dataset .* allreduce\(\)"):
        Leases(Ledger.initial(None), 4, 1)
    with pytest.raises(UsageError, match="epochs and batch_size must be at least 1; got 0 and 4"):
        Leases(Ledger.initial(8), 4, 0)
    with pytest.raises(DataError, match="the record of assigned samples is damaged"):
        SampleDispatcher(static=False, encoded_state=b"ledger")
