"""The division of the data under ``stretto join``. Machines and ranks are imitated one after the other."""

import contextlib
import copy
import itertools
import multiprocessing
import random
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SubsetRandomSampler,
    WeightedRandomSampler,
    get_worker_info,
)

from stretto.errors import Disagreement, UsageError
from stretto.hooks.data import Division, Place, check_choice, patches
from stretto.hooks.data_messages import DataState
from stretto.joined.protocol.data_checks import check_data
from stretto.joined.protocol.status import RoundProgress


@dataclass
class Rank:
    """What a script has done."""

    division: Division
    said: list
    batches: list = field(default_factory=list)
    ends: list = field(default_factory=list)
    result: Any = None

    def step(self, batch=()):
        self.batches.append(torch.as_tensor(batch).tolist())
        torch.rand(len(self.said) + sum(self.batches[-1]) % 5)  # as dropout does, by the size of a batch
        self.division.on_step()
        if self.division.ends_pass:
            self.ends.append(len(self.batches))

    def train(self, loader):
        """Make a pass, and return its samples."""
        first = len(self.batches)
        for batch in loader:
            self.step(batch)
        return flat(self.batches[first:])


def flat(lists):
    return [x for part in lists for x in part]


@contextlib.contextmanager
def patches_are_undone():
    with pytest.MonkeyPatch.context() as undo:
        undo.setattr(patches, "setattr", undo.setattr, raising=False)
        undo.setattr(torch.utils.data, "random_split", torch.utils.data.random_split)
        undo.setattr(patches, "when_imported", lambda name, patch: name in sys.modules and patch(sys.modules[name]))
        numpy = np.random.get_bit_generator()
        np.random.set_bit_generator(np.random.MT19937())  # as in a new process
        try:
            yield
        finally:
            np.random.set_bit_generator(numpy)


def run(script, machine=0, machines=2, choice="auto", seed=7, **options):
    said = []
    rank = Rank(Division(machine, machines, seed, choice, said.append, **options), said)
    with patches_are_undone():
        rank.division.install()
        rank.result = script(rank)
    return rank


def run_all(script, machines=2, **options):
    return [run(script, machine, machines, **options) for machine in range(machines)]


def disagreements(first, second):
    mine, theirs = first.division.fingerprints(), second.division.fingerprints()
    assert mine.keys() & theirs.keys()
    return sorted(key for key in mine.keys() & theirs.keys() if mine[key] != theirs[key])


def assert_each_sample_once_per_epoch(ranks, samples):
    for epoch in zip(*(rank.result for rank in ranks), strict=True):
        assert sorted(flat(epoch)) == sorted(samples)


class Stream(IterableDataset):
    """Shuffles with Python's generator, and divides its samples among data workers."""

    def __init__(self, size):
        self.size = size

    def __iter__(self):
        worker = get_worker_info()
        samples = list(range(self.size))[slice(worker.id, None, worker.num_workers) if worker else slice(None)]
        random.shuffle(samples)
        return iter(samples)


class SizedStream(Stream):
    def __len__(self):
        return self.size


class StatefulStream(IterableDataset):
    position = 0

    def __len__(self):
        return 50

    def __iter__(self):
        while self.position < 50:
            self.position += 1
            yield self.position - 1

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Pairs:
    """A sampler whose neighbors belong together."""

    def __len__(self):
        return 50

    def __iter__(self):
        for pair in np.random.permutation(25):
            yield from (2 * int(pair), 2 * int(pair) + 1)


class Forever:
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return itertools.chain.from_iterable(itertools.repeat(self.batches))


class Endless(DataLoader):
    """Keeps one iterator for all epochs."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        vars(self)["batch_sampler"] = Forever(self.batch_sampler)
        self.running = super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.batches)

    def __iter__(self):
        return itertools.islice(self.running, len(self))


DATA = list(range(50))
LOADERS = {
    "shuffle": lambda: DataLoader(DATA, 4, shuffle=True),
    "generator": lambda: DataLoader(DATA, 4, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "subset": lambda: DataLoader(list(range(80)), 4, sampler=SubsetRandomSampler(DATA)),
    "weighted": lambda: DataLoader(DATA, 4, sampler=WeightedRandomSampler([1] * 50, 50, replacement=False)),
    "own sampler": lambda: DataLoader(DATA, 4, sampler=Pairs()),
    "batch sampler": lambda: DataLoader(DATA, batch_sampler=BatchSampler(Pairs(), 4, False)),
    "batches as samples": lambda: DataLoader(torch.arange(50), None, sampler=BatchSampler(Pairs(), 4, False)),
    "persistent workers": lambda: DataLoader(DATA, 4, shuffle=True, num_workers=1, persistent_workers=True),
    "endless": lambda: Endless(DATA, 4, shuffle=True),
    "stream": lambda: DataLoader(SizedStream(50), 4),
    "stream with workers": lambda: DataLoader(Stream(50), 5, num_workers=2, persistent_workers=True),
}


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
        assert rank.division.place.epoch == 1
        assert rank.division.place.batches == steps
        assert set(epochs[0]) != set(epochs[1])
        return epochs

    ranks = run_all(script, machines=3, shares=shares)
    due = [50 * share / sum(shares) for share in shares] or [50 / 3] * 3
    assert [len(rank.result[0]) for rank in ranks] == pytest.approx(due, abs=4)
    assert_each_sample_once_per_epoch(ranks, DATA)
    assert "the order of epoch 2" in ranks[0].division.fingerprints()
    assert disagreements(ranks[0], ranks[2]) == []
    assert len(ranks[0].said) == 1
    assert ranks[0].said[0].startswith("Dividing loader 1 (")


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
            assert rank.division.place == Place(6, 6 // count, 6 // count, 4, False)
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


# Which loader


def test_a_shuffled_loader_that_only_evaluates_has_its_full_length_until_it_trains():
    def script(rank):
        first, second = LOADERS["shuffle"](), DataLoader(range(48), 4, shuffle=True)
        rank.train(first)
        with torch.no_grad():
            batches = list(second)
        assert len(second) == len(batches) == 12
        assert len(rank.said) == 1
        assert len(rank.train(second)) == 24

    assert "its len() was that of all the data" in run(script).said[1]


def test_a_loader_in_order_stays_whole_if_the_steps_have_other_data():
    def script(rank):
        len(validation := guessed_loader(rank, shuffle=False))
        rank.step()
        return len(validation), len(list(validation))

    rank = run(script)
    assert rank.result == (13, 13) and "an earlier len()" in rank.said[0]


def test_a_loader_in_order_that_evaluates_before_the_first_step_has_its_full_length():
    def script(rank):
        rank.division.on_optimizer()
        with torch.no_grad():
            list(validation := DataLoader(DATA, 4))
        return len(validation)

    assert run(script).result == 13


def test_a_lone_loader_in_order_evaluates_everything_before_the_first_step():
    def script(rank):
        rank.division.on_optimizer()
        validation = DataLoader(DATA, 4)
        assert (len(validation), torch.cat(list(validation)).tolist()) == (13, DATA)
        return [rank.train(LOADERS["shuffle"]())]

    assert_each_sample_once_per_epoch(run_all(script), DATA)


def guessed_loader(rank, shuffle):
    """Return a loader that looks like that of a new training."""
    if shuffle:
        rank.train(DataLoader(range(120), 20, shuffle=True))
    rank.division.on_optimizer()
    DataLoader(range(8), 4)
    return DataLoader(DATA, 4, shuffle=shuffle)


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_guessed_loader_without_a_step_is_whole_in_eval_mode_and_else_stops_at_once(shuffle):
    def script(rank):
        rank.division.on_module(model)
        return len(list(guessed_loader(rank, shuffle)))

    model = torch.nn.Linear(1, 1)
    with pytest.raises(UsageError, match=r"without an optimizer step.*no_grad.*--data"):
        run(script)
    model.eval()
    assert run(script).result == 13


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("keeps_iterator", [False, True])
def test_a_preview_of_validation_data_does_not_make_it_training_data(shuffle, keeps_iterator):
    def script(rank):
        validation = guessed_loader(rank, shuffle)
        next(batches := iter(validation))
        if keeps_iterator:
            rank.train(DataLoader(range(120), 20, shuffle=True))
        del batches
        rank.step()
        return len(list(validation))

    assert run(script).result == 13


def test_the_division_of_a_loader_in_order_names_hidden_states():
    ranks = run_all(lambda rank: [rank.train(guessed_loader(rank, shuffle=False))])
    assert_each_sample_once_per_epoch(ranks, DATA)
    assert "hidden state" in ranks[0].said[1]


@pytest.mark.parametrize("shuffle", [False, True])
def test_evaluation_sees_all_its_data_with_gradients_enabled(shuffle):
    def script(rank):
        validation, training = DataLoader(range(12), 4, shuffle=shuffle), LOADERS["shuffle"]()
        for _ in range(2):
            seen = flat(batch.tolist() for batch in validation)
            assert (sorted(seen) if shuffle else seen) == list(range(12))
            assert flat(batch.tolist() for batch in DataLoader(DATA, 4)) == DATA
            assert len(validation) == 3
            assert len(rank.train(training)) == 25

    assert run(script).said[0].startswith("Dividing loader 2 (list of 50 samples, shuffled) among 2 machines")


def test_the_training_loader_is_whole_without_gradients():
    def script(rank):
        loader = LOADERS["persistent workers"]()
        rank.train(loader)
        with torch.no_grad():
            assert len(loader) == 13
            assert sorted(flat(batch.tolist() for batch in loader)) == DATA
        assert len(rank.train(loader)) == 25

    assert "yields all its data" in run(script).said[1]


def test_training_on_a_loader_in_order_stops_and_names_the_option_that_divides_it():
    def script(rank):
        DataLoader(range(9))
        return [rank.train(DataLoader(DATA, 4)) for _ in range(2)]

    with pytest.raises(UsageError, match=r"trains on loader 2 \(list of 50 samples\).*--data loader=NUMBER"):
        run(script)
    for choice in ("loader=2", "all"):
        assert_each_sample_once_per_epoch(run_all(script, choice=choice), DATA)


def test_several_steps_with_each_batch_of_a_loader_in_order_stop_too():
    def script(rank):
        for batch in DataLoader(DATA, 4):
            rank.step(batch), rank.step(batch)

    with pytest.raises(UsageError, match="trains on loader 1"):
        run(script)


def test_a_validation_batch_after_each_step_is_no_training():
    def script(rank):
        training, validation = LOADERS["shuffle"](), iter(DataLoader(range(20)))
        for batch in training:
            rank.step(batch)
            with torch.no_grad():
                next(validation)

    assert run(script).ends == [7]


def test_a_share_without_a_batch_is_refused():
    with pytest.raises(UsageError, match="no batch for machine 1"):
        run(lambda rank: rank.train(DataLoader(DATA, 32, shuffle=True, drop_last=True)), machine=1)


def test_evaluating_on_a_divided_loader_stops_and_names_the_option():
    def script(rank):
        training, validation = LOADERS["shuffle"](), DataLoader(range(40), 4, shuffle=True)
        rank.train(training)
        return len(list(validation))

    with pytest.raises(UsageError, match=r"loader 2 .* without an optimizer step.*--data loader=NUMBER"):
        run(script)
    assert run(script, choice="loader=1").result == 10


def test_a_pass_over_the_training_loader_without_a_step_is_reported():
    assert "saw only this machine's share" in run(lambda rank: list(LOADERS["shuffle"]())).said[0]


def test_two_loaders_that_train_together_are_both_divided():
    def script(rank):
        for a, b in zip(LOADERS["shuffle"](), DataLoader(range(50, 100), 4, shuffle=True), strict=True):
            rank.step(torch.cat([a, b]))
        assert any(batch[0] + 50 != batch[len(batch) // 2] for batch in rank.batches)
        return [flat(rank.batches)]

    ranks = run_all(script)
    assert_each_sample_once_per_epoch(ranks, range(100))
    assert "the order of epoch 1 (training loader 2)" in ranks[0].division.fingerprints()


def test_own_data_is_not_divided_and_its_passes_end():
    def script(rank):
        loader = DataLoader(DATA, 10)
        assert [rank.train(loader), rank.train(loader)] == [DATA, DATA]

    rank = run(script, choice="own")
    assert (rank.ends, rank.said, rank.division.fingerprints()) == ([5, 10], [], {})


def test_a_sampler_that_repeats_its_batches_is_refused():
    repeats = [index for chunk in ([3, 1], [0, 2]) for _ in range(2) for index in chunk for _ in range(2)]
    with pytest.raises(UsageError, match=r"repeats its batches.*--data own"):
        run(lambda rank: rank.train(DataLoader(DATA, 4, sampler=repeats)))


def test_only_a_resume_with_an_unknown_batch_sampler_warns_of_skipping():
    def last_line(make):
        return run(lambda rank: (rank.train(make()), rank.division.on_resume())).said[-1]

    assert "multiply their number by 2" in last_line(lambda: DataLoader(DATA, batch_sampler=[[0, 1], [2, 3]]))
    assert "len(dataset) does not change" in last_line(LOADERS["shuffle"])


def test_a_loader_inside_a_stream_is_not_divided_again():
    class Nested(IterableDataset):
        def __iter__(self):
            return iter(DataLoader(DATA, None, shuffle=True))

    assert_each_sample_once_per_epoch(run_all(lambda rank: [rank.train(DataLoader(Nested(), 4))]), DATA)


@pytest.mark.parametrize("text", ["", "none", "loader=", "loader=0", "loader=1,", "2"])
def test_an_unknown_choice_is_refused(text):
    with pytest.raises(UsageError, match="loader=2"):
        check_choice(text)


@pytest.mark.slow
def test_the_choice_is_checked_without_torch():
    code = "import sys; from stretto.hooks.data import check_choice; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


# The end of a pass


def test_the_last_step_of_an_accumulating_loop_ends_the_pass():
    def script(rank):
        for index, batch in enumerate(DataLoader(DATA, 2, shuffle=True)):  # 13 batches
            if index % 4 == 3:
                rank.step(batch)

    assert run(script).ends == [3]


def test_the_last_step_of_a_prefetching_loop_ends_the_pass():
    def script(rank):
        for batch, _ in itertools.pairwise(itertools.chain(LOADERS["shuffle"](), [None])):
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
        assert rank.division.place == Place(0, 7, 7, 4, False)

    assert run(script).ends == [7]


# Random numbers


def draw():
    return torch.rand(()).item(), np.random.rand(), random.random()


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
    ("name", "is_late", "streams"),
    [("SpawnPoolWorker-1", True, 2), ("SpawnPoolWorker-1", False, 1), ("SpawnProcess-1", True, 1)],
)
def test_only_a_pool_that_is_spawned_after_the_optimizer_differs_by_machine(monkeypatch, name, is_late, streams):
    def first_draw(machine):
        with patches_are_undone():
            Division(machine, 2, 7, "auto", print).install(parent_has_optimizer=is_late)
            return draw()

    monkeypatch.setattr(multiprocessing.current_process(), "name", name)
    assert len({first_draw(0), first_draw(1)}) == streams


class Crops(torch.utils.data.Dataset):
    """Ignores the index, and draws a sample."""

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return torch.randint(1000, (2,)) + np.random.randint(1000) + random.randrange(1000)


@pytest.mark.parametrize("choice", ["auto", "own"])
def test_data_workers_draw_other_random_numbers_on_each_machine(choice):
    def script(rank):
        for batch in DataLoader(Crops(), 4, shuffle=True, num_workers=1, generator=torch.Generator().manual_seed(0)):
            rank.step(batch.flatten())

    first, second = run_all(script, choice=choice)
    assert not any(a == b for a, b in zip(first.batches, second.batches, strict=True))
    assert "" != first.division.samples != second.division.samples


def test_machines_whose_own_data_is_the_same_have_the_same_digest_of_samples():
    def digests(data):
        def script(rank):
            for _ in DataLoader(data, 4, shuffle=True):
                rank.step()

        return {rank.division.samples for rank in run_all(script, choice="own")}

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
    assert disagreements(first, run(with_seeds(1, 0), 1)) == ["the split of the training data in epoch 1"]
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


# The same dataset, and different batches


def compare(ranks):
    states = [DataState(probes=rank.division.probes, samples=rank.division.samples) for rank in ranks]
    reports = [SimpleNamespace(data=state) for state in states]
    check_data([SimpleNamespace(machine=m, position=2, report=one) for m, one in enumerate(reports)], RoundProgress())


@dataclass
class Computed:
    read: Any

    def __len__(self):
        return 48

    def __getitem__(self, index):
        return self.read(index)


def reading(read, workers=0):
    def script(rank):
        for _ in DataLoader(Computed(read), 8, shuffle=True, num_workers=workers, collate_fn=len):
            rank.step()
        return draw()

    return script


IMAGES = np.random.default_rng(0).integers(1, 255, (48, 8, 8), dtype=np.uint8)
SAMPLES = {
    "pixels": lambda index: IMAGES[index],
    "augmented": lambda index: torch.tensor(IMAGES[index]).bfloat16() * sum(draw()),
    "label beside noise": lambda index, own=np.random.default_rng(0): (own.random(4), index // 5),  # noqa: B008
    "tokens": lambda index: {"input_ids": [50_000 + index] * 20},
    "text": lambda index: f"sentence {index}",
}


@pytest.mark.parametrize("kind", SAMPLES)
def test_only_a_dataset_in_another_order_stops_the_run(kind):
    first, backward = run(reading(SAMPLES[kind])), reading(lambda index: SAMPLES[kind](47 - index))
    compare([first, run(reading(SAMPLES[kind], workers=int(kind == "augmented")), 1)])
    compare([first, run(backward, 1, is_trusted=True)])
    with pytest.raises(Disagreement, match=r"At index 2, sample.*sorted\(\).*--trust-data"):
        compare([first, run(backward, 1)])


def test_rounding_and_other_folders_are_no_difference():
    compare([run(reading(lambda index, m=m: (IMAGES[index] + m, f"/disk{m}/{index}.jpg")), m) for m in (0, 1)])


def test_reading_the_samples_changes_no_random_number():
    script = reading(SAMPLES["augmented"])
    assert run(script).result == run(script, is_trusted=True).result


def test_a_dataset_with_workers_is_never_read_in_the_training_process():
    read = []
    assert run(reading(lambda index: read.append(index) or index, workers=1)).division.probes
    assert not read


def test_a_dataset_with_other_keys_trains_and_a_note_says_that_it_is_not_compared():
    data = {f"key {index}": index for index in DATA}
    assert "raises KeyError" in run(lambda rank: rank.train(DataLoader(data, 4, sampler=list(data)))).said[0]


@pytest.fixture
def warned(monkeypatch):
    monkeypatch.setattr("stretto.core.logging.logger.warning", (lines := []).append)
    return lines


def test_rollouts_of_each_machine_get_one_warning_and_a_split_of_different_data_stops(warned):
    def ranks(select):
        def script(rank):
            rank.division.on_optimizer()
            for _ in range(2):
                rank.train(DataLoader(select(own.permutation(50)), 4, shuffle=True))

        return run_all(script)

    own = np.random.default_rng(0)
    compare(rollouts := ranks(list))
    for rank in rollouts:
        rank.division.on_meeting(4)
    compare(rollouts)
    assert ["--data own" in line for line in warned] == [True]
    with pytest.raises(Disagreement, match="training dataset 1"):
        compare(ranks(lambda data: torch.utils.data.Subset(data, range(40))))


def test_a_dataset_that_reads_from_an_iterator_loses_no_sample():
    def script(rank):
        data = Computed(lambda _: next(data.lines))
        data.lines = iter(range(48))
        return rank.train(DataLoader(torch.utils.data.Subset(data, range(48)), 4, shuffle=True))

    rank = run(script)
    assert rank.result == list(range(24)) and "holds an iterator" in rank.said[0]


def test_each_worker_opens_its_own_file_if_the_dataset_opens_it_lazily(tmp_path):
    def read(index):
        if not files:
            files.append((get_worker_info().id, (tmp_path / "data").open("rb")))
        ((opener, file),) = files
        assert opener == get_worker_info().id
        file.seek(index)
        return file.read(1)[0]

    files = []
    (tmp_path / "data").write_bytes(bytes(range(48)))
    ranks = run_all(lambda rank: [rank.train(DataLoader(Computed(read), 4, shuffle=True, num_workers=2))])
    assert_each_sample_once_per_epoch(ranks, range(48))
    assert ranks[0].division.probes


def test_a_later_dataset_is_compared_only_if_it_begins_a_new_training(warned):
    def ranks(is_new):
        def script(rank):
            rank.train(LOADERS["shuffle"]())
            loader = DataLoader(own.permutation(50), 4, shuffle=True)
            is_new and rank.division.on_optimizer()
            rank.train(loader)

        return run_all(script)

    own = np.random.default_rng(0)
    compare(ranks(is_new=False))
    assert not warned
    compare(ranks(is_new=True))
    assert "training dataset 2" in warned[0]


@pytest.mark.slow
def test_equal_slices_stop_the_run_despite_dropout_but_random_and_constant_inputs_do_not(monkeypatch):
    monkeypatch.setattr("torch._dynamo.convert_frame.FRAME_COUNTER", 0)  # other tests compile

    def ranks(rows, **options):
        def script(rank):
            data, model = torch.randn(40, 4), torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 1))
            rank.division.on_meeting(16)
            for step in range(32):
                model(input=data[rows(step)])
                rank.step()
            assert not torch.nn.modules.module._has_any_global_hook()

        return run_all(script, **options)

    compare(ranks(lambda step: torch.randint(40, (4,))))
    compare(ranks(lambda step: slice(None)))
    compare(ranks(lambda step: step, is_trusted=True))
    with pytest.raises(Disagreement, match="get the same batches"):
        compare(ranks(lambda step: step))
    torch.compile(lambda x: x + 1, backend="eager", fullgraph=True)(torch.ones(1))
    compare(ranks(lambda step: step))


# Other packages


@pytest.fixture
def accelerate():
    module = pytest.importorskip("accelerate.data_loader")
    yield module
    module.GradientState._reset_state()
    module.PartialState._reset_state()


@pytest.mark.parametrize("seedable", [False, True])
def test_the_division_lies_beneath_accelerates_ranks(accelerate, seedable):
    def as_rank(index, count):
        def script(rank):
            loader = DataLoader(range(48), 4, shuffle=True)
            loader = accelerate.prepare_data_loader(loader, None, count, index, use_seedable_sampler=seedable)
            assert len(loader) == 6 // count
            epochs = [rank.train(loader) for _ in range(2)]
            assert rank.ends == [len(loader), 2 * len(loader)]
            return epochs

        return script

    ranks = [run(as_rank(0, 1), 0), run(as_rank(0, 2), 1), run(as_rank(1, 2), 1)]
    assert_each_sample_once_per_epoch(ranks, range(48))
    assert disagreements(ranks[0], ranks[1]) == []


@pytest.mark.parametrize("kind", ["shuffle", "stream"])
def test_the_division_lies_beneath_skip_first_batches(accelerate, kind):
    def skipping(count):
        def script(rank):
            loader = accelerate.prepare_data_loader(LOADERS[kind](), torch.device("cpu"), put_on_device=True)
            rank.train(accelerate.skip_first_batches(loader, count))

        return script

    whole, resumed = run(skipping(0)), run(skipping(3))
    assert resumed.batches == whole.batches[3:]
    assert (whole.ends, resumed.ends) == ([7], [4])
    assert resumed.division.place == Place(0, 7, 7, 4, True)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("workers", [0, pytest.param(1, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["shuffle", "distributed", "stateful sampler", "stream"])
@pytest.mark.parametrize("shares", [(), (6, 5)], ids=str)
def test_a_stateful_loader_resumes_inside_its_share(kind, workers, shares):
    stateful = pytest.importorskip("torchdata.stateful_dataloader")

    def make():
        torch.manual_seed(0)
        options = {
            "shuffle": {"shuffle": True},
            "distributed": {"sampler": DistributedSampler(DATA, 1, 0)},
            "stateful sampler": {"sampler": stateful.sampler.StatefulDistributedSampler(DATA, 1, 0)},
        }.get(kind, {})
        return stateful.StatefulDataLoader(
            StatefulStream() if kind == "stream" else DATA, 4, num_workers=workers, **options
        )

    states = []

    def uninterrupted(rank):
        for batch in (loader := make()):
            rank.step(batch)
            states.append(copy.deepcopy(loader.state_dict()))
        return [flat(rank.batches)]

    def resumed(rank):
        loader = make()
        loader.load_state_dict(states[2])
        rank.train(loader)

    ranks = run_all(uninterrupted, shares=shares)
    assert_each_sample_once_per_epoch(ranks, DATA)
    rank = run(resumed, shares=shares)
    assert rank.batches == ranks[0].batches[3:]
    assert (rank.ends, rank.division.place) == ([4], Place(0, 7, 7, 4, True))


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("stream", [False, True])
def test_trainer_trains_its_share_and_evaluates_everything(accelerate, stream, tmp_path):
    transformers = pytest.importorskip("transformers")

    class Model(torch.nn.Linear):
        def forward(self, labels):
            seen[self.training].update(labels.tolist())
            return {"loss": self.weight.sum()}

    class Steps(transformers.TrainerCallback):
        def on_optimizer_step(self, *_, **__):
            current.step()

    def script(rank):
        nonlocal current
        current = rank
        arguments = transformers.TrainingArguments(
            tmp_path, 2, num_train_epochs=2, gradient_accumulation_steps=4, eval_strategy="epoch", eval_on_start=True,
            save_strategy="no", use_cpu=True, disable_tqdm=True, remove_unused_columns=False,
        )  # fmt: skip
        training, validation = (SizedStream(50), SizedStream(30)) if stream else (DATA, list(range(30)))
        collate = lambda samples: {"labels": torch.tensor(samples)}  # noqa: E731
        transformers.Trainer(Model(1, 1), arguments, collate, training, validation, callbacks=[Steps()]).train()

    seen, current = {True: Counter(), False: Counter()}, None
    ranks = run_all(script)
    assert seen == {True: dict.fromkeys(DATA, 2), False: dict.fromkeys(range(30), 6)}
    assert ranks[0].ends[-1] == len(ranks[0].batches) == 8
    assert disagreements(*ranks) == []


@pytest.mark.proof
@pytest.mark.parametrize("step", [3, 7, 10])
def test_trainer_resumes_with_the_batches_of_an_uninterrupted_run(accelerate, step, tmp_path):
    transformers = pytest.importorskip("transformers")

    def train(rank, folder, checkpoint=None):
        class Model(torch.nn.Linear):
            def forward(self, labels):
                self.batch = labels
                return {"loss": self.weight.sum()}

        class Steps(transformers.TrainerCallback):
            def on_optimizer_step(self, *_, model, **__):
                rank.step(model.batch)

        arguments = transformers.TrainingArguments(
            folder, 4, num_train_epochs=3, save_steps=step, use_cpu=True, disable_tqdm=True, remove_unused_columns=False
        )
        collate = lambda samples: {"labels": torch.tensor(samples)}  # noqa: E731
        transformers.Trainer(Model(1, 1), arguments, collate, DATA, callbacks=[Steps()]).train(checkpoint)

    whole = [run(lambda rank, m=m: train(rank, tmp_path / str(m)), m) for m in (0, 1)]
    resumed = run_all(lambda rank: train(rank, tmp_path / "next", f"{tmp_path}/0/checkpoint-{step}"), seed=8)
    assert Counter(flat(whole[0].batches + whole[1].batches)) == dict.fromkeys(DATA, 3)
    assert [rank.batches for rank in resumed] == [rank.batches[step:] for rank in whole]
