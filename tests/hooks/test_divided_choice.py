"""Which loaders are divided."""

import itertools
import subprocess
import sys

import pytest
import torch
from support.divided_data import DATA, LOADERS, assert_each_sample_once_per_epoch, flat, run, run_all
from torch.utils.data import (
    DataLoader,
    IterableDataset,
)

from stretto.errors import UsageError
from stretto.hooks.data.choice import check_choice


def test_a_shuffled_loader_that_only_evaluates_has_its_full_length_until_it_trains():
    def script(rank):
        first, second = LOADERS["shuffle"](), DataLoader(range(48), 4, shuffle=True)
        rank.train(first)
        with torch.no_grad():
            batches = list(second)
        assert len(second) == len(batches) == 12
        assert not rank.said
        assert len(rank.train(second)) == 24

    assert "its len() was that of all the data" in run(script).said[0]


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
        assert (sorted(torch.cat(list(validation)).tolist()), len(validation)) == (DATA, 13)
        return [rank.train(LOADERS["shuffle"]())]

    assert_each_sample_once_per_epoch(run_all(script), DATA)


@pytest.mark.parametrize("reads_first", [False, True])
def test_a_lone_loader_in_order_trains_without_an_option(reads_first):
    def script(rank):
        loader = DataLoader(DATA, 4)
        rank.division.on_optimizer()
        assert not reads_first or sum(map(len, loader)) == 50
        return [rank.train(loader) for _ in range(2)]

    assert_each_sample_once_per_epoch(run_all(script), DATA)


def test_a_named_loader_that_only_evaluates_stops_the_run():
    def script(rank):
        rank.train(LOADERS["shuffle"]())
        list(DataLoader(range(20), 4))

    with pytest.raises(UsageError, match=r"loader 2 .* without an optimizer step"):
        run(script, choice="loader=1,2")
    run(script, choice="loader=1,2", is_trusted=True)


def test_a_named_loader_that_feeds_none_of_the_first_steps_stops_the_run_unless_it_is_trusted():
    def script(rank):
        for _ in range(40):
            rank.step()
        return [rank.train(DataLoader(DATA, 4))]

    with pytest.raises(UsageError, match=r"names no loader.*--trust-data"):
        run(script, choice="loader=1")
    assert_each_sample_once_per_epoch(run_all(script, choice="loader=1", is_trusted=True), DATA)


def test_a_frozen_model_gets_the_samples_in_order_while_its_head_waits_for_the_training():
    def script(rank):
        backbone, head = torch.nn.Linear(1, 1).requires_grad_(False).eval(), torch.nn.Linear(1, 1)
        rank.division.on_module(backbone), rank.division.on_module(head)
        return torch.cat(list(guessed_loader(rank, shuffle=False))).tolist()

    assert run(script, 1).result == DATA


def test_a_rank_of_ddp_gets_all_samples_of_a_guessed_loader_that_it_reads_alone(monkeypatch):
    monkeypatch.setattr("stretto.hooks.data.loaders.has_process_group", lambda: True)
    assert sorted(torch.cat(run(lambda rank: list(guessed_loader(rank, shuffle=False))).result).tolist()) == DATA


def guessed_loader(rank, shuffle, **options):
    """Return a loader that looks like that of a new training."""
    if shuffle:
        rank.train(DataLoader(range(120), 20, shuffle=True))
    rank.division.on_optimizer()
    DataLoader(range(8), 4)
    return DataLoader(DATA, 4, shuffle=shuffle, **options)


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("options", [{}, {"drop_last": True}, {"num_workers": 1, "persistent_workers": True}], ids=str)
def test_a_guessed_loader_without_a_step_yields_all_its_samples(shuffle, options):
    def script(rank):
        rank.division.on_module(model)
        loader = guessed_loader(rank, shuffle, **options)
        batches = [batch.tolist() for batch in loader]
        assert len(batches) == len(loader) == 13 - loader.drop_last
        assert len(set(flat(batches))) == len(flat(batches)) == 50 - 2 * loader.drop_last
        return flat(batches)

    model = torch.nn.Linear(1, 1)
    assert ("If their order matters" in "".join(run(script, 1).said)) != shuffle
    model.eval()
    assert (run(script, 1).result[:48] == DATA[:48]) != shuffle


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
    assert "hidden state" in ranks[0].said[0]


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

    assert run(script).division.describe().reading.loader == "loader 2 (list of 50 samples, shuffled)"


def test_the_training_loader_is_whole_without_gradients():
    def script(rank):
        loader = LOADERS["persistent workers"]()
        rank.train(loader)
        with torch.no_grad():
            assert len(loader) == 13
            assert sorted(flat(batch.tolist() for batch in loader)) == DATA
        assert len(rank.train(loader)) == 25

    assert "yields all its data" in run(script).said[0]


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


def test_a_shuffled_loader_that_evaluates_with_gradients_is_whole():
    def script(rank):
        training, validation = LOADERS["shuffle"](), DataLoader(range(40), 4, shuffle=True)
        rank.train(training)
        return sorted(torch.cat(list(validation)).tolist()), len(validation)

    assert run(script).result == run(script, choice="loader=1").result == (list(range(40)), 10)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [kind for kind in LOADERS if kind != "endless" and "stream" not in kind])
def test_a_pass_that_fills_a_cache_gets_each_sample_once_and_changes_no_later_order(kind):
    def script(rank):
        loader = LOADERS[kind]()
        return sorted(torch.cat(list(loader)).tolist()), rank.train(loader)

    whole, named = (run(script, 2, 3, choice, fills_shares=True) for choice in ("auto", "loader=1"))
    assert whole.result == (DATA, named.result[1]) and "more batches than len(loader)" in whole.said[0]
    assert "saw only this machine's shard" in named.said[0]


@pytest.mark.parametrize(("use", "batches"), [(len, 7), (torch.nn.Identity(), 13)], ids=["skips", "encodes"])
def test_a_script_that_counts_off_an_epoch_to_resume_gets_only_the_batches_that_it_had(use, batches):
    def script(rank):
        rank.division.on_optimizer()
        return [use(batch) for batch in LOADERS["shuffle"]()]

    assert len(run(script).result) == batches and not torch.nn.modules.module._global_forward_pre_hooks


def test_the_ranks_of_a_machine_together_read_all_samples():
    def read(index):
        loader = lambda: DataLoader(DATA, 4, sampler=torch.utils.data.DistributedSampler(DATA, 2, index))  # noqa: E731
        return run(lambda _: [batch.tolist() for batch in loader()], 1).result

    assert set(flat(read(0) + read(1))) == set(DATA) and len(read(0)) == len(read(1))


def test_a_sliced_loader_yields_all_samples_to_a_pass_that_only_reads():
    def script(rank):
        rank.division.before_sync()
        loader = LOADERS["shuffle"]()
        assert len(rank.train(loader)) < 30
        return sorted(torch.cat(list(loader)).tolist())

    assert run(script, division="slices", fractions=(0.5, 0.5)).result == DATA


def test_a_pass_that_accumulates_gradients_or_that_a_framework_loads_ahead_stays_divided():
    def accumulate(rank):
        return [rank.division.progress.on_training() for _ in LOADERS["shuffle"]()]

    def load_ahead(rank):
        rank.division.name_training(loader := LOADERS["shuffle"]())
        return list(loader)

    assert len(run(accumulate).result) == len(run(load_ahead).result) == 7


@pytest.mark.parametrize("has_gradients", [True, False])
def test_a_batch_that_is_taken_before_the_training_is_equal_on_all_machines_or_is_reported(has_gradients):
    def script(rank):
        loader = LOADERS["shuffle"]()
        with torch.set_grad_enabled(has_gradients):
            first = next(iter(loader)).tolist()
        rank.division.on_optimizer()
        rank.train(loader)
        return first

    one, other = run_all(script)[:2]
    assert any("has taken one batch" in line for line in one.said) == (one.result != other.result) == has_gradients


def test_a_pass_without_a_step_is_reported_although_it_asks_for_no_batch_after_the_last():
    def script(rank):
        rank.train(loader := LOADERS["shuffle"]())
        list(itertools.islice(loader, len(loader)))
        rank.train(loader)

    assert "saw only this machine's shard" in run(script).said[0]


def test_two_loaders_that_train_together_are_both_divided():
    def script(rank):
        for a, b in zip(LOADERS["shuffle"](), DataLoader(range(50, 100), 4, shuffle=True), strict=True):
            rank.step(torch.cat([a, b]))
        assert any(batch[0] + 50 != batch[len(batch) // 2] for batch in rank.batches)
        return [flat(rank.batches)]

    ranks = run_all(script)
    assert_each_sample_once_per_epoch(ranks, range(100))
    assert "the order of epoch 1 (training loader 2)" in ranks[0].division.comparisons.fingerprints()


def test_a_batch_sampler_that_is_made_from_the_length_of_a_share_is_refused():
    def script(rank):
        return len(DataLoader(DATA, batch_sampler=torch.randperm(50).tensor_split(len(LOADERS["shuffle"]()))))

    with pytest.raises(UsageError, match=r"divided twice.*--data own"):
        run(script)
    assert run(script, choice="own").result == 13


def test_own_data_is_not_divided_and_its_passes_end():
    def script(rank):
        loader = DataLoader(DATA, 10)
        assert [rank.train(loader), rank.train(loader)] == [DATA, DATA]

    rank = run(script, choice="own")
    assert (rank.ends, rank.said, rank.division.comparisons.fingerprints()) == ([5, 10], [], {})


def test_a_sampler_that_repeats_its_batches_is_refused():
    repeats = [index for chunk in ([3, 1], [0, 2]) for _ in range(2) for index in chunk for _ in range(2)]
    with pytest.raises(UsageError, match=r"repeats its batches.*--data own"):
        run(lambda rank: rank.train(DataLoader(DATA, 4, sampler=repeats)))


def test_only_a_resume_with_an_unknown_batch_sampler_warns_of_skipping():
    def said(make):
        return "".join(run(lambda rank: (rank.train(make()), rank.division.on_resume(9))).said)

    assert "multiply their number by 2" in said(lambda: DataLoader(DATA, batch_sampler=[[0, 1], [2, 3]]))
    assert not said(LOADERS["shuffle"])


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
    code = "import sys; from stretto.hooks.data.choice import check_choice; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_script_that_loads_each_epoch_before_it_trains_never_gets_the_samples_of_other_machines():
    def script(rank):
        loader = LOADERS["shuffle"]()
        rank.division.on_optimizer()
        return [rank.train(list(loader)) for _ in range(3)]

    with pytest.raises(UsageError, match="add --data loader=1 --trust-data"):
        run(script)
    ranks = run_all(script, choice="loader=1", is_trusted=True)
    assert_each_sample_once_per_epoch(ranks, DATA)
    assert ranks[0].ends[-1] == len(ranks[0].batches)
    assert ranks[0].division.progress.steps_per_epoch == 0  # not known


@pytest.mark.parametrize(("samples", "steps"), [(1, 1), (4, 1), (50, 13)])
def test_all_machines_know_how_many_times_shorter_an_epoch_can_get(samples, steps):
    ranks = run_all(lambda rank: rank.train(DataLoader(DATA[:samples], 4, shuffle=True)), fills_shares=True)
    assert [rank.division.describe().max_shortening for rank in ranks] == [steps, steps]
