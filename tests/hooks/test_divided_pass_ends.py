"""The last step of a pass."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.divided_data import (
    DATA,
    LOADERS,
    run,
)
from torch.utils.data import (
    DataLoader,
)


def test_the_last_step_of_an_accumulating_loop_ends_the_pass():
    def script(rank):
        for index, batch in enumerate(DataLoader(DATA, 2, shuffle=True)):  # 13 batches
            if index % 4 == 3:
                rank.step(batch)

    assert run(script).ends == [3]


@pytest.mark.parametrize("kind", ["shuffle", "endless"])
def test_the_last_step_of_a_prefetching_loop_ends_the_pass(kind):
    def script(rank):
        for batch, _ in itertools.pairwise(itertools.chain(LOADERS[kind](), [None])):
            rank.step(batch)

    assert run(script).ends == [6, 7]


def test_the_last_of_several_steps_with_one_batch_ends_the_pass():
    def script(rank):
        for batch in LOADERS["shuffle"]():
            for _ in range(3):
                rank.step(batch)

    assert run(script).ends == [19, 21]


def test_a_look_at_a_batch_or_an_evaluation_on_one_rank_changes_no_end():
    def script(rank):
        training, validation = LOADERS["shuffle"](), DataLoader(range(4), 4)
        for batch in training:
            rank.step(batch)
            next(iter(training)), next(iter(validation))
        assert rank.place == (0, 7, 7, 4, False)

    assert run(script).ends == [7]


def test_a_thread_that_reads_the_batches_announces_no_end():
    def script(rank):
        rank.division.on_epoch_end = lambda: pytest.fail("the thread would exchange weights during a step")
        batches = iter(LOADERS["shuffle"]())
        with ThreadPoolExecutor(1) as pool:
            while (batch := pool.submit(next, batches, None).result()) is not None:
                rank.step(batch)

    assert len(run(script).batches) == 7


def test_only_the_end_of_a_training_pass_is_announced():
    def script(rank):
        ends = []
        rank.division.on_epoch_end = lambda: ends.append(len(rank.batches))
        for _ in range(2):
            rank.train(LOADERS["shuffle"]())
            list(DataLoader(range(8), 4))
        return ends

    assert run(script).result == [7, 14]
