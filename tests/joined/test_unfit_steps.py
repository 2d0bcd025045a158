"""Without options, the machines share only the steps that then stay those of the script alone."""

import re
import sys
from pathlib import Path

import pytest
import torch
from support import forked, scripted_policy
from test_joined_runs import import_framework
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]
SCRIPTS = str(Path(__file__).with_name("unfit_scripts.py"))


@pytest.fixture
def train(join, monkeypatch):
    """Return what the run has said, and the rows of its last batch. Its weights are those of the script alone."""
    scripted_policy.share_if_possible(monkeypatch)

    def run(loop, *options, machines=2, **arguments):
        import_framework(loop.partition("_")[0])
        words = [f"{name}={value!r}" for name, value in arguments.items()]
        assert forked.ForkedPopen([sys.executable, SCRIPTS, loop, "alone", *words]).wait() == 0
        ended = join(loop, *options, file=SCRIPTS, machines=machines, chooses=True, **arguments)
        assert ended.code == 0 and "It matches" in ended.said and "not be that of one" not in ended.said
        trainer = re.search(r"machine (\d) (trains|begins the training again) alone", ended.said)
        saved = ended.saved(trainer[1] if trainer else 0)
        torch.testing.assert_close(saved["weights"], ended.saved("alone")["weights"], rtol=1e-3, atol=1e-4)
        return ended.said, saved["rows"]

    return run


@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("trainer", {}), ("lightning", {}), ("lightning", {"strategy": "ddp"}), ("lightning", {"is_manual": True})],
    ids=str,
)
def test_slices_that_add_up_are_cut(train, loop, arguments):
    _, rows = train(loop, **arguments)
    assert rows == 4


def test_each_machine_compares_the_micro_batch_that_it_computes(train):
    said, _ = train("trainer", "--share=1,1,1", machines=3, accumulate=2)
    assert "slice" in said


@pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        ("trainer", {"ignores_padding": False}),
        ("lightning", {"centers": True}),
        ("lightning", {"centers": True, "strategy": "ddp"}),
    ],
    ids=str,
)
def test_any_other_batches_stay_whole(train, loop, arguments):
    said, rows = train(loop, **arguments)
    assert rows == 8 and "do not add up to that of their batch" in said


def test_a_counter_of_samples_makes_one_machine_begin_again(train):
    said, _ = train("lightning", counts=True)
    assert "begins the training again alone" in said and "Model.samples counts only the samples of a slice" in said


def test_a_state_that_changes_with_each_micro_batch_makes_one_machine_begin_again(train):
    said, _ = train("lightning_with_codebook")
    assert "begins the training again alone" in said and "Model.center changes with each micro-batch" in said
    assert "It matches the script running alone" in said and "finished after 30 steps" in said
    assert sorted(path.name for path in Path("lightning_logs").iterdir()) == ["version_0", "version_1"]


@pytest.mark.parametrize("reads", [True, False])
@pytest.mark.parametrize("loop", ["trainer_with_queue", "lightning_with_queue"])
def test_outputs_of_earlier_micro_batches_end_the_sharing_only_if_the_loss_reads_them(train, loop, reads):
    said, passes = train(loop, reads=reads)
    assert ("a tensor that the loss reads changes with each micro-batch" in said) == reads
    assert ("It matches the script running alone" in said) == reads
    assert (passes == 60) == reads


@pytest.mark.parametrize("data_bytes", [0, 2 << 20])
def test_so_do_slices_that_fail_a_later_comparison(train, data_bytes):
    said, _ = train("late_hook", data_bytes=data_bytes)
    assert bool(list(Path().glob(".before-restart/*/first-start/data-0"))) == (not data_bytes)
    assert "begins the training again alone" in said and "It matches the script running alone" in said
    assert Path("out-0/log").read_text() == Path("out-alone/log").read_text()


@pytest.mark.parametrize("loop", ["lightning_with_codebook", "late_hook"])
def test_a_long_run_keeps_its_steps_but_shares_no_further_ones_and_ends_with_an_error(join, monkeypatch, loop):
    scripted_policy.share_if_possible(monkeypatch)
    monkeypatch.setattr("stretto.joined.protocol.retries._MOST_DISCARDED_SECONDS", -1)
    import_framework(loop.partition("_")[0])
    ended = join(loop, file=SCRIPTS, chooses=True)
    assert ended.code == 5 and "the exit code is 5" in ended.said and ended.saved(0)
    assert "trains alone, since" in ended.said and "--divide steps uses all" in ended.said
    assert "begins the training again" not in ended.said and "It matches" not in ended.said
