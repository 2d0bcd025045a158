"""A joined training has the weights and the logged losses of the script alone, or says at once what differs.

``STRETTO_TEST_SEEDS=1000:1200`` draws other trainings. With ``--junit-xml``, each case records its outcome.
"""

import os
import re
import shlex
import sys
from dataclasses import replace
from pathlib import Path

import generated_scripts
import pytest
import torch
from support import changing_link, forked, scripted_policy
from test_joined_runs import join as join

from stretto.joined.machine import driver
from stretto.joined.machine.transfers import Transfers
from stretto.joined.protocol import events

pytestmark = [pytest.mark.network, pytest.mark.slow]
CLAIM = "the model is that of one machine"
WARNING = "the model will not be that of one machine"


def list_seeds(in_ci, proofs, most=None):
    """Return the cases of a generated test, or at ``most`` so many of those that ``STRETTO_TEST_SEEDS`` names.

    Together, the fixed seeds draw each loop, habit and failure. So choose them anew when a generator changes.
    """
    if named := os.environ.get("STRETTO_TEST_SEEDS"):
        in_ci = range(*map(int, named.split(":")))[:most]
        proofs = ()
    cases = [pytest.param(seed, marks=pytest.mark.generated) for seed in in_ci]
    return cases + [pytest.param(seed, marks=[pytest.mark.generated, pytest.mark.proof]) for seed in proofs]


class Comparison:
    """One training, alone and joined."""

    def __init__(self, join, seed, options, changes):
        chooses = changes.pop("chooses", False)
        self.training = replace(generated_scripts.draw(seed), **changes)
        file = generated_scripts.__file__
        words = [sys.executable, file, str(seed), "alone", *(f"{name}={x!r}" for name, x in changes.items())]
        assert forked.ForkedPopen(words).wait() == 0
        self.alone = torch.load("alone.pt")
        self.ended = join(
            str(seed), *options, chooses=chooses, file=file, **changes | {"machines": self.training.machines}
        )
        self.said = self.ended.said
        print(self.training)

    @property
    def joined(self):
        assert self.ended.code == 0
        return self.ended.saved(re.search(r"the result is that of machine (\d)", self.said)[1])

    def assert_equal(self, rounding=0.0):
        tolerance = rounding + (0.05 if self.training.precision == "bfloat16" else 2e-4)
        assert (self.joined["update"] - self.alone["update"]).norm() <= tolerance * self.alone["update"].norm()
        assert self.joined["logged"] == pytest.approx(self.alone["logged"], rel=tolerance, abs=1e-6)
        assert WARNING not in self.said and re.search("missed no sample|one machine has made", self.said)


@pytest.fixture
def compare(join, monkeypatch):
    """The tiny models can be rounded, and get several buckets, which travel during the backward pass."""
    monkeypatch.setattr("stretto.hooks.shared.tiles._MIN_QUANTIZED_NUMEL", 64)
    monkeypatch.setattr("stretto.hooks.shared.tiles._MIN_BUCKET_NUMEL", 64)
    transformers = pytest.importorskip("transformers")
    assert transformers.Trainer and transformers.LlamaForCausalLM  # (forks then need not import these)
    pytest.importorskip("lightning")
    return lambda *options, seed=0, **changes: Comparison(join, seed, options or ["--strategy=allreduce"], changes)


def find_excuse(training, said):
    """Return what the run has said to differ, if this training gives it a reason to."""
    can_recompute = training.loop == "trainer" and not training.is_sliced
    counts_tokens = training.model == "causal" or training.accumulate == 1
    excuses = {
        "the run seems to diverge": training.failure == "nan" and not can_recompute,
        WARNING: training.failure and not can_recompute,
        "were far out of line": training.failure == "nan" and training.precision == "scaled",
        "a mean over a varying number of items": training.is_sliced and training.masks and not counts_tokens,
    }
    return next((text for text, is_allowed in excuses.items() if is_allowed and text in said), None)


@pytest.mark.parametrize("seed", list_seeds([18, 43], [1, 5, 7, 16, 27, 34, 38]))
def test_a_training_is_that_of_the_script_alone_or_says_what_differs(compare, seed, record_property):
    both = compare(seed=seed)
    excuse = find_excuse(both.training, both.said)
    record_property("outcome", excuse or "equal")
    if excuse:
        assert CLAIM not in both.said
    else:
        both.assert_equal()


@pytest.mark.parametrize("seed", list_seeds([45], [1, 2, 4, 7, 8, 18, 19, 30, 36, 47]))
def test_a_training_that_one_machine_takes_over_is_that_of_the_script_alone(compare, seed, monkeypatch):
    scripted_policy.follow(monkeypatch, lambda _: "alone")
    drawn = [generated_scripts.draw_sliced(seed), generated_scripts.draw_accumulating(seed), {"masks": False}][seed % 3]
    both = compare("--divide=auto", chooses=True, seed=seed, **drawn | {"failure": "", "epochs": 5, "last_step": 24})
    assert "trains alone" in both.said and "It matches" in both.said
    both.assert_equal()


@pytest.mark.parametrize("seed", list_seeds([17, 42], [1, 8, 23, 25, 35]))
def test_a_training_that_begins_apart_and_is_then_shared_is_that_of_the_script_alone(compare, seed, monkeypatch):
    scripted_policy.share_if_possible(monkeypatch)
    both = compare("--divide=auto", chooses=True, seed=seed, masks=False, failure="", epochs=5, last_step=24)
    both.assert_equal()


@pytest.mark.parametrize("seed", list_seeds([17, 42], [4, 6, 7, 21, 25]))
def test_a_loop_without_accumulation_keeps_its_training_by_default(compare, seed):
    both = compare("--divide=auto", seed=seed, **generated_scripts.draw_sliced(seed))
    assert "slice each batch" in both.said and "may change this run" not in both.said
    if both.training.failure and both.training.loop == "lightning" and WARNING in both.said:  # Steps lack a slice.
        assert CLAIM not in both.said
        if both.training.precision != "scaled":  # (that slice may be the one that overflows)
            assert (both.joined["update"] - both.alone["update"]).norm() <= 0.3 * both.alone["update"].norm()
    else:
        both.assert_equal()
        assert CLAIM in both.said


@pytest.mark.parametrize("seed", list_seeds([20, 45], [2, 3, 25, 32, 35]))
def test_a_loop_that_accumulates_keeps_its_training_by_default_even_if_a_machine_fails(compare, seed):
    both = compare("--divide=auto", seed=seed, **generated_scripts.draw_accumulating(seed))
    both.assert_equal()
    assert CLAIM in both.said and "share the micro-batches" in both.said


def test_a_script_with_another_loss_scale_unscales_a_short_step_like_the_others(compare):
    compare(loop="plain", precision="scaled", samples=44, twist="other scale").assert_equal()


@pytest.mark.parametrize("seed", list_seeds([5], [1, 6, 7, 14, 16, 25, 27], most=40))
def test_rounded_gradients_stay_close_to_the_script_alone(compare, seed):
    """With their full learning rates, some of the tiny models amplify any small error tenfold, also when alone."""
    bits, rounding = (4, 0.2) if seed % 2 else (8, 0.02)
    both = compare(f"--strategy=allreduce(codec=scaled_int{bits})", seed=seed, lr_factor=0.2)
    assert CLAIM not in both.said and "drifted" not in both.said
    if not find_excuse(both.training, both.said):
        both.assert_equal(rounding)
        assert f"quantized to {bits} bits in" in both.said


# With the two seeds of CI, one machine overflows in a local step.
@pytest.mark.parametrize("seed", list_seeds([4, 140549819], [1, 6, 7, 11, 18, 19, 35], most=40))
def test_after_local_steps_the_machines_all_reduce_one_model_again(compare, seed, monkeypatch):
    changing_link.fail_and_recover(monkeypatch.setattr, changing_link.CADENCES[seed % len(changing_link.CADENCES)])
    both = compare("--divide=steps", seed=seed, failure="", epochs=6, last_step=30)
    assert re.search("they make local steps.*on, they all-reduce.*were local steps", both.said, re.DOTALL)
    assert WARNING not in both.said or find_excuse(both.training, both.said)
    assert CLAIM not in both.said and "missed no sample" in both.said
    assert both.ended.has_one_model(both.training.machines)


@pytest.mark.proof
@pytest.mark.parametrize("failure_at", [4, 7, 30], ids=["rounded", "local steps", "after the return"])
def test_the_all_reduce_also_returns_if_a_script_is_lost(compare, failure_at, monkeypatch):
    changing_link.fail_and_recover(monkeypatch.setattr)
    changes = {"failure": "loss", "failure_at": failure_at, "machines": 3, "victim": 2}
    both = compare("--divide=steps", epochs=20, last_step=60, **changes)
    assert both.ended.code == 0 and Path("died").exists()
    assert re.search("they make local steps.*on, they all-reduce.*were local steps", both.said, re.DOTALL)
    assert CLAIM not in both.said and "drifted" not in both.said and both.ended.has_one_model(2)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "changes",
    [
        {"model": "causal", "masks": True, "accumulate": 1, "batch": 5},
        {"model": "causal", "masks": True, "accumulate": 2, "batch": 5, "machines": 3},
        {"model": "tagger", "masks": True, "accumulate": 1, "batch": 5},
        {"accumulate": 1, "batch": 5, "ranks": 2, "samples": 50},
        {"twist": "hard sample", "samples": 150},
        {"precision": "scaled", "failure": "restart", "epochs": 5},
        *({"loop": loop, "trains_twice": True} for loop in ("trainer", "accelerate", "lightning")),
        {"loop": "accelerate", "trains_twice": True, "order": "stream"},
        {"loop": "plain", "trains_twice": True, "order": "stream"},
        {"loop": "plain", "trains_twice": True, "optimizers": 2},
        {"loop": "accelerate", "twist": "skips"},
        {"loop": "accelerate", "twist": "saves in backward"},
        *({"loop": "accelerate", "twist": twist} for twist in ("clips early", "teacher")),
        {"loop": "accelerate", "ranks": 2, "samples": 96, "trains_twice": True},
        {"loop": "lightning", "order": "stream", "samples": 44},
        {"loop": "lightning", "twist": "scheduled accumulation"},
    ],
    ids=str,
)
def test_a_run_rightly_claims_the_model_of_one_machine(compare, changes):
    both = compare(**changes)
    both.assert_equal()
    assert CLAIM in both.said and "left out" not in both.said


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("loop", "twist"),
    [("trainer", "edits gradients"), *((loop, "") for loop in ("trainer", "accelerate", "lightning", "plain"))],
)
def test_an_early_sum_counts_unless_the_script_changes_its_gradients_afterward(compare, loop, twist, monkeypatch):
    def note(before, *arguments, begin_round=events.begin_round, **named):
        print(f"late sums: {before.all_reduce.late_sums} after step {before.all_reduce.step}", file=sys.stderr)
        return begin_round(before, *arguments, **named)

    monkeypatch.setattr(events, "begin_round", note)
    both = compare(loop=loop, twist=twist)
    both.assert_equal()
    late, steps = map(int, re.findall(r"late sums: (\d+) after step (\d+)", both.said)[-1])
    assert steps > 5 and late == (steps if twist else 0)


@pytest.mark.parametrize(("machines", "codec"), [(2, ""), (3, "(codec=scaled_int4)")])
def test_copies_that_read_each_others_memory_get_the_bits_of_machines_that_send(compare, machines, codec, monkeypatch):
    def train():
        return compare(f"--strategy=allreduce{codec}", loop="plain", machines=machines).joined["update"]

    in_memory = train()
    monkeypatch.setattr(driver, "Transfers", lambda group, memory, is_local: Transfers(group, memory, is_local=False))
    torch.testing.assert_close(train(), in_memory, rtol=0, atol=0)


@pytest.mark.proof
def test_weights_that_differ_in_a_last_bit_need_no_copy_of_the_optimizer_state(compare, monkeypatch):
    monkeypatch.delattr("stretto.joined.machine.model.Model.share")
    both = compare(twist="last bit", is_adam=True)
    torch.testing.assert_close(both.joined["update"], both.alone["update"])
    assert both.ended.has_one_model()


@pytest.mark.proof
def test_a_plain_loop_that_would_round_its_sum_many_times_gets_8_bits(compare):
    changes = {"loop": "plain", "habit": "retains graphs", "accumulate": 8, "samples": 160}
    both = compare("--strategy=allreduce(codec=scaled_int4)", **changes)
    both.assert_equal(0.05)
    assert "to 8 bits in 19 of the steps" in both.said


@pytest.mark.proof
@pytest.mark.parametrize("ranks", [1, 2])
def test_optimizers_that_take_turns_by_the_number_of_the_batch_keep_their_turns(compare, ranks):
    compare(loop="accelerate", optimizers=2, twist="turns", ranks=ranks).assert_equal()


@pytest.mark.parametrize("ranks", [1, 2])
def test_an_accelerate_loop_must_not_count_its_batches_only_if_it_has_several_ranks(compare, ranks):
    both = compare(loop="accelerate", ranks=ranks, samples=96, twist="counts batches" if ranks == 1 else "")
    both.assert_equal()
    assert CLAIM in both.said and ("or counts its own batches" in both.said) == (ranks == 2)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("failure", ["garbage", "nan"])
def test_a_machine_that_computes_wrongly_is_left_out_and_changes_nothing(compare, failure):
    both = compare(failure=failure, epochs=3)
    both.assert_equal()
    assert "machine 1 is left out" in both.said


@pytest.mark.proof
@pytest.mark.parametrize("failure", ["garbage", "nan"])
def test_where_nothing_can_be_recomputed_such_a_machine_stops_the_run(compare, failure):
    both = compare(loop="lightning", failure=failure, epochs=3)
    assert both.ended.code and "other machines than machine 1" in both.said


@pytest.mark.proof
def test_a_script_that_returns_with_other_data_is_refused(compare):
    both = compare(failure="restart", twist="other data", epochs=8)
    both.assert_equal()
    assert "differs between the run and machine 1" in both.said


@pytest.mark.proof
@pytest.mark.parametrize(
    ("loop", "twist", "name"),
    [
        *((loop, "teacher", "Own.teacher") for loop in ("trainer", "accelerate", "lightning")),
        ("trainer", "counts", "Trainer.calls"),
    ],
)
def test_state_that_changes_with_each_micro_batch_withdraws_the_claim(compare, loop, twist, name):
    said = compare(loop=loop, twist=twist, ranks=2 if loop == "accelerate" else 1).said
    assert f"{WARNING}: {name} changes" in said and CLAIM not in said


@pytest.mark.proof
def test_with_several_ranks_clipping_between_micro_batches_withdraws_the_claim(compare):
    said = compare(loop="accelerate", twist="clips early", ranks=2).said
    assert f"{WARNING}: the script clips" in said and CLAIM not in said


@pytest.mark.proof
def test_a_trainer_that_would_drop_repeated_batches_is_refused(compare):
    both = compare(twist="repeats", order="stream", last_step=5)
    assert both.ended.code and "repeats its batches" in both.said


@pytest.mark.proof
@pytest.mark.parametrize(("option", "is_refused"), [("--strategy=allreduce", True), ("--divide=auto", False)])
def test_a_machine_with_a_scaler_does_not_all_reduce_with_one_without(compare, option, is_refused):
    both = compare(option, twist="other precision")
    assert bool(both.ended.code) == is_refused and "machine 1 trains in float16" in both.said


@pytest.mark.proof
def test_with_local_steps_the_logged_loss_is_a_mean_over_the_own_tokens(compare):
    both = compare("--divide=steps", "--strategy=diloco", model="causal", masks=True, batch=1, accumulate=2, samples=9)
    first, second = sorted(both.ended.saved(machine)["logged"][0] for machine in (0, 1))
    tokens = range(1, generated_scripts.LENGTH)
    means = [(m * first + n * second) / (m + n) for m in tokens for n in tokens if m != n]
    assert pytest.approx(both.alone["logged"][0], rel=1e-5) in means


@pytest.mark.proof
def test_an_accelerate_loop_that_ends_inside_an_epoch_saves_one_model(compare):
    assert compare("--divide=auto", "--strategy=diloco", loop="accelerate", last_step=9).ended.has_one_model()


@pytest.mark.proof
def test_the_advised_options_keep_the_division(compare, monkeypatch):
    """Only a loop whose saves go unseen needs advice, as one with several ranks does."""
    monkeypatch.setattr("stretto.hooks.script.rank.UnannouncedSaves", lambda *_: None)
    changes = {"loop": "plain", "accumulate": 1, "last_step": 30}
    said = compare("--divide=steps", "--strategy=diloco", **changes).said
    again = compare(*shlex.split(re.search("name it: (.*)", said)[1]), **changes)
    assert again.ended.has_one_model() and "have shared 30 steps" in again.said


@pytest.mark.proof
def test_a_schedule_that_follows_lightnings_training_loss_withdraws_the_claim(compare):
    said = compare(loop="lightning", twist="plateau").said
    assert CLAIM not in said and "follows 'loss'" in said
