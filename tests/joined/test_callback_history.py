"""Each machine that may lead has the leader's rates and schedulers, and the state and files of its callbacks."""

import shutil
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from support import forked
from test_joined_runs import join as join
from test_one_history import saved_runs as saved_runs
from test_shared_steps import ALL_REDUCE, SAME_MODEL
from test_shared_steps import share as share

pytestmark = [pytest.mark.network, pytest.mark.slow]
SCRIPTS = str(Path(__file__).with_name("callback_scripts.py"))
LACKS = "could not get"
EACH_TRAINING = pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        ("trainer", {}),
        ("trainer", {"schedule": "linear", "evaluates": "epoch"}),
        ("lightning", {}),
        ("plain", {}),
        ("plain", {"accelerates": True}),
    ],
    ids=str,
)


@pytest.fixture
def train(share):
    return partial(share, file=SCRIPTS)


def alone(loop, **arguments):
    words = [sys.executable, SCRIPTS, loop, "alone", *(f"{k}={v!r}" for k, v in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    return torch.load("alone.pt")


def assert_same_result(expected, *results):
    for result in results:
        assert result["rate"] == pytest.approx(expected["rate"])
        torch.testing.assert_close(result, expected, atol=1e-3, rtol=0)


@pytest.mark.proof
def test_the_next_leader_has_saved_the_best_model_itself(train):
    ended = train("trainer", ALL_REDUCE, "--restarts=0", ends_at=(37, None))
    assert "result is that of machine 1" in ended.said and "KeepBest.on_log has raised" in ended.said
    assert_same_result(alone("trainer"), ended.saved(1))


@pytest.mark.sampled(1, among="trainer-{}")
@EACH_TRAINING
def test_a_restarted_script_ends_like_one_that_has_trained_all_along(train, loop, arguments):
    arguments = {"steps": 240, **arguments}
    ended = train(loop, ALL_REDUCE, "--share=1,1", dies_at=(5, None), **arguments)
    assert ended.code == 0 and "has caught up, and" in ended.said and LACKS not in ended.said
    assert_same_result(ended.saved(1), ended.saved(0))
    if loop == "trainer":  # (in other loops, the step of the failure is smaller)
        assert SAME_MODEL in ended.said
        assert_same_result(alone(loop, **arguments), ended.saved(0))


@pytest.mark.proof
@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_that_holds_with_local_steps_too(train, loop):
    ended = train(loop, "--strategy=diloco(8)", "--divide=steps", "--share=1,1", dies_at=(5, None), steps=240)
    assert ended.code == 0 and "has caught up, and" in ended.said and LACKS not in ended.said
    assert_same_result(ended.saved(1), ended.saved(0))


@pytest.mark.sampled(1, among="lightning")
@EACH_TRAINING
def test_a_resume_ends_like_the_script_alone_also_on_a_machine_without_its_files(train, saved_runs, loop, arguments):
    arguments = {"steps": 80, **arguments}
    assert train(loop, ALL_REDUCE, "--restarts=0", ends_at=53, **arguments).code == 1
    shutil.rmtree("out-1", ignore_errors=True)
    ended = train(loop, ALL_REDUCE, **arguments)
    assert ended.code == 0 and "saved state" in ended.said and LACKS not in ended.said
    assert_same_result(alone(loop, **arguments), ended.saved(0), ended.saved(1))


@pytest.mark.proof
@pytest.mark.parametrize(
    ("loop", "arguments", "name"),
    [
        ("trainer", {"place": "memory"}, "KeepBest.keeper.kept"),
        ("lightning", {"place": "outside"}, "best-"),
        ("plain", {"by_hand": True}, "the variables from which the script sets its learning rates"),
    ],
    ids=["memory", "outside", "by hand"],
)
def test_what_cannot_be_copied_is_named_and_withdraws_the_claim(train, saved_runs, loop, arguments, name):
    assert train(loop, ALL_REDUCE, "--restarts=0", steps=80, ends_at=53, **arguments).code == 1
    for path in Path().glob("best-?.pt"):
        path.unlink()
    ended = train(loop, ALL_REDUCE, steps=80, **arguments)
    assert ended.code == 0 and f"has caught up {LACKS} {name}" in ended.said and SAME_MODEL not in ended.said


@pytest.mark.proof
@pytest.mark.parametrize(
    ("option", "resumes", "name"),
    [("--divide=epochs", False, "GreedyLR"), (ALL_REDUCE, True, "KeepBest.keeper")],
    ids=["divided", "checkpoint"],
)
def test_a_script_that_gets_no_history_names_what_it_lacks(train, saved_runs, option, resumes, name):
    assert train("trainer", option, "--restarts=0", steps=24, resumes=resumes, ends_at=13).code == 1
    ended = train("trainer", option, steps=24, resumes=resumes)
    assert ended.code == 0 and f"{LACKS} {name}" in ended.said and SAME_MODEL not in ended.said
