"""The shares of each kind of loader."""

import functools
import itertools
import random

import numpy as np
import pytest
import torch
from support.divided_data import (
    DATA,
    LOADERS,
    Endless,
    Forever,
    assert_each_sample_once_per_epoch,
    disagreements,
    flat,
    run,
    run_all,
)
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    SubsetRandomSampler,
)

from stretto.errors import UsageError


@pytest.mark.slow
@pytest.mark.parametrize("shares", [(), (17, 20, 9)], ids=str)
@pytest.mark.parametrize("kind", LOADERS)
def test_machines_train_each_sample_once_per_epoch_in_a_new_order_and_know_the_last_step(kind, shares):
    def script(rank):
        loader = LOADERS[kind]()
        length = None if kind == "stream with workers" else len(loader)
        epochs = [rank.train(loader) for _ in range(2)]
        steps = len(rank.batches) // 2
        assert length in (steps, None)
        assert rank.ends == [steps, 2 * steps]
        assert rank.place[:2] == (1, steps)
        assert set(epochs[0]) != set(epochs[1])
        return epochs

    ranks = run_all(script, machines=3, shares=shares)
    due = [50 * share / sum(shares) for share in shares] or [50 / 3] * 3
    assert [len(rank.result[0]) for rank in ranks] == pytest.approx(due, abs=4)
    assert_each_sample_once_per_epoch(ranks, DATA)
    assert "the order of epoch 2" in ranks[0].division.comparisons.fingerprints()
    assert disagreements(ranks[0], ranks[2]) == []
    assert not ranks[0].said


def test_the_batches_of_an_unknown_sampler_stay_whole():
    for rank in run_all(lambda rank: rank.train(LOADERS["own sampler"]())):
        assert all(batch[0] + 1 == batch[1] for batch in rank.batches)


def test_machines_may_have_different_batch_sizes():
    def with_size(size):
        return lambda rank: [rank.train(DataLoader(DATA, size, shuffle=True)) for _ in range(2)]

    ranks = [run(with_size(4), 0), run(with_size(7), 1)]
    assert_each_sample_once_per_epoch(ranks, DATA)
    assert disagreements(*ranks) == []


def test_a_distributed_sampler_is_divided_for_different_numbers_of_ranks():
    def as_rank(index, count):
        def script(rank):
            sampler = DistributedSampler(range(48), count, index)
            loader, epochs = DataLoader(range(48), 4, sampler=sampler), []
            for epoch in (5, 6):
                sampler.set_epoch(epoch)
                epochs.append(rank.train(loader))
            assert len(list(sampler)) == 48 // count
            assert rank.place == (6, 6 // count, 6 // count, 4, False)
            return epochs

        return script

    ranks = [run(as_rank(0, 1), 0), *(run(as_rank(index, 3), 1) for index in range(3))]
    assert_each_sample_once_per_epoch(ranks, range(48))
    assert disagreements(ranks[0], ranks[1]) == []


def distributed(size, ranks, index, **options):
    data = range(size)
    return lambda rank: rank.train(DataLoader(data, 4, sampler=DistributedSampler(data, ranks, index, **options)))


@pytest.mark.parametrize("drop_last", [False, True])
def test_equal_shares_of_a_distributed_sampler_are_those_of_more_ranks(drop_last):
    for size, machine, index in itertools.product((48, 49, 53), range(3), range(2)):
        wider = DistributedSampler(range(size), 6, 3 * index + machine, drop_last=drop_last)
        assert run(distributed(size, 2, index, drop_last=drop_last), machine, 3, shares=(2, 2, 2)).result == list(wider)


@pytest.mark.parametrize("size", [50, 53])
def test_four_ranks_beside_one_get_equally_many_samples_and_leave_none_out(size):
    seats = [(0, 4, index) for index in range(4)] + [(1, 1, 0)]
    parts = [run(distributed(size, ranks, index), machine, shares=(4, 1)).result for machine, ranks, index in seats]
    assert set(flat(parts)) == set(range(size)) and set(map(len, parts)) == {-(-size // 5)}


def test_a_machine_that_is_an_epoch_ahead_still_agrees_on_the_earlier_order():
    def for_epochs(count):
        def script(rank):
            loader = DataLoader(DATA, 4, sampler=DistributedSampler(DATA, 1, 0))
            for epoch in range(count):
                loader.sampler.set_epoch(epoch)
                assert len(loader) == 7
                rank.train(loader)

        return script

    assert disagreements(run(for_epochs(1)), run(for_epochs(2), 1)) == []


def test_an_endless_loader_that_replaces_its_iterator_keeps_the_order_however_far_workers_have_read():
    def with_workers(count):
        def script(rank):
            loader = Endless(DATA, 4, shuffle=True, num_workers=count, generator=torch.Generator().manual_seed(0))
            validation, first = Endless(range(40), 4), rank.train(loader)
            assert flat(batch.tolist() for batch in validation) == list(range(40))
            loader.running = loader._get_iterator()
            return first, rank.train(loader)

        return script

    ranks = [run(with_workers(0)), run(with_workers(1), 1)]
    assert_each_sample_once_per_epoch(ranks, DATA)
    assert disagreements(*ranks) == []


def test_an_endless_loader_has_the_length_of_its_share_before_it_makes_its_iterator():
    class Lazy(Endless):
        def __init__(self):
            DataLoader.__init__(self, DATA, 4, shuffle=True)
            vars(self)["batch_sampler"] = Forever(self.batch_sampler)

        running = functools.cached_property(lambda self: self._get_iterator())

    def script(rank):
        loader = Lazy()
        assert len(loader) == 7
        return rank.train(loader), rank.train(loader)

    assert_each_sample_once_per_epoch(run_all(script), DATA)


def test_an_endless_loader_with_a_stored_length_or_an_empty_share_is_refused():
    class Stored(Endless):
        def __len__(self):
            return 13

    with pytest.raises(UsageError, match=r"return len\(self.batch_sampler.batches\)"):
        run(lambda rank: Stored(DATA, 4, shuffle=True))
    with pytest.raises(UsageError, match="no batch for machine 0"):
        run(lambda rank: Endless(DATA, 32, shuffle=True, drop_last=True))


def test_no_share_ends_with_a_batch_of_one():
    assert [len(batch) for batch in run(lambda rank: rank.train(LOADERS["shuffle"]())).batches[-3:]] == [4, 3, 2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(20), *(pytest.param(seed, marks=pytest.mark.proof) for seed in range(20, 200))]
)
def test_drawn_scripts_train_each_sample_once_per_epoch_and_evaluate_everything(seed):
    chance = random.Random(seed)
    machines = chance.randint(2, 4)
    shares = chance.choice([(), tuple(chance.randint(5, 20) for _ in range(machines))])
    kinds = {
        "shuffle": lambda data, **options: DataLoader(data, shuffle=True, **options),
        "subset": lambda data, **options: DataLoader(data, sampler=SubsetRandomSampler(range(len(data))), **options),
        "list": lambda data, **options: DataLoader(data, sampler=torch.randperm(len(data)).tolist(), **options),
        "endless": lambda data, **options: Endless(data, shuffle=True, **options),
        "in order": DataLoader,
    }
    names = ["in order"] if chance.random() < 0.2 else list(kinds)[:-1]
    phases = [
        (chance.choice(names), chance.randint(40, 150), chance.randint(1, 5), chance.randint(1, 3))
        for _ in range(chance.randint(1, 3))
    ]

    def script(rank):
        trained, workers, previews = [], int(chance.random() < 0.1), chance.random() < 0.5  # these differ by machine
        for kind, size, batch_size, epochs in phases:
            rank.division.on_optimizer()
            data = np.random.permutation(1000)[:size].tolist()
            loader, validation = kinds[kind](data, batch_size=batch_size, num_workers=workers), DataLoader(range(20), 4)
            for epoch in range(epochs):
                if previews and epoch and kind != "endless":
                    next(iter(loader))
                last_step = len(rank.batches) + len(loader)
                trained.append((data, rank.train(loader)))
                assert rank.ends[-1] == len(rank.batches) == last_step
                assert len(list(validation)) == len(validation) == 5
        return trained

    ranks = run_all(script, machines, seed=seed, shares=shares)
    for epoch in zip(*(rank.result for rank in ranks), strict=True):
        assert sorted(flat(share for _, share in epoch)) == sorted(epoch[0][0])
    assert disagreements(ranks[0], ranks[-1]) == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", LOADERS)
def test_filled_shares_have_equally_many_batches_and_all_samples(kind):
    def script(rank):
        samples = rank.train(loader := LOADERS[kind]())
        assert kind == "stream with workers" or len(loader) == len(rank.batches)
        return samples

    ranks = run_all(script, machines=3, fills_shares=True)
    assert ranks[0].ends == ranks[1].ends == ranks[2].ends == [len(ranks[0].batches)]
    assert set(flat(rank.result for rank in ranks)) == set(DATA)


@pytest.mark.slow
@pytest.mark.parametrize(("batch_size", "drop_last"), [(1, False), (4, False), (4, True)])
def test_a_share_is_filled_only_if_it_lacks_a_batch_and_only_at_its_end(batch_size, drop_last):
    for size in range(8 if drop_last else 2, 18):

        def script(rank, size=size):
            return rank.train(DataLoader(range(size), batch_size, shuffle=True, drop_last=drop_last))

        longest, plain, filled = run(script), run(script, 1), run(script, 1, fills_shares=True)
        assert len(filled.batches) == len(longest.batches) and filled.result[: len(plain.result)] == plain.result
        assert (filled.result == plain.result) == (len(plain.batches) == len(longest.batches))


def test_each_machine_gets_the_only_sample():
    ranks = run_all(lambda rank: rank.train(DataLoader([7], 32, shuffle=True)), fills_shares=True)
    assert [rank.result for rank in ranks] == [[7], [7]]
