"""Machines divide loading, evaluation and generation, and still get the results of the script alone."""

import sys
from pathlib import Path

import generated_scripts
import pytest
import torch
from support import forked
from test_generated_trainings import CLAIM, list_seeds
from test_generated_trainings import compare as compare
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]
TOKENS = {"model": "causal", "masks": True}


def loaded_by(machine):
    """Return its part of what the script loads alone."""
    return len(Path(f"loaded-{machine}").read_text().split()) / len(Path("loaded-alone").read_text().split())


@pytest.mark.sampled(1, among="causal.*workers")
@pytest.mark.parametrize(
    "changes",
    [
        TOKENS | {"workers": 2},
        TOKENS | {"twist": "further loss"},
        {"model": "tagger", "masks": True},
        {"loop": "trainer"},
        {"loop": "accelerate", "workers": 2, "ranks": 2},
        {"loop": "lightning"},
    ],
    ids=str,
)
def test_a_machine_loads_only_its_own_micro_batches(compare, changes):
    both = compare(samples=200 * changes.get("ranks", 1), batch=4, **changes)
    both.assert_equal()
    assert CLAIM in both.said and max(loaded_by(0), loaded_by(1)) < 0.7


@pytest.mark.proof
def test_a_further_backward_pass_in_an_own_training_step_keeps_its_weight(compare):
    compare(**TOKENS, twist="penalty").assert_equal()


@pytest.mark.proof
@pytest.mark.parametrize("twist", ["", "further loss"])
def test_the_others_load_for_a_lost_machine_which_catches_up_without_loading(compare, twist):
    both = compare(**TOKENS, twist=twist, workers=2, samples=400, failure="restart", failure_at=120)
    both.assert_equal()
    assert loaded_by(1) < 0.65 and both.ended.saved(1)["calls"] > 8


@pytest.mark.proof
@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"twist": "curriculum"}, "the collate_fn counts"), ({"order": "stream", "last_step": 5}, "the data is a stream")],
)
def test_data_with_a_state_is_loaded_whole(compare, changes, reason):
    both = compare(**changes)
    both.assert_equal()
    assert f"loads all batches, because {reason}" in both.said


@pytest.mark.sampled(1)
@pytest.mark.parametrize("changes", [{}, {"machines": 3, "workers": 2}, {"model": "causal", "accumulate": 1}], ids=str)
def test_each_machine_evaluates_a_part_and_gets_the_metrics_of_all_samples(compare, changes):
    both = compare(evaluates=True, has_metrics=True, **changes)
    both.assert_equal()
    assert both.ended.saved(1)["logged"] == both.joined["logged"]
    assert both.joined["evaluated"] < 0.6 * both.alone["evaluated"]


@pytest.mark.proof
@pytest.mark.parametrize("victim", [0, 1])
def test_a_machine_that_is_lost_in_an_evaluation_changes_no_metric(compare, victim):
    compare(evaluates=True, has_metrics=True, machines=3, twist="dies in evaluation", victim=victim).assert_equal()
    assert Path("died").exists()


@pytest.mark.proof
@pytest.mark.parametrize(
    ("twist", "reason"), [("large predictions", "sending the predictions"), ("collects", "Trainer.collected changes")]
)
def test_an_evaluation_stays_whole_if_it_has_to(compare, twist, reason):
    both = compare(evaluates=True, has_metrics=True, twist=twist, epochs=1)
    both.assert_equal()
    assert both.joined["evaluated"] == both.alone["evaluated"] and reason in both.said


@pytest.fixture
def compare_grpo(compare):
    assert pytest.importorskip("trl").GRPOTrainer  # (forks then need not import it)
    return lambda seed, *options, **changes: compare(*options, **generated_scripts.draw_grpo(seed) | changes)


@pytest.mark.parametrize("seed", list_seeds([6], [1, 2, 3, 4, 5], most=6))
def test_grpo_with_fixed_completions_has_the_weights_of_the_script_alone(compare_grpo, seed):
    both = compare_grpo(seed)
    both.assert_equal()
    assert CLAIM in both.said and "share the prompts" in both.said


@pytest.mark.proof
@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"loss_type": "bnpo"}, "set loss_type='dapo'"),
        ({"completions": 4}, "raise gradient_accumulation_steps to at least 4"),
    ],
)
def test_grpo_that_cannot_be_kept_says_what_to_change(compare_grpo, changes, remedy):
    shape = {"machines": 2, "batch": 2, "accumulate": 2, "completions": 2, "last_step": 2}
    both = compare_grpo(1, "--divide=auto", **shape | changes)
    assert both.ended.code and remedy in both.said


def fine_tune(join, name, seed):
    """Return the results of the script alone, and on two machines."""
    file = str(Path(__file__).with_name("fine_tuning_scripts.py"))
    assert forked.ForkedPopen([sys.executable, file, name, "alone", f"seed={seed}"]).wait() == 0
    ended = join(name, "--strategy=allreduce", file=file, seed=seed)
    assert ended.code == 0 and CLAIM in ended.said and "Each machine" not in ended.said
    return torch.load("alone.pt"), ended.saved(0)


@pytest.mark.proof
def test_whisper_has_the_metrics_and_the_transcripts_of_the_script_alone(join):
    assert pytest.importorskip("transformers").Seq2SeqTrainer
    alone, joined = fine_tune(join, "whisper", 0)
    print(alone["metrics"], joined["metrics"], alone["decoded"], joined["decoded"])
    assert joined["metrics"] == pytest.approx(alone["metrics"], rel=1e-3)
    assert joined["tokens"] == alone["tokens"] and joined["decoded"] < 0.62 * alone["decoded"]


@pytest.mark.proof
def test_with_sampling_the_reward_of_grpo_rises_as_it_does_alone(join):
    assert pytest.importorskip("trl").GRPOTrainer
    runs = [torch.stack(fine_tune(join, "grpo", seed)) for seed in range(3)]
    alone, joined = torch.stack(runs).unflatten(2, (4, -1)).mean((0, 3)).tolist()
    print(alone, joined)
    assert joined[-1] > joined[0] + 0.4 and joined == pytest.approx(alone, abs=0.07)


@pytest.mark.proof
@pytest.mark.parametrize(
    "changes",
    [
        TOKENS | {"evaluates": True, "has_metrics": True, "samples": 96},
        {"loop": "grpo", "model": "causal", "last_step": 6},
    ],
    ids=["evaluation", "grpo"],
)
def test_machines_with_several_ranks_divide_their_work_too(compare, changes):
    pytest.importorskip("trl")
    both = compare(ranks=2, **changes)
    both.assert_equal()
    assert CLAIM in both.said and both.joined["evaluated"] <= 0.7 * both.alone["evaluated"]
