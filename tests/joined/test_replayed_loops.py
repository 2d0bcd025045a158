"""A loop without resume code gets its past back after a restart, or else does not supply the result."""

import re
import sys
from dataclasses import replace
from pathlib import Path

import deciding_scripts
import pytest
import torch
from support import forked
from test_generated_trainings import CLAIM, list_seeds
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]
FILE = deciding_scripts.__file__
WARNING = "cannot supply the result"
BEST_STEP = 48
"""A script that fails here misses its best model, however soon it is back."""
OUTPUT = "--output=out-{machine}"


@pytest.fixture
def restart(join):
    def run(*options, seed=0, code=0, **changes):
        training = replace(deciding_scripts.draw(seed), **changes)
        print(training)
        if training.loop == "accelerate":
            pytest.importorskip("accelerate")
        ended = join(str(seed), *(options or [OUTPUT]), file=FILE, **changes)
        assert ended.code == code and len(list(Path().glob("died-*"))) == len(training.victims)
        return ended

    return run


def train_alone(seed=0, **changes):
    words = [sys.executable, FILE, str(seed), "alone", *(f"{name}={x!r}" for name, x in changes.items())]
    assert forked.ForkedPopen(words).wait() == 0
    return torch.load("alone.pt")


def read_log(machine):
    lines = [line.split() for line in Path(f"log-{machine}").read_text().splitlines()]
    log = {int(epoch): tuple(map(float, numbers)) for epoch, *numbers in lines}
    assert [*log] == [*range(len(log))]
    assert len(lines) == len(log)
    return log


def assert_has_past(ended):
    """Each script ends with the history that the scripts have logged when they were there."""
    for machine in (0, 1):
        history = ended.saved(machine)["history"]
        assert [entry[1:] for entry in history] == [entry[1:] for entry in read_log(1 - machine).values()]
        assert history[1][0] == pytest.approx(read_log(machine)[1][0], rel=1e-5)
    assert Path("best-epoch-0").read_text() == Path("best-epoch-1").read_text()
    assert ended.has_one_model() and ended.saved(0)["best"] == ended.saved(1)["best"]
    assert WARNING not in ended.said


def assert_trains_as_alone(ended, alone):
    joined = ended.saved(0)
    assert [rate for *_, rate in joined["history"]] == [rate for *_, rate in alone["history"]]
    for name in ("weights", "last", "states"):
        torch.testing.assert_close(joined[name], alone[name], rtol=0, atol=1e-3 if CLAIM in ended.said else 0.3)


@pytest.mark.parametrize("seed", list_seeds([18], [3, 12, 28], most=40))
def test_a_loop_that_restarts_decides_as_it_does_alone(restart, seed):
    ended = restart(seed=seed)
    assert_has_past(ended)
    assert_trains_as_alone(ended, train_alone(seed))
    assert CLAIM in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("changes", [{"accumulate": 1}, {}, {"loop": "accelerate", "accumulate": 4}], ids=str)
def test_a_restarted_loop_neither_computes_nor_loads_nor_prints_its_finished_steps(restart, changes):
    ended = restart(victims=(1,), failure_at=80, **changes)
    assert_has_past(ended)
    saved = ended.saved(1)
    assert not set(range(30, 75)) & {*saved["computed"], *saved["loaded"]}
    assert ended.said.count("epoch 3 ends") == 2 and ".before-restart" not in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "changes",
    [
        {"twist": "batch norm"},
        {"twist": "dropout", "order": "no loader"},
        {"twist": "compiled"},
        {"twist": "compiled loss", "accumulate": 1},
    ],
    ids=str,
)
def test_a_replay_keeps_statistics_and_random_numbers_and_compiled_graphs(restart, changes):
    ended = restart(**changes)
    assert_has_past(ended)
    assert CLAIM in ended.said


def test_short_slices_are_still_taken_over_after_the_loss_was_tested_again(restart):
    """A compiled loss hides the calls of the model, so its slices are not filled. Steps 65 and 66 test it again."""
    assert CLAIM in restart(twist="compiled loss", accumulate=1, victims=(0,), failure_at=68).said


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "changes",
    [
        {"keeps": "copy", "failure_at": BEST_STEP},
        {"states": ("AverageOfState", "BestParameters"), "failure_at": BEST_STEP},
        {"states": ("Lookahead", "AverageThroughData"), "accumulate": 1},
        {"twist": "kept tensors", "accumulate": 1},
    ],
    ids=str,
)
def test_what_a_loop_keeps_in_memory_outlives_the_restarts_of_both_scripts(restart, changes):
    ended = restart(**changes)
    assert_has_past(ended)
    assert_trains_as_alone(ended, train_alone(**changes))
    assert CLAIM in ended.said and len(ended.saved(0)["kept"]) == len(ended.saved(1)["kept"])


def test_a_best_model_in_memory_has_its_own_statistics_after_a_restart(restart):
    ended = restart(twist="batch norm", keeps="copy", victims=(1,), failure_at=BEST_STEP)
    assert_has_past(ended)
    torch.testing.assert_close(ended.saved(1)["weights"], ended.saved(0)["weights"], rtol=0, atol=0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("twist", "cause"), [("other reads", "it reads other tensors"), ("large read", "a value that it reads was not")]
)
def test_a_script_that_cannot_get_its_past_leaves_the_result_to_one_that_has_it(restart, twist, cause):
    said = restart(twist=twist, victims=(0,)).said
    assert f"machine 0 {WARNING}, because {cause}" in said and "the result is that of machine 1" in said


def test_the_run_fails_and_keeps_its_save_when_no_script_has_its_past(restart):
    said = restart(twist="large read", code=5).said
    assert "no script is left that has its whole past" in said and "has finished" not in said
    assert not [*Path().glob("[01].pt")]


def test_a_script_that_lacks_its_best_file_leaves_the_result_to_one_that_has_it(restart):
    said = restart("--divide=auto", twist="pickles", failure_at=BEST_STEP).said
    assert all(f"'out-1/best.{kind}' is not what the run has written" in said for kind in ("pt", "pickle"))
    assert "the result is that of machine 0" in said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("twist", ["averaged module", "resumes"])
def test_a_moving_average_or_a_checkpoint_of_its_own_changes_nothing(restart, twist):
    ended = restart(twist=twist)
    assert CLAIM in ended.said and WARNING not in ended.said
    alone = [loss for _, loss, _ in train_alone(twist=twist)["history"]]
    for machine in (0, 1):
        assert [loss for _, loss, _ in ended.saved(machine)["history"]] == pytest.approx(alone, abs=1e-4)


def test_a_wrong_copy_of_the_weights_does_no_harm_once_a_better_model_has_replaced_it(restart):
    assert_has_past(restart(keeps="copy", victims=(1,), best_epoch=16))


def test_a_lost_slice_is_not_recomputed_by_a_forward_pass_that_has_changed_since(restart):
    said = restart(twist="other gradients", accumulate=1, victims=(1,)).said
    assert "had 50% of its samples" in said and CLAIM not in said


def test_with_divided_epochs_a_restarted_loop_gets_its_evaluations(restart):
    ended = restart("--divide=epochs", twist="epochs", victims=(1,), steps_per_epoch=16, best_epoch=1)
    assert WARNING not in ended.said
    before, after = (re.findall(r"1\| epoch (\d+) ends; (.*)", part) for part in ended.said.split("restarted (1st"))
    assert int(after[0][0]) > 1 and {best for _, best in after} == {dict(before)["1"]}


@pytest.mark.proof
def test_a_script_that_exits_while_it_replays_is_heard(restart):
    assert "the disk is full" in restart(twist="fails again", victims=(1,)).said
