"""Each machine that may lead has the leader's rates and schedulers, and the state and files of its callbacks."""

import csv
import re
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
LACKS = "the restarted script of machine"
MISFIT = "the run's values of"
DIVIDED = "--divide=epochs"
EACH_LOOP = pytest.mark.parametrize(
    ("loop", "arguments"), [("trainer", {"evaluates": "epoch"}), ("lightning", {}), ("plain", {})], ids=str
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
        torch.testing.assert_close(result | {"files": None}, expected | {"files": None}, atol=1e-3, rtol=0)


@pytest.mark.proof
def test_the_next_leader_has_saved_the_best_model_itself(train):
    ended = train("trainer", ALL_REDUCE, "--restarts=0", ends_at=(37, None))
    assert "result is that of machine 1" in ended.said and "KeepBest.on_log has raised" in ended.said
    assert_same_result(alone("trainer"), ended.saved(1))


@pytest.mark.sampled(1, among="trainer")
@pytest.mark.parametrize(
    ("loop", "arguments"), [("trainer", {}), ("lightning", {}), ("plain", {"accelerates": True})], ids=str
)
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
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [("trainer", {}), ("trainer", {"schedule": "linear", "evaluates": "epoch"}), ("lightning", {}), ("plain", {})],
    ids=str,
)
def test_a_resume_ends_like_the_script_alone_also_on_a_machine_without_its_files(train, saved_runs, loop, arguments):
    arguments = {"steps": 80, **arguments}
    assert train(loop, ALL_REDUCE, "--restarts=0", ends_at=53, **arguments).code == 1
    shutil.rmtree("out-1", ignore_errors=True)
    ended = train(loop, ALL_REDUCE, **arguments)
    assert ended.code == 0 and "saved state" in ended.said and LACKS not in ended.said
    assert_same_result(alone(loop, **arguments), ended.saved(0), ended.saved(1))


def test_a_resumed_log_of_lightning_has_each_row_once_in_its_first_folder(train, saved_runs):
    assert train("lightning", ALL_REDUCE, "--restarts=0", steps=80, ends_at=73).code == 1
    ended = train("lightning", ALL_REDUCE, steps=80)
    saved = int(re.search(r"saved state, after step (\d+)", ended.said)[1])
    assert saved > 10 and [path.name for path in Path("out-0/lightning_logs").iterdir()] == ["version_0"]
    alone("lightning", steps=80)
    logs = (Path(f"out-{name}/lightning_logs/version_0/metrics.csv").read_text() for name in (0, "alone"))
    joined, expected = ([row["step"] for row in csv.DictReader(log.splitlines())] for log in logs)
    assert joined == expected


@pytest.mark.proof
def test_a_loop_that_sets_its_rate_by_its_evaluations_resumes_with_that_rate(train, saved_runs):
    assert train("plain", ALL_REDUCE, "--restarts=0", steps=80, ends_at=53, by_hand=True).code == 1
    ended = train("plain", ALL_REDUCE, steps=80, by_hand=True)
    assert ended.code == 0 and "saved state" in ended.said and SAME_MODEL in ended.said
    assert_same_result(alone("plain", steps=80, by_hand=True), ended.saved(0), ended.saved(1))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("loop", ["trainer", "lightning"])
def test_a_callback_gets_back_the_best_weights_that_it_keeps_in_memory(train, saved_runs, loop):
    assert train(loop, ALL_REDUCE, "--restarts=0", steps=80, ends_at=73, place="memory").code == 1
    ended = train(loop, ALL_REDUCE, steps=80, place="memory")
    assert ended.code == 0 and SAME_MODEL in ended.said
    assert_same_result(alone(loop, steps=80, place="memory"), ended.saved(0), ended.saved(1))


@pytest.mark.proof
def test_a_run_fails_if_the_file_of_a_callback_is_lost_on_all_machines(train, saved_runs):
    assert train("lightning", ALL_REDUCE, "--restarts=0", steps=80, ends_at=53, place="outside").code == 1
    for path in Path().glob("best-?.pt"):
        path.unlink()
    ended = train("lightning", ALL_REDUCE, steps=80, place="outside")
    assert ended.code == 5 and "cannot supply the result, because best-" in ended.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("saves", [4, 12], ids=["third checkpoint", "first checkpoint"])
def test_a_script_with_a_checkpoint_of_the_saved_step_ends_like_the_script_alone(train, saved_runs, saves):
    arguments = {"steps": 24, "resumes": True, "saves": saves}
    assert train("trainer", ALL_REDUCE, "--restarts=0", ends_at=13, **arguments).code == 1
    ended = train("trainer", ALL_REDUCE, **arguments)
    assert ended.code == 0 and "saved state, after step 12" in ended.said and LACKS not in ended.said
    assert_same_result(alone("trainer", **arguments), ended.saved(0), ended.saved(1))


@pytest.mark.proof
@pytest.mark.parametrize(
    ("resumes", "name"),
    [
        (False, f"{MISFIT} KeepBest.keeper.steps do not fit"),
        (True, "own checkpoint, and so lacks KeepBest.keeper.best"),
    ],
    ids=["count", "checkpoint"],
)
def test_with_divided_epochs_a_script_names_what_does_not_fit_its_steps(train, saved_runs, resumes, name):
    assert train("trainer", DIVIDED, "--restarts=0", steps=32, resumes=resumes, ends_at=12).code == 1
    ended = train("trainer", DIVIDED, steps=32, resumes=resumes)
    assert ended.code == 0 and name in ended.said


def assert_same_best(result, expected):
    assert min(result["losses"]) == pytest.approx(min(expected["losses"]))
    torch.testing.assert_close(result.get("best"), expected.get("best"))


@pytest.mark.sampled(1, among="trainer")
@EACH_LOOP
def test_with_divided_epochs_a_resume_keeps_the_best_model_and_the_rate(train, request, loop, arguments):
    train = partial(train, loop, DIVIDED, "--strategy=diloco(5)", epochs=20, **arguments)
    expected = train().saved(0)
    for path in Path().glob("out-?"):
        shutil.rmtree(path)
    request.getfixturevalue("saved_runs")
    assert train("--restarts=0", ends_at=77).code == 1
    ended = train()
    assert ended.code == 0 and "saved state" in ended.said
    results = ended.saved(0), ended.saved(1)
    for result in results:
        assert_same_best(result, expected)
        assert result["losses"][:14] == pytest.approx(expected["losses"][:14])  # (those before the saved state)
        # Lightning validates after ten batches, which the last shortened epoch does not have.
        assert len(result["losses"]) == len(expected["losses"]) - (loop == "lightning")
    if loop == "lightning":  # (its callback lowers a rate that also follows the steps)
        assert f"{MISFIT} the variables from which the script sets its learning rates" in ended.said
    else:
        assert LACKS not in ended.said
        assert results[0]["rate"] == pytest.approx(expected["rate"])


@pytest.mark.sampled(1, among="plain")
@EACH_LOOP
def test_with_divided_epochs_a_restarted_script_leads_with_the_best_model_of_the_run(train, loop, arguments):
    train = partial(train, loop, DIVIDED, "--strategy=diloco(5)", **arguments)
    expected = train(epochs=10).saved(0)
    for path in Path().glob("out-?"):
        shutil.rmtree(path)
    ended = train("--restarts=1", epochs=90, dies_at=(52, None), ends_at=(None, 440))
    assert "result is that of machine 0" in ended.said and (LACKS in ended.said) == (loop == "lightning")
    assert_same_best(ended.saved(0), expected)
