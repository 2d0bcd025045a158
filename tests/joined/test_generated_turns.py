"""Generated trainings take turns, also with failures, and before or after another division.

Each script must keep its steps and its schedule, and read losses of the right size. Most of the trainings are linear:
their gradients do not depend on the weights. With N times the rate for N batches, those must get the very weights of
the script alone, in whatever groups the batches are trained. So each batch must count once, and with its own weight.
"""

import random
import re
from pathlib import Path
from statistics import fmean

import generated_scripts
import pytest
import torch
from support import scripted_policy
from test_generated_trainings import CLAIM, list_seeds
from test_generated_trainings import compare as compare
from test_joined_runs import join as join
from test_turns import default as default
from test_turns import linear_rate as linear_rate
from test_turns import run as run

pytestmark = [pytest.mark.network, pytest.mark.slow]


def check(both):
    training, alone = both.training, both.alone
    assert both.ended.code == 0 and "took turns" in both.said and CLAIM not in both.said
    assert not re.search("start again|drifted|save little time", both.said)
    finished = [both.ended.saved(path.stem) for path in Path().glob("?.pt")]
    has_lost_script = Path("died").exists()
    assert "stop taking turns" in both.said or len(finished) >= training.machines - has_lost_script
    for saved in finished:
        torch.testing.assert_close(saved["weights"], both.joined["weights"], rtol=0, atol=0)
        if training.is_linear or training.precision != "scaled":  # (an overflow may hold up the schedule)
            assert saved["rates"] == alone["rates"]
    assert fmean(both.joined["losses"]) == pytest.approx(fmean(alone["losses"]), rel=0.1)
    if "missed no sample" not in both.said:
        assert has_lost_script or training.order == "no loader"  # (that loop may end before its cycle's update)
        assert 0 < count_missed_steps(both) <= 2 * training.machines
    if training.is_linear:
        check_weights(both)


def count_missed_steps(both):
    if "missed no sample" in both.said:
        return 0
    steps, percent = re.search(r"(\d+) steps, and have missed .*?([\d.]+)% of the work", both.said).groups()
    return int(steps) * float(percent) / 100


def check_weights(both):
    """An epoch's gradients add up at least like random ones. That bounds the part of a missed step."""
    training = both.training
    step = (training.steps * training.epochs) ** -0.5
    # A training that ends inside a cycle gets all of that cycle's batches, or none.
    wrong_steps = count_missed_steps(both) + training.machines * (training.last_step > 0)
    tolerance = (5e-3 if training.precision == "bfloat16" else 2e-4) + 2 * step * wrong_steps**0.5
    error = (both.joined["update"] - both.alone["update"]).norm() / both.alone["update"].norm()
    assert float(error) <= tolerance


@pytest.mark.parametrize("seed", list_seeds([11, 37], [3, 7, 21, 23, 25, 27, 35, 39], most=100))
def test_named_turns_train_each_batch_once_and_save_work(compare, seed):
    rng = random.Random(f"shares {seed}")
    shares = ",".join(rng.choices("112", k=generated_scripts.draw(seed).machines))
    options = [f"--share={shares}"] * (rng.random() < 0.4)
    check(both := compare("--divide=turns", *options, seed=seed, **generated_scripts.draw_turns(seed)))
    assert len(both.joined["losses"]) == len(both.alone["losses"])
    assert both.joined["calls"] < 0.8 * both.alone["calls"] or Path("died").exists()


def test_a_scaler_steps_after_the_only_turn_of_a_short_cycle_is_lost(compare):
    shape = {"loop": "plain", "samples": 64, "batch": 1, "accumulate": 2, "precision": "scaled", "reads_losses": True}
    check(compare("--divide=turns", **shape, failure="loss", victim=0, failure_at=35))


@pytest.mark.usefixtures("default", "run")
@pytest.mark.parametrize("seed", list_seeds([12, 38], [6, 14, 16, 18, 24, 26, 28, 30, 40], most=100))
def test_fastest_changes_to_turns_and_back_and_trains_each_batch_once(compare, seed, monkeypatch):
    rng = random.Random(f"changes {seed}")
    changes = generated_scripts.draw_turns(seed)
    if changes["failure"] == "loss" and generated_scripts.draw(seed).machines == 2:  # (turns need two)
        changes["failure"] = "restart"
    has_no_slices = changes["batch"] == 1 or changes["order"] in ("stream", "no loader")
    if (rng.random() < 0.3 or has_no_slices) and changes["accumulate"] == 1:
        scripted_policy.follow(monkeypatch, lambda step: "turns" if step >= 16 else "alone")
        changes |= {"waits_from": 20, "victim": 1, "epochs": 5, "last_step": 125 if changes["last_step"] > 0 else -1}
    elif rng.random() < 0.6:
        scripted_policy.follow(monkeypatch, lambda step: "turns" if 16 <= step < 45 else "steps")
    check(compare("--fastest", seed=seed, **changes))
