"""Which random numbers are equal on all machines."""

import itertools
import multiprocessing
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from support.divided_data import (
    DATA,
    LOADERS,
    Stream,
    assert_each_sample_once_per_epoch,
    disagreements,
    draw,
    flat,
    make_data,
    patches_are_undone,
    run,
    run_all,
)
from torch.utils.data import (
    DataLoader,
    IterableDataset,
)

from stretto.hooks.data.random_streams import CommonState, RandomStreams


def test_the_set_up_is_equal_on_all_machines_and_later_random_numbers_differ():
    def script(rank):
        set_up = draw()
        for _ in range(3):
            rank.step()
        later = draw()
        torch.manual_seed(0), np.random.seed(0), random.seed(0)
        rank.step()
        return set_up, later, draw()

    first, second = run_all(script)
    assert first.result[0] == second.result[0] != run(script, seed=8).result[0]
    assert not set(flat(first.result[1:])) & set(flat(second.result[1:]))
    assert first.said[0].startswith("No DataLoader is divided")


@pytest.mark.parametrize("asks_for_more", [True, False])
def test_draws_between_passes_are_equal_on_all_machines_and_draws_inside_them_differ(asks_for_more):
    def script(rank):
        loader, inside, between = DataLoader(range(49), 4, shuffle=True), [], []
        for _ in range(3):
            for batch in itertools.islice(loader, None if asks_for_more else len(loader)):
                inside += draw()
                rank.step(batch)
            between += draw()
        return inside[3:], between

    first, second = (rank.result for rank in run_all(script))
    assert len(set(first[0] + second[0])) == len(first[0] + second[0])
    assert first[1] == second[1] and len(set(first[1])) == 9


def test_ranks_keep_their_equal_and_their_different_generators_between_passes():
    def as_rank(index):
        def script(rank):
            torch.manual_seed(index), np.random.seed(index), random.seed(0)
            rank.train(LOADERS["shuffle"]())
            return draw()

        return run(script).result

    assert [a == b for a, b in zip(as_rank(0), as_rank(1), strict=True)] == [False, False, True]


def test_rollouts_between_passes_differ_if_they_feed_steps_of_their_own():
    def script(rank):
        rank.step()
        rank.train(LOADERS["shuffle"]())
        return draw()

    first, second = run_all(script)
    assert not set(first.result) & set(second.result)


@pytest.mark.parametrize("kind", ["shuffle", "own sampler", "stream"])
def test_previews_on_one_machine_change_no_order(kind):
    def script(rank):
        loader = LOADERS[kind]()
        for _ in range(3):
            for batch in loader:
                rank.step(batch)
                previews and next(iter(loader))
            previews and next(iter(loader))

    previews = False
    plain = run(script)
    previews = True
    assert run(script).batches == plain.batches


def test_passes_that_feed_the_same_steps_have_different_orders():
    def script(rank):
        loader = DataLoader(range(48), 6, shuffle=True)
        for _ in range(3):
            for a, b in zip(itertools.chain(loader), itertools.chain(loader), strict=True):
                assert not torch.equal(a, b)
                rank.step(a)
        rank.step(next(iter(loader)))
        for _ in range(5):
            rank.step(torch.cat([next(iter(loader)), next(iter(loader))]))
        return {tuple(half) for batch in rank.batches[-5:] for half in (batch[:6], batch[6:])}

    assert len(run(script).result) == 10


def test_steps_while_a_thread_is_inside_a_stream_change_neither_its_order_nor_share_their_noise():
    turn = threading.Barrier(2, timeout=60)

    class Slow(IterableDataset):
        def __iter__(self):
            for part in range(3):
                turn.wait(), turn.wait()
                yield from np.random.permutation(random.sample((torch.randperm(16) + 16 * part).tolist(), 16))

    def script(rank):
        with ThreadPoolExecutor(1) as pool:
            batches = pool.submit(lambda: [batch.tolist() for batch in DataLoader(Slow(), 4)])
            for _ in range(3):
                turn.wait()
                rank.step()
                noise.extend(torch.rand(1 + len(noise)).tolist())
                turn.wait()
        noise.extend(draw())
        return [flat(batches.result())]

    noise = []
    ranks = run_all(script)
    assert_each_sample_once_per_epoch(ranks, range(48))
    assert len(set(noise)) == len(noise) and disagreements(*ranks) == []


@pytest.mark.parametrize(
    ("name", "is_stalled", "streams"),
    [("SpawnPoolWorker-1", True, 2), ("SpawnPoolWorker-1", False, 1), ("SpawnProcess-1", True, 1)],
)
def test_only_a_pool_that_is_spawned_after_the_optimizer_differs_by_machine(monkeypatch, name, is_stalled, streams):
    def first_draw(machine):
        with patches_are_undone():
            make_data(machine, seed=7).install(parent_has_optimizer=is_stalled)
            return draw()

    monkeypatch.setattr(multiprocessing.current_process(), "name", name)
    assert len({first_draw(0), first_draw(1)}) == streams


class Crops(torch.utils.data.Dataset):
    """Ignores the index, and draws a sample."""

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.randint(1000, (2,)) + np.random.randint(1000) + random.randrange(1000)


@pytest.mark.slow
@pytest.mark.parametrize("choice", ["auto", "own"])
def test_data_workers_draw_other_random_numbers_on_each_machine(choice):
    def script(rank):
        for batch in DataLoader(Crops(), 4, shuffle=True, num_workers=1, generator=torch.Generator().manual_seed(0)):
            rank.step(batch.flatten())

    first, second = run_all(script, choice=choice)
    assert not any(a == b for a, b in zip(first.batches, second.batches, strict=True))
    assert choice == "auto" or "" != first.division.comparisons.samples != second.division.comparisons.samples


def test_machines_whose_own_data_is_the_same_have_the_same_digest_of_samples():
    def digests(data):
        def script(rank):
            for _ in DataLoader(data, 4, shuffle=True):
                rank.step()

        return {rank.division.comparisons.samples for rank in run_all(script, choice="own")}

    (same,) = digests(torch.arange(100).view(50, 2))
    assert same
    assert digests(torch.zeros(50, 2)) == digests(range(50)) == {""}  # placeholders and indices


def test_the_ranks_of_a_script_without_a_seed_still_differ(monkeypatch):
    first = run(lambda rank: draw()).result
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert not set(first) & set(run(lambda rank: draw()).result)


def test_a_seeded_split_is_that_of_the_plain_script_and_later_splits_are_equal_on_all_machines():
    def split():
        return torch.utils.data.random_split(DATA, [40, 10])[0]

    def script(rank):
        torch.manual_seed(3)
        first = split()
        rank.train(DataLoader(first, 4, shuffle=True))
        return first.indices, split().indices, split().indices

    torch.manual_seed(3)
    plain = split().indices
    first, second = run_all(script)
    assert first.result == second.result
    assert plain == first.result[0] != first.result[1] != first.result[2]


def test_different_orders_and_splits_have_different_fingerprints():
    def with_seeds(split_seed, order_seed):
        def script(rank):
            part = torch.utils.data.random_split(DATA, [40, 10], torch.Generator().manual_seed(split_seed))[0]
            torch.manual_seed(order_seed)
            rank.train(DataLoader(part, 4, shuffle=True))

        return script

    first = run(with_seeds(0, 0))
    assert first.division.comparisons.probes != run(with_seeds(1, 0), 1).division.comparisons.probes
    assert disagreements(first, run(with_seeds(0, 1), 1)) == ["the order of epoch 1"]


def test_streams_with_different_orders_have_different_fingerprints():
    def with_workers(count):
        return lambda rank: rank.train(DataLoader(Stream(50), 5, num_workers=count))

    assert disagreements(run(with_workers(0)), run(with_workers(2), 1)) == ["the order of epoch 1"]


def test_a_resume_with_restored_generators_continues_with_the_next_order():
    def uninterrupted(rank):
        loader = LOADERS["shuffle"]()
        rank.train(loader)
        return torch.get_rng_state(), rank.train(loader)

    before = run_all(uninterrupted)

    def resumed(rank):
        torch.set_rng_state(before[0].result[0])  # the first machine's checkpoint on both
        samples = rank.train(LOADERS["shuffle"]())
        rank.step()
        return samples, torch.rand(()).item()

    after = run_all(resumed, seed=8)
    assert [rank.result[0] for rank in after] == [rank.result[1] for rank in before]
    assert after[0].result[1] != after[1].result[1]
    assert disagreements(before[0], after[1]) == []


def test_the_common_stream_leaves_numpy_the_normal_number_that_it_has_cached():
    expected = np.random.RandomState(0).randn(2).tolist()
    np.random.seed(0)
    first = np.random.randn()
    with CommonState(RandomStreams(0), 0):
        np.random.randn()
    assert [first, np.random.randn()] == expected
