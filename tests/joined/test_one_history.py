"""The leader's decisions and metrics hold on all machines, and outlive it."""

import re
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from support import forked
from test_joined_runs import join as join
from test_shared_steps import ALL_REDUCE, SAME_MODEL
from test_shared_steps import share as share

from stretto.launch.hosts.run_folder import RUN_VARIABLE, RunFolder

pytestmark = [pytest.mark.network, pytest.mark.slow]
SCRIPTS = str(Path(__file__).with_name("history_scripts.py"))
MODES = {
    "all-reduce": (ALL_REDUCE,),
    "local": ("--strategy=diloco(8)", "--divide=steps"),
    "epochs": ("--divide=epochs",),
}
EACH_LOOP = pytest.mark.parametrize("loop", ["trainer", "lightning"])


@pytest.fixture
def train(share):
    return partial(share, file=SCRIPTS)


def alone(loop, **arguments):
    words = [sys.executable, SCRIPTS, loop, "alone", *(f"{k}={v!r}" for k, v in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    return torch.load("alone.pt")


def notes(name):
    return {int(path.name[-1]): [*map(int, path.read_text().split())] for path in Path().glob(f"{name}-?")}


def assert_same_history(one, other, *numbers):
    for name in ("steps", "batch", "best", "files"):
        assert one.get(name) == other.get(name), name
    for name in ("evaluations", *numbers):
        torch.testing.assert_close(one.get(name), other.get(name), atol=1e-3, rtol=0)


@pytest.mark.sampled(1, among="lightning-epochs")
@pytest.mark.parametrize(("loop", "mode"), [("trainer", "all-reduce"), ("trainer", "local"), ("lightning", "epochs")])
def test_all_stop_early_by_the_metrics_of_the_leader_and_only_it_tracks_and_uploads(train, loop, mode):
    ended = train(loop, *MODES[mode], patience=2, bias=(1.0, -1.0))
    assert ended.code == 0 and ended.saved(0)["steps"] < 20
    assert_same_history(ended.saved(0), ended.saved(1))
    assert notes("tracked").keys() == {0} and notes("uploaded") == ({0: [12]} if loop == "trainer" else {})


@pytest.mark.sampled(1, among="trainer-epochs")
@pytest.mark.parametrize(
    ("loop", "mode"),
    [("trainer", "all-reduce"), ("trainer", "epochs"), ("lightning", "all-reduce"), ("lightning", "local")],
)
def test_only_the_leader_can_stop_the_training(train, loop, mode):
    ended = train(loop, *MODES[mode], stops_at=(13, 7))
    assert (ended.code == 0 and "all machines have the final model" in ended.said) or mode == "epochs"
    assert_same_history(ended.saved(0), ended.saved(1))
    assert 13 < ended.saved(0)["steps"] <= (14 if mode == "all-reduce" else 30)


@pytest.mark.proof
def test_what_all_callbacks_decide_happens_in_the_step_of_the_script_alone(train):
    arguments = {"stops_at": 13, "saves_at": 7, "ranks": 2}
    ended = train("trainer", ALL_REDUCE, **arguments)
    assert_same_history(ended.saved(1), alone("trainer", **arguments), "weights")


@pytest.mark.sampled(1, among=r"all-reduce-\(0, 0")
@pytest.mark.parametrize(
    ("mode", "full_at"),
    [
        ("all-reduce", (0, 0)),
        ("all-reduce", (None, 6)),
        ("local", (None, 0)),
        ("local", (6, 6)),
        ("epochs", (None, 0)),
        ("epochs", (None, 6)),
    ],
    ids=str,
)
def test_a_retry_on_one_machine_is_a_retry_on_all(train, mode, full_at):
    ended = train("trainer", *MODES[mode], full_at=full_at, steps=16)
    assert ended.code == 0 and ended.saved(0)["batch"] == 3
    assert_same_history(ended.saved(0), ended.saved(1))
    if mode == "all-reduce":
        assert_same_history(ended.saved(0), alone("trainer", full_at=full_at[1], steps=16), "weights")


@pytest.mark.proof
@pytest.mark.parametrize("full_at", [0, 6])
def test_a_restarted_script_repeats_the_retry(train, full_at):
    ended = train("trainer", ALL_REDUCE, full_at=(full_at, None), dies_at=(None, 14), steps=80)
    assert ended.code == 0 and SAME_MODEL in ended.said and ended.saved(1)["batch"] == 3


@pytest.mark.proof
@EACH_LOOP
def test_a_leader_that_leaves_on_a_notice_is_lost_and_the_next_one_tracks(train, loop):
    ended = train(loop, ALL_REDUCE, "--restarts=0", notice_at=(13, None))
    assert "has left its training" in ended.said and "result is that of machine 1" in ended.said
    assert ended.saved(1)["steps"] == notes("tracked")[1][-1] == 40
    assert loop != "trainer" or (notes("uploaded") == {1: [40]} and notes("tracked")[1] == [*range(4, 41, 4)])


@pytest.mark.proof
def test_the_next_leader_repeats_an_interrupted_upload(train):
    train("trainer", ALL_REDUCE, machines=3, steps=8, dies_in_upload=(True, False, False))
    assert notes("uploaded") == {1: [8]}


@pytest.mark.proof
def test_all_trials_have_the_values_and_scores_of_the_leader_also_in_a_restarted_script(train):
    pytest.importorskip("optuna")
    ended = train("search", ALL_REDUCE, bias=(0.0, 1.0), dies_at=(None, 70))
    assert ended.code == 0 and "has caught up" in ended.said and ended.saved(0) == ended.saved(1)


@pytest.mark.proof
@pytest.mark.parametrize(
    ("loop", "resumes", "mode"),
    [
        ("trainer", False, "all-reduce"),
        ("trainer", True, "all-reduce"),
        ("trainer", True, "local"),
        ("lightning", False, "all-reduce"),
    ],
)
def test_the_history_outlives_each_script(train, loop, resumes, mode):
    arguments = {"steps": 300, "patience": 30} | ({"resumes": True} if resumes else {})
    ended = train(
        loop, *MODES[mode], "--share=1,1", *["--output=out-{machine}"] * resumes, dies_at=(5, 40), **arguments
    )
    assert ended.code == 0 and ended.said.count("has caught up, and") == 2 and "it lacks" not in ended.said
    assert_same_history(result := ended.saved(0), ended.saved(1), "weights")
    assert result["steps"] == int(re.findall(r"\d+", result["best"])[0]) + 30 * (4 if loop == "trainer" else 5)
    if loop == "trainer":
        assert [*result["evaluations"]] == [*range(4, result["steps"] + 1, 4)]
    if (loop, mode) == ("trainer", "all-reduce"):
        assert_same_history(result, alone(loop, **arguments), "weights", "losses")


@pytest.fixture
def saved_runs(monkeypatch, tmp_path):
    """The machines save their run, with the optimizer state of each round."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv(RUN_VARIABLE, "run")
    monkeypatch.setattr("stretto.joined.machine.saving.Saver.is_due", True)
    for index in range(3):
        RunFolder("run", index).create()


@pytest.mark.sampled(1, among="checkpoint")
@pytest.mark.parametrize(
    ("loop", "arguments", "is_damaged", "source"),
    [
        ("trainer", {"resumes": True}, False, "checkpoint of step 28"),
        ("trainer", {"resumes": True}, True, "saved state, after step 28"),
        ("lightning", {}, False, "saved state, after step 25"),
    ],
)
def test_a_resume_is_exact_under_all_reduce(train, saved_runs, loop, arguments, is_damaged, source):
    arguments = {"steps": 80, "patience": 6, **arguments}
    assert train(loop, ALL_REDUCE, "--restarts=0", ends_at=29, **arguments).code == 1
    for path in Path().glob("out-?/checkpoint-28/trainer_state.json") if is_damaged else ():
        path.write_text("{")
    ended = train(loop, ALL_REDUCE, **arguments)
    assert ended.code == 0 and source in ended.said and SAME_MODEL in ended.said
    assert_same_history(ended.saved(0), alone(loop, **arguments), "weights")


@pytest.mark.proof
@EACH_LOOP
def test_a_resume_in_a_later_training_keeps_the_results_of_the_earlier_one(train, saved_runs, loop):
    def read_checkpoints():
        return {
            path: path.read_bytes()
            for path in Path("first/out-0").rglob("*")
            if "checkpoint" in str(path) and path.is_file()
        }

    assert train("twice", ALL_REDUCE, "--restarts=0", framework=loop, ends_at=13).code == 1
    before, checkpoints = torch.load("first/0.pt"), read_checkpoints()
    assert train("twice", ALL_REDUCE, framework=loop).code == 0
    assert_same_history(torch.load("first/0.pt"), before, "weights")
    assert read_checkpoints() == checkpoints


@pytest.mark.proof
def test_a_resumed_script_ends_its_epochs_where_the_run_did(train, saved_runs):
    assert train("trainer", ALL_REDUCE, "--restarts=0", steps=60, epoch_steps=7, ends_at=25).code == 1
    ended = train("trainer", ALL_REDUCE, steps=60, epoch_steps=7)
    assert_same_history(ended.saved(0), alone("trainer", steps=60, epoch_steps=7), "weights")


@pytest.mark.proof
@pytest.mark.parametrize("notice", ["SIGINT", "error"])
def test_a_leader_that_handles_ctrl_c_or_a_fault_of_its_machine_does_not_finish_the_run(train, notice):
    ended = train("trainer", ALL_REDUCE, "--restarts=0", notice_at=(13, None), notice=notice)
    assert "result is that of machine 1" in ended.said and ended.saved(1)["steps"] == 40


@pytest.mark.proof
def test_lightning_sees_the_training_metrics_of_the_epoch_that_has_just_ended(train):
    assert train("lightning", ALL_REDUCE).code == 0 and notes("epochs")[0] == [0, 1, 2, 3]


@pytest.mark.proof
def test_the_best_checkpoint_follows_lightning_into_its_next_version(train, saved_runs):
    arguments = {"steps": 80, "patience": 6, "has_versions": True}
    assert train("lightning", ALL_REDUCE, "--restarts=0", ends_at=29, **arguments).code == 1
    ended = train("lightning", ALL_REDUCE, **arguments)
    assert ended.code == 0
    assert_same_history(ended.saved(0), alone("lightning", **arguments), "weights")


@pytest.mark.proof
@pytest.mark.parametrize(("loop", "arguments"), [("trainer", {}), ("lightning", {"saves_on_notice": True})])
def test_a_notice_saves_no_checkpoint_while_the_script_fast_forwards(train, saved_runs, loop, arguments):
    assert train(loop, ALL_REDUCE, "--restarts=0", ends_at=29, **arguments).code == 1
    before = set(Path("out-1").glob("checkpoint*"))
    train(loop, ALL_REDUCE, "--restarts=0", notice_at=(None, 10), **arguments)
    assert Path("noticed").exists() and set(Path("out-1").glob("checkpoint*")) == before


@pytest.mark.proof
@pytest.mark.parametrize("has_optimizer", [True, False])
def test_a_resume_after_an_early_stop_does_not_train_on(train, saved_runs, monkeypatch, has_optimizer):
    if not has_optimizer:
        monkeypatch.setattr("stretto.joined.machine.script_state.ScriptState.optimizer_at", lambda *_: None)
    arguments = {"steps": 80, "patience": 2, "resumes": True}
    assert train("trainer", ALL_REDUCE, "--restarts=0", fails_at_end=True, **arguments).code == 1
    ended = train("trainer", ALL_REDUCE, **arguments)
    assert ended.code == 0
    assert_same_history(ended.saved(0), alone("trainer", **arguments), "weights")


@pytest.mark.proof
def test_the_state_after_an_early_stop_is_complete_although_no_save_is_due(train, saved_runs, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.saving.Saver.is_due", False)
    assert train("trainer", ALL_REDUCE, "--restarts=0", fails_at_end=True, steps=80, patience=2).code == 1
    ended = train("trainer", ALL_REDUCE, steps=80, patience=2)
    assert ended.code == 0 and SAME_MODEL in ended.said


@pytest.mark.proof
@EACH_LOOP
def test_a_later_training_that_resumes_from_its_own_checkpoint_trains_all_its_steps(train, saved_runs, loop):
    arguments = {"framework": loop, "resumes": True, "steps": 60}
    assert train("twice", ALL_REDUCE, "--restarts=0", ends_at=47, **arguments).code == 1
    ended = train("twice", ALL_REDUCE, **arguments)
    assert ended.code == 0 and SAME_MODEL in ended.said
    assert_same_history(torch.load("second/0.pt"), alone(loop, steps=60), "weights")


@pytest.mark.proof
@EACH_LOOP
def test_a_script_gets_the_weights_of_a_later_training_only_once_it_is_there(train, saved_runs, loop):
    """The checkpoint of the run's step is saved again, and Lightning gives it another name. So only weights count."""
    arguments = {"framework": loop, "resumes": True, "steps": 20}
    assert train("twice", ALL_REDUCE, "--restarts=0", ends_at=17, **arguments).code == 1
    ended = train("twice", ALL_REDUCE, **arguments)
    assert ended.code == 0 and SAME_MODEL in ended.said
    torch.testing.assert_close(torch.load("second/0.pt")["weights"], alone(loop, steps=20)["weights"])
