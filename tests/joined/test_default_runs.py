"""Without a named division, a plain loop shares its steps and ends anywhere. One that cannot share them still runs."""

import re
import signal
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from support import forked, scripted_policy
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]
ANOTHER_MODEL = "the steps were not shared, so the model differs"
CLAIM = "the model is that of one machine"
SCRIPTS = str(Path(__file__).with_name("default_scripts.py"))


@pytest.fixture
def run(join):
    return partial(join, file=SCRIPTS)


@pytest.mark.parametrize(("prepares_data", "options"), [(False, ["--restarts=0"]), (True, [])])
def test_a_script_that_fails_on_slices_gets_its_own_model_from_one_machine(run, monkeypatch, prepares_data, options):
    scripted_policy.share_if_possible(monkeypatch)
    ended = run("distinct_samples", *options, chooses=True, prepares_data=prepares_data)
    assert ended.code == 0 and "repeats its first steps" in ended.said and "It matches" in ended.said
    assert ("start once more" in ended.said) == prepares_data and "the last training" not in ended.said
    assert list(Path().glob(".before-restart/*/first-start/last-0"))
    trainer = re.search(r"machine (\d) trains alone, since", ended.said)[1]
    assert forked.ForkedPopen([sys.executable, SCRIPTS, "distinct_samples", "alone"]).wait() == 0
    torch.testing.assert_close(ended.saved(trainer), ended.saved("alone"))


def test_a_script_that_fails_on_slices_takes_turns_if_all_machines_must_train(run):
    ended = run("distinct_samples")
    assert ended.code == 0 and "the machines take turns" in ended.said
    assert ended.has_one_model() and "missed no sample" in ended.said


def test_a_second_start_finds_the_files_as_the_first_one_did(run, monkeypatch):
    monkeypatch.setattr("stretto.joined.machine.earlier_files.names_machine", lambda _: False)
    torch.save("earlier", "model.pt")
    for name in ("step", "rotated"):
        Path(name).write_text("earlier")
    ended = run("fixed_paths")
    assert ended.code == 0 and "start again" in ended.said and "start once more" not in ended.said
    assert Path("log").read_text().split() == [str(step) for step in range(40)]
    discarded = {path.name for path in Path().glob(".before-restart/*/first-start/*")}
    assert discarded == {"model.pt", "step", "rotated", "samples", "log"} and not list(Path().glob(".stretto-undo*"))


@pytest.mark.parametrize("options", [(), ("--strategy=diloco(8)",)], ids=["all-reduce", "local steps"])
def test_a_loop_that_saves_inside_an_epoch_saves_one_model(run, options):
    ended = run("ends_inside_epoch", "--divide=steps", *options)
    assert ended.code == 0 and ended.has_one_model() and "missed no sample" in ended.said


def test_a_loop_that_only_exits_inside_an_epoch_ends_with_one_model(run):
    assert "all machines have the final model" in run("ends_inside_epoch", "--divide=steps", saves=False).said


@pytest.mark.parametrize("has_batch_norm", [False, True])
def test_a_loop_that_decides_by_its_slices_is_told_so_and_gets_no_claim(run, has_batch_norm):
    said = run("decides_by", what="losses", has_batch_norm=has_batch_norm, width=5000).said
    assert "will not be that of one machine: the scripts chose different factors" in said and CLAIM not in said


@pytest.mark.parametrize(("loop", "arguments"), [("decides_by", {"what": "samples"}), ("workers_by_machine", {})])
def test_slices_keep_the_weights_of_the_script_alone(run, loop, arguments):
    ended = run(loop, **arguments)
    words = [sys.executable, SCRIPTS, loop, "alone", *(f"{name}={value!r}" for name, value in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0 and "slice each batch" in ended.said and CLAIM in ended.said
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"))


@pytest.mark.parametrize(
    ("loop", "reason"),
    [
        ("own_gradients", "gradients cannot be reached"),
        ("sample_gradients", "gradients cannot be reached"),
        ("rollouts", "data of its own"),
        ("batch_by_machine", "machine 1 has batch size 32"),
    ],
)
def test_a_loop_that_can_share_nothing_gets_its_own_model_from_one_machine(run, loop, reason):
    ended = run(loop, chooses=True)
    assert ended.code == 0 and reason in ended.said and "It matches" in ended.said and not Path("1.pt").exists()
    assert forked.ForkedPopen([sys.executable, SCRIPTS, loop, "alone"]).wait() == 0
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"), atol=0, rtol=0)


def test_a_spare_continues_a_loop_that_sets_its_own_gradients(run):
    ended = run("own_gradients", chooses=True, fails_on="0")
    assert ended.code == 0 and "machine 1 continues from the last copy" in ended.said and "It matches" in ended.said
    assert forked.ForkedPopen([sys.executable, SCRIPTS, "own_gradients", "alone"]).wait() == 0
    torch.testing.assert_close(ended.saved(1), ended.saved("alone"), atol=0, rtol=0)


@pytest.mark.parametrize("loop", ["own_gradients", "sample_gradients"])
def test_with_fastest_a_loop_that_sets_its_own_gradients_divides_its_epochs(run, loop):
    ended = run(loop, "--fastest")
    assert ended.code == 0 and "after 20 steps on each" in ended.said and ANOTHER_MODEL in ended.said


def test_a_loop_without_a_loader_takes_turns_and_does_not_start_again(run):
    ended = run("without_loader")
    assert ended.code == 0 and "start again" not in ended.said and "took turns" in ended.said


def test_with_fastest_scripts_that_generate_different_data_divide_their_epochs(run):
    ended = run("rollouts", "--fastest")
    assert ended.code == 0 and "data of its own" in ended.said and ANOTHER_MODEL in ended.said


@pytest.mark.parametrize(("first", "accumulate"), [(0, 1), (1, 2)], ids=["the leader", "another machine"])
def test_scripts_that_stop_in_different_steps_get_no_claim(run, first, accumulate):
    said = run("stops_by_itself", first=first, accumulate=accumulate).said
    assert "ended in different steps" in said and CLAIM not in said and "Train longer" not in said
    assert first or "have shared 10 steps, and have missed no sample" in said


def test_dropout_that_differs_by_machine_passes_a_later_comparison(run):
    said = run("with_dropout").said
    assert "slice each batch" in said and CLAIM in said


@pytest.mark.parametrize("options", [(), ("--divide=turns",)], ids=str)
def test_a_local_run_resumes_after_its_last_step_and_may_change_its_division(run, options):
    assert run("waits_for_stop", "--divide=steps").code == 128 + signal.SIGTERM
    Path("resumed").touch()
    assert "give --local 2 or more" in run("waits_for_stop", "--resume", machines=1).said
    ended = run("waits_for_stop", "--resume", *options)
    assert int(re.search(r"continues from its saved state, after step (\d+)", ended.said)[1]) >= 19
    assert ended.code == 0 and ended.has_one_model() and ("take turns" in ended.said) == bool(options)
    if not options:
        assert forked.ForkedPopen([sys.executable, SCRIPTS, "waits_for_stop", "alone"]).wait() == 0
        torch.testing.assert_close(ended.saved(0), ended.saved("alone"))
    assert "has no unfinished run" in run("waits_for_stop", "--resume").said


def test_a_test_of_the_loss_does_not_take_a_save_for_the_work_of_the_loop(run):
    ended = run("saves_during_test", "--strategy=allreduce")
    assert ended.code == 0 and "It matches" in ended.said and "stay whole" not in ended.said


def test_machines_with_different_settings_stop_before_they_share_a_step(run):
    ended = run("rate_by_machine", chooses=True)
    assert ended.code == 4 and "its lr is 0.2 instead of 0.1" in ended.said and not list(Path().glob("*.pt"))


def test_a_second_training_process_on_several_machines_ends_the_run_without_a_restart(run):
    ended = run("trains_again")
    assert ended.code == 2 and "a second training has begun" in ended.said
    assert "restarted" not in ended.said and "again" not in ended.said.replace("trains_again", "")


def test_a_command_that_retries_its_crash_on_one_machine_does_not_stop_the_others(run):
    ended = run("trains_again", retries=True)
    assert ended.code == 0 and "the run has finished after 40 steps" in ended.said


def test_a_sweep_stops_also_if_only_one_machine_could_train_it(run):
    ended = run("own_gradients", chooses=True, rates=(0.1, 0.2))
    assert ended.code == 4 and "its lr is 0.2 instead of 0.1" in ended.said


def test_a_spare_that_continues_on_data_of_its_own_claims_no_match(run):
    ended = run("rollouts", chooses=True, fails_on="0")
    assert ended.code == 0 and "machine 1 continues from the last copy" in ended.said and "It matches" not in ended.said


def test_machines_of_which_only_one_has_a_scaler_leave_the_training_to_one(run):
    ended = run("scaler_by_machine", chooses=True)
    assert ended.code == 0 and "trains alone" in ended.said and "It matches" in ended.said


def test_a_step_whose_slice_is_lost_is_made_again_with_all_its_samples(run, monkeypatch):
    scripted_policy.share_if_possible(monkeypatch)
    ended = run("two_updates", chooses=True)
    assert ended.code == 0 and "goes back to its last copy" in ended.said and "It matches" in ended.said
    assert forked.ForkedPopen([sys.executable, SCRIPTS, "two_updates", "alone"]).wait() == 0
    torch.testing.assert_close(ended.saved(0), ended.saved("alone"))
    assert Path("0.log").read_text() == Path("alone.log").read_text()
