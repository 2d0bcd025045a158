"""A plain loop that accumulates by itself shares its micro-batches, and gets the weights that it has alone."""

import sys

import accumulating_scripts
import pytest
import torch
from support import forked
from test_generated_trainings import CLAIM, WARNING
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]
FILE = accumulating_scripts.__file__
EXACT = ("--strategy=allreduce", "--restarts=0")


def run_alone(loop):
    assert forked.ForkedPopen([sys.executable, FILE, loop, "alone"]).wait() == 0
    return torch.load("alone.pt")


def compare(join, loop, *, tolerance=1e-4, has_loader=False, **arguments):
    """Return what the run has said, and the fractions of the forward and backward passes on its average machine."""
    alone = run_alone(loop)
    ended = join(loop, *EXACT, file=FILE, **arguments)
    assert ended.code == 0 and CLAIM in ended.said
    saved = [ended.saved(machine) for machine in range(1 if arguments else 2)]
    for one in saved:
        torch.testing.assert_close(one["weights"], alone["weights"], atol=1e-4, rtol=0)
        assert one["printed"] == pytest.approx(alone["printed"], abs=tolerance)
    compared = {"forward": 4, "backward": 3}  # It might get slices, so its gradients are compared once.
    means = {name: sum(one[name] for one in saved) / len(saved) - compared[name] * has_loader for name in compared}
    return ended.said, *(mean / alone[name] for name, mean in means.items())


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    "loop",
    [
        "uneven_steps",
        "scaled",
        "two_models",
        "compiled",
        "rare_look",
        "validation_with_gradients",
        "saliency",
        "dropout",
        "augmenting_workers",
        "short_batches",
        "eval_mode",
        "counts_labels",
        "samples_exports_and_deletes",
        "distilled",
        "language_model",
    ],
)
def test_two_machines_compute_about_half_of_the_passes(join, loop):
    if loop == "language_model":
        pytest.importorskip("transformers")
    _, forward, backward = compare(join, loop, has_loader=loop == "augmenting_workers")
    assert forward < 0.67 and backward < 0.56


def test_batches_of_any_length_are_skipped_and_their_printed_numbers_are_close(join):
    _, forward, _ = compare(join, "padded", tolerance=0.25)
    assert forward < 0.67


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("loop", "reason"),
    [
        ("decides_by_loss", "reads the loss or an output before backward()"),
        ("hidden_state", "keeps the model's outputs"),
        ("keeps_outputs", "keeps the model's outputs"),
        ("teacher", "changes Centered.center"),
        ("hooked_features", "through a hook"),
        ("checkpointed", "checkpoints or offloads"),
        ("custom_function", "a custom Function"),
        ("compiled_loss", "compiled code"),
        ("compiled_step", "compiles more than its model"),
        ("counts_tokens", "reads more of the model's outputs"),
        ("gan", "computes all forward passes"),
    ],
)
def test_a_loop_that_needs_its_forward_passes_gets_them_and_is_told_why(join, loop, reason):
    said, forward, backward = compare(join, loop)
    assert reason in said and forward > 0.75 and backward < 0.56


@pytest.mark.sampled(1)
@pytest.mark.parametrize("loop", ["padded", "dropout", "scaled", "two_models", "decides_by_loss"])
def test_the_micro_batches_of_a_lost_machine_are_computed_in_the_same_step(join, loop):
    said, _, backward = compare(join, loop, tolerance=0.25, fails_at=31)
    assert "missed no sample" in said and backward > 0.7


def test_a_takeover_that_cannot_reproduce_its_own_pass_withdraws_the_claim(join):
    said = join("late_global_switch", *EXACT, file=FILE, fails_at=31).said
    assert "could not repeat exactly" in said and CLAIM not in said


def test_noise_does_not_depend_on_the_machine_that_computes_a_micro_batch(join):
    of_two = join("much_noise", *EXACT, file=FILE).saved(0)
    three = join("much_noise", *EXACT, file=FILE, machines=3)
    torch.testing.assert_close(three.saved(0)["weights"], of_two["weights"])
    assert CLAIM in three.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("loop", "reason"), [("follows_earlier_loss", "earlier losses"), ("clips_untrained", "no optimizer holds")]
)
def test_a_loop_that_trains_by_what_differs_among_machines_withdraws_the_claim(join, loop, reason):
    said = join(loop, *EXACT, file=FILE).said
    assert WARNING in said and reason in said and CLAIM not in said


def test_a_scheduler_that_follows_an_estimated_metric_gets_one_value_and_withdraws_the_claim(join):
    ended = join("plateau_of_training_metric", *EXACT, file=FILE)
    assert "It gets their mean" in ended.said and CLAIM not in ended.said
    assert ended.saved(0)["printed"] == ended.saved(1)["printed"] and ended.saved(0)["printed"][-1] < 0.1


@pytest.mark.proof
def test_data_workers_part_their_random_numbers_once_they_load_slices(join):
    ended = join("sliced_workers", *EXACT, file=FILE)
    assert "slice each batch" in ended.said
    first, second = (ended.saved(machine)["printed"] for machine in (0, 1))
    assert first[:2] == second[:2] and set(first[6:]).isdisjoint(second)


@pytest.mark.proof
def test_only_the_first_look_after_an_update_comes_too_late_and_says_so(join):
    alone = run_alone("looks_after_update")
    ended = join("looks_after_update", *EXACT, file=FILE)
    assert "that of the updated model" in ended.said
    for machine in (0, 1):
        assert (
            sum(abs(a - b) > 1e-4 for a, b in zip(ended.saved(machine)["printed"], alone["printed"], strict=True)) < 2
        )


def test_each_way_to_read_a_placeholder_gives_its_true_values(join):
    _, forward, _ = compare(join, "reads_in_many_ways")
    assert forward < 0.75


def test_a_loop_that_catches_an_error_of_its_backward_pass_still_clips_the_sum(join):
    compare(join, "catches_error_in_backward")
