"""Joined machines that share each step, beside the same script alone."""

import signal
import subprocess
import sys
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean

import pytest
import torch
from safetensors.torch import load_file
from support import forked
from test_joined_runs import join as join

from stretto.hooks import frameworks
from stretto.hooks.frameworks.accelerate import AccelerateAdapter
from stretto.monitoring import Run

pytestmark = [pytest.mark.network, pytest.mark.slow]
SCRIPTS = str(Path(__file__).with_name("sharing_scripts.py"))
ALL_REDUCE = "--strategy=allreduce"
LOCAL = "--strategy=diloco(8)", "--divide=auto"
SAME_MODEL = "so the model is that of one machine"


@pytest.fixture
def share(join):
    assert pytest.importorskip("transformers").Trainer  # (forks then need not import these)
    pytest.importorskip("lightning")
    return partial(join, file=SCRIPTS)


def alone(loop, **arguments):
    words = [sys.executable, SCRIPTS, loop, "alone", *(f"{k}={v!r}" for k, v in arguments.items())]
    assert forked.ForkedPopen(words).wait() == 0
    return torch.load("alone.pt")


def read_page():
    run = Run("")
    assert all(map(run.add_line, Path("events.jsonl").read_bytes().splitlines()))
    return run.snapshot()


def samples_of(*results):
    return sorted(index for result in results for batch in result["batches"] for index in batch)


def assert_same_training(joined, expected):
    assert joined["steps"] == expected["steps"]
    torch.testing.assert_close(joined["weights"], expected["weights"], atol=2e-5, rtol=0)


@pytest.mark.sampled(4, among="{}")
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        *((loop, {}) for loop in ("trainer", "accelerate", "lightning", "plain")),
        *((loop, {"accumulate": 2, "batch": 7}) for loop in ("trainer", "accelerate", "lightning", "plain")),
        ("trainer", {"accumulate": 37}),
        ("accelerate", {"penalty": 0.1}),
        ("plain", {"workers": 2}),
        ("plain", {"scaled": True}),
        ("gan", {"epochs": 2}),
    ],
    ids=str,
)
def test_the_all_reduce_trains_the_model_of_one_machine(share, loop, arguments):
    expected, ended = alone(loop, **arguments), share(loop, ALL_REDUCE, "--share=1,1,1", machines=3, **arguments)
    assert ended.code == 0 and ended.has_one_model(3) and "will not be" not in ended.said
    assert ("keeps a table" if loop == "gan" else SAME_MODEL) in ended.said  # (its loop looks its samples up)
    assert_same_training(joined := ended.saved(0), expected)
    # Each worker loads two batches ahead. These stay whole, since the loss has not been tested by then.
    # Accelerate's loader is one batch ahead, so one more batch of each epoch stays whole.
    read_ahead = 7 * (2 if loop == "accelerate" else 2 * arguments.get("workers", 0))
    if loop == "accelerate" and "accumulate" not in arguments:  # (its model notes each batch, so none is left out)
        assert "share the micro-batches" in ended.said and "computes all forward passes" in ended.said
    else:
        assert len(samples_of(joined)) - read_ahead < 0.45 * (len(samples_of(expected)) - read_ahead)
    assert joined.get("logged", []) == pytest.approx(expected.get("logged", []), abs=1e-4)
    assert joined.get("cached") == expected.get("cached")


@pytest.mark.sampled(1, among="True-False")
@pytest.mark.parametrize(("returns", "plateau"), [(True, False), (True, True), (False, False)])
def test_under_trainer_a_failure_changes_nothing(share, returns, plateau):
    arguments = {"epochs": 6, "dies_at": 30, "returns": returns, "plateau": plateau}
    expected, ended = alone("trainer", **arguments), share("trainer", ALL_REDUCE, "--share=1,1", **arguments)
    assert ended.code == 0 and SAME_MODEL in ended.said and "missed no sample" in ended.said
    for machine in range(1 + returns):
        assert_same_training(ended.saved(machine), expected)


@pytest.mark.sampled(1, among="allreduce")
@pytest.mark.parametrize(
    ("loop", "options"),
    [
        ("accelerate", (ALL_REDUCE,)),
        ("lightning", ("--divide=steps",)),
        *((loop, (LOCAL[0], "--divide=steps")) for loop in ("plain", "trainer", "accelerate", "lightning")),
    ],
    ids=str,
)
def test_a_restarted_script_catches_up_and_ends_with_the_final_model(share, loop, options):
    expected, ended = alone(loop, epochs=12), share(loop, *options, "--share=1,1", epochs=12, dies_at=45)
    assert ended.code == 0 and "machine 1 has caught up" in ended.said and ended.has_one_model()
    assert ended.saved(1)["steps"] == expected["steps"] and "same place" not in ended.said
    if SAME_MODEL in ended.said:  # The survivor has computed the lost part of the step.
        assert_same_training(ended.saved(0), expected)
    else:
        assert "missed about" in ended.said or loop == "trainer"


def test_with_local_steps_each_batch_is_computed_once_and_checkpoints_have_the_shared_weights(share):
    expected, ended = alone("trainer", steps=27), share("trainer", *LOCAL, "--share=1,1", steps=27)
    assert "since Trainer accumulates 5 micro-batches" in ended.said and "local steps" in ended.said
    first, second = ended.saved(0), ended.saved(1)
    assert sorted(first["batches"] + second["batches"]) == sorted(expected["batches"])
    assert abs(len(first["batches"]) - len(second["batches"])) <= 3
    assert first["logged"][0] == pytest.approx(expected["logged"][0], rel=0.3)
    for step in (11, 22, 27):
        files = (load_file(f"out-{machine}/checkpoint-{step}/model.safetensors") for machine in (0, 1))
        torch.testing.assert_close(*files, atol=0, rtol=0)


@pytest.mark.sampled(1, among="trainer")
@pytest.mark.parametrize(("loop", "divide"), [("trainer", "epochs"), ("accelerate", "auto"), ("lightning", "auto")])
def test_a_framework_names_its_last_step(share, loop, divide):
    ended = share(loop, LOCAL[0], f"--divide={divide}", epochs=1, steps=7)
    assert ended.has_one_model() and "all machines have the final model, after 7 steps" in ended.said


def test_a_checkpoint_moves_from_one_machine_to_several_and_back(share):
    expected = alone("trainer")
    assert_same_training(share("trainer", ALL_REDUCE, resume="out-alone/checkpoint-11").saved(0), expected)
    assert_same_training(alone("trainer", resume="out-1/checkpoint-22"), expected)


@pytest.mark.parametrize(("workers", "machines"), [((2, 0, 1), 3), ((2, 2, 2), 2)], ids=str)
def test_loaders_that_read_ahead_resume_with_each_sample_once(share, workers, machines):
    """Fixed shares keep the clock from making one machine a spare."""
    stopped = share("resuming_trainer", ALL_REDUCE, "--share=1,1,1", machines=3, workers=workers)
    assert stopped.code == 128 + signal.SIGTERM and "will not be" not in stopped.said
    Path("resumed").touch()
    shares = "--share=" + ",".join("1" * machines)
    ended = share("resuming_trainer", "--resume", ALL_REDUCE, shares, machines=machines, workers=workers)
    assert ended.code == 0 and "from its saved state" in ended.said and SAME_MODEL in ended.said
    assert_same_training(ended.saved(0), alone("resuming_trainer", workers=()))


def test_a_resumed_loop_reads_the_true_gradient_norm_of_the_saved_step(share):
    assert share("clipping_by_norms", ALL_REDUCE, "--share=1,1").code == 128 + signal.SIGTERM
    Path("resumed").touch()
    ended = share("clipping_by_norms", "--resume", ALL_REDUCE, "--share=1,1")
    assert "from its saved state" in ended.said and SAME_MODEL in ended.said
    assert ended.saved(0)["norms"] == pytest.approx(alone("clipping_by_norms")["norms"], rel=1e-4)


@pytest.mark.proof
def test_a_resume_that_would_skip_epochs_is_refused(share):
    alone("trainer", accumulate=1)
    arguments = {"accumulate": 1, "resume": "out-alone/checkpoint-88"}
    assert (ended := share("trainer", "--divide=epochs", **arguments)).code and "add --divide steps" in ended.said
    assert share("trainer", "--divide=steps", **arguments).saved(0)["steps"] == 150


@pytest.mark.proof
def test_a_checkpoint_of_divided_epochs_keeps_its_division(share):
    steps = share("trainer", "--divide=epochs").saved(0)["steps"]
    ended = share("trainer", resume="out-{machine}/checkpoint-11")
    assert "the checkpoint had fewer steps" in ended.said and ended.saved(0)["steps"] == steps


@pytest.mark.proof
def test_a_script_that_takes_its_length_before_its_framework_starts_gets_the_whole_one(share):
    ended = share("trainer", peeks=True)
    assert "start again" not in ended.said and (ended.saved(0)["length"], ended.saved(0)["steps"]) == (75, 30)


def test_the_default_divides_epochs_among_unequal_steps_and_says_why(share):
    ended = share("trainer", accumulate=(2, 4))
    assert ended.code == 0 and "divide each epoch" in ended.said
    assert "machine 1 has batch size 2, accumulation 4" in ended.said


@pytest.mark.proof
def test_divided_epochs_say_that_a_fixed_number_of_steps_ends_no_sooner(share):
    assert "ends no sooner" in share("trainer", "--divide=epochs", accumulate=1, batch=1, steps=20).said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("loop", "arguments", "steps"), [("trainer", {"accumulate": 1, "steps": 20}, 20), ("plain", {}, 300)], ids=str
)
def test_the_default_keeps_all_steps_of_a_script_that_cannot_share_them(share, loop, arguments, steps):
    ended = share(loop, batch=1, **arguments)
    assert ended.code == 0 and "take turns" in ended.said and "start again" not in ended.said
    assert f"after {steps} steps on each" in ended.said and ended.has_one_model()


@pytest.mark.parametrize(("accumulate", "workers"), [(4, (0, 0)), (2, (0, 1, 2))], ids=["micro-batches", "slices"])
def test_an_accelerate_loop_that_counts_its_own_batches_keeps_its_training(share, accumulate, workers):
    """Of 38 batches, two are left for the next epoch's first step. Unequal workers begin their slices inside a step."""
    arguments = {"counts_itself": True, "batch": 4, "accumulate": accumulate}
    expected = alone("accelerate", **arguments)
    ended = share("accelerate", machines=len(workers), workers=workers, **arguments)
    assert SAME_MODEL in ended.said
    assert_same_training(ended.saved(0), expected)


def test_the_accelerate_loop_of_an_earlier_release_s_run_gets_only_its_own_micro_batches(share, monkeypatch):
    """The record of such a run has only each machine's own reads."""
    monkeypatch.setattr(frameworks, "AccelerateAdapter", lambda x, **_: AccelerateAdapter(x, may_be_plain=False))
    expected, ended = alone("accelerate"), share("accelerate", ALL_REDUCE, "--share=1,1")
    assert SAME_MODEL in ended.said and len(samples_of(ended.saved(0))) < 0.6 * len(samples_of(expected))
    assert_same_training(ended.saved(0), expected)


def test_an_accelerate_loop_that_resumes_with_a_short_last_step_shares_its_micro_batches(share):
    expected, ended = alone("accelerate", skips=74), share("accelerate", skips=74)
    assert "share the micro-batches" in ended.said and SAME_MODEL in ended.said
    assert_same_training(ended.saved(0), expected)


@pytest.mark.proof
def test_gradients_that_cannot_be_reached_are_not_all_reduced(share):
    assert (ended := share("plain", ALL_REDUCE, by_hand=True)).code and "cannot reach the gradients" in ended.said
    ended = share("plain", "--divide=steps", by_hand=True)
    assert ended.has_one_model() and "they made local steps, so" in ended.said


@pytest.mark.proof
def test_a_step_of_one_sample_cannot_be_shared(share):
    assert (ended := share("plain", "--divide=steps", batch=1)).code and "cannot share the steps" in ended.said


@pytest.mark.proof
@pytest.mark.parametrize("option", [ALL_REDUCE, "--divide=steps"])
def test_a_machine_beyond_what_a_step_can_feed_is_a_spare(share, option):
    ended = share("trainer", option, machines=3, batch=1, accumulate=2)
    assert ended.code == 0 and "machine 2 is a spare" in ended.said and "missed no sample" in ended.said
    assert ended.has_one_model()


def test_models_that_were_saved_before_the_last_exchange_are_not_called_equal(share):
    ended = share("saves_inside_loop", "--divide=epochs")
    assert "--steps 7" in ended.said and "all machines have the final model" not in ended.said


@pytest.mark.proof
def test_a_script_may_import_accelerate_before_pytorch(tmp_path):
    script = f"import accelerate, runpy; runpy.run_path({SCRIPTS!r}, run_name='__main__')"
    launcher = [sys.executable, "-m", "stretto", "join", "--local=2", ALL_REDUCE, "--"]
    command = [*launcher, sys.executable, "-c", script, "accelerate", "{machine}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "share the micro-batches of each step" in done.stderr


@pytest.mark.sampled(1, among="True}")
@pytest.mark.parametrize(
    ("loop", "arguments"),
    [
        ("trainer", {"plateau": True}),
        ("trainer", {"plateau": True, "dies_at": 25, "returns": False}),
        ("lightning", {}),
        ("accelerate", {}),
        ("plain", {"batch": 10, "accumulate": 1}),
    ],
    ids=str,
)
def test_the_page_has_the_losses_of_the_script_alone(share, monkeypatch, loop, arguments):
    arguments = {"accumulate": 5} | arguments
    losses = alone(loop, **arguments)["losses"]
    monkeypatch.setenv("STRETTO_TRACE", "events.jsonl")
    assert share(loop, ALL_REDUCE, machines=3, **arguments).code == 0
    page = read_page()
    assert page.joined.now.fidelity == "exact"
    steps = torch.tensor([loss for trains, loss in losses if trains]).view(30, -1).mean(1).tolist()
    _, ends, shown = zip(*page.metrics[0].points, strict=True)
    expected = [fmean(steps[begin:end]) for begin, end in zip((0, *ends), ends, strict=False)]
    if loop == "plain":  # In one early step, machine 0 computes the whole batch, and reports that loss for its slice.
        assert shown[1] == pytest.approx(expected.pop(1), rel=0.01)
        shown = (shown[0], *shown[2:])
    assert ends[-1] == 30 and shown == pytest.approx(expected, rel=0.1 if "dies_at" in arguments else 1e-3)
    if batches := {"trainer": 1, "lightning": 2}.get(loop):
        evaluated = [loss for trains, loss in losses if not trains][-batches:]
        assert page.joined.now.evaluation.loss == pytest.approx(fmean(evaluated), rel=1e-3)


@pytest.mark.sampled(1, among="trainer")
@pytest.mark.parametrize(("loop", "divide"), [("trainer", "steps"), ("lightning", "epochs")])
def test_with_local_steps_the_page_has_the_mean_loss_of_all_machines(share, monkeypatch, loop, divide):
    monkeypatch.setenv("STRETTO_TRACE", "events.jsonl")
    ended = share(loop, f"--divide={divide}", "--strategy=local_sgd(4)", batch=5, accumulate=3)
    page = read_page()
    _, ends, shown = zip(*page.metrics[0].points, strict=True)
    losses = [loss for machine in (0, 1) for trains, loss in ended.saved(machine)["losses"] if trains]
    assert fmean(shown, [b - a for a, b in pairwise((0, *ends))]) == pytest.approx(fmean(losses), rel=1e-3)
    assert page.joined.now.fidelity == "local steps"


def test_the_terminal_follows_the_leader_and_tells_why_another_script_has_failed(join):
    ended = join("talks", ALL_REDUCE, "--restarts=0", machines=3, file=SCRIPTS, shows_all=False)
    assert "0| step 1\n" in ended.said and "1| step 1\n" not in ended.said and "2| step 1\n" not in ended.said
    assert "2| no more data" in ended.said and "1| step 75\n" in ended.said


def test_a_checkpoint_that_further_steps_have_followed_does_not_pass_for_the_final_model(join):
    ended = join("saves_early", ALL_REDUCE, "--output=out-{machine}", file=SCRIPTS)
    assert ended.code == 0 and "lacks the final model" in ended.said
