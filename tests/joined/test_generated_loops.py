"""A sliced loop prints numbers of the right size, and "It matches" is said only of the script's own model."""

import os
import re
import sys
from dataclasses import replace
from pathlib import Path

import generated_loops
import pytest
import torch
from support import forked, scripted_policy
from test_generated_trainings import list_seeds
from test_joined_runs import join as join

pytestmark = [pytest.mark.network, pytest.mark.slow]


@pytest.fixture
def check(join, monkeypatch):
    """The run is the default one, but never leaves its slices for being slow."""
    scripted_policy.share_if_possible(monkeypatch)

    def run(seed=0, **changes):
        print(loop := replace(generated_loops.draw(seed), **changes))
        file = generated_loops.__file__
        words = [sys.executable, file, str(seed), "alone", *(f"{name}={x!r}" for name, x in changes.items())]
        assert forked.ForkedPopen(words).wait() == 0
        ended = join(str(seed), chooses=True, file=file, **changes | {"machines": loop.machines})
        assert ended.code == 0
        alone, joined = (
            torch.load("alone.pt"),
            ended.saved(re.search(r"the result is that of machine (\d)", ended.said)[1]),
        )
        is_harmless = set(loop.habits) <= set(generated_loops.HARMLESS)
        if is_harmless:
            assert "slice each batch" in ended.said
            may_lose_nan = loop.failure and any(habit.startswith("skips") for habit in loop.habits)
            assert "It matches" in ended.said or (may_lose_nan and "of its samples" in ended.said)
            assert loop.failure or joined["rows"] < alone["rows"]
        if "It matches" in ended.said:
            assert (joined["weights"] - alone["weights"]).abs().max() < 1e-4
            for printed, true in zip(joined["printed"], alone["printed"], strict=True):
                assert printed["samples"] == true["samples"]
                assert printed["evaluated"] == pytest.approx(true["evaluated"], rel=1e-4)
                assert printed["loss"] == pytest.approx(true["loss"], rel=0.05)
                assert printed["accuracy"] == pytest.approx(true["accuracy"], abs=0.2)
                if "unless the loop decides" not in ended.said:
                    assert printed == pytest.approx(true, rel=1e-4)
        return ended.said

    return run


@pytest.mark.parametrize("seed", list_seeds([10, 35], [1, 2, 4, 12, 23, 25, 46, 48]))
def test_a_loop_prints_and_trains_as_it_does_alone_or_gets_no_claim(check, seed, record_property):
    said = check(seed)
    record_property("outcome", ("slice each batch" in said, "It matches" in said, "unless the loop" in said))


@pytest.mark.parametrize("seed", list_seeds([1, 2], [3, 4, 5, 6, 7, 8]))
def test_without_options_a_loop_ends_with_its_own_weights_decisions_metrics_and_files_or_fails(
    join, monkeypatch, seed, record_property
):
    """Only the metrics of a step in which a machine was lost may be estimates, and the result line then says so."""
    scripted_policy.share_if_possible(monkeypatch)
    changes = generated_loops.draw_deciding(seed)
    print(loop := replace(generated_loops.draw(seed), **changes))
    file = generated_loops.__file__
    words = [sys.executable, file, str(seed), "alone", *(f"{name}={x!r}" for name, x in changes.items())]
    assert forked.ForkedPopen(words).wait() == 0
    ended = join(str(seed), "--output=out-{machine}", chooses=True, file=file, **changes | {"machines": loop.machines})
    has_estimates = "unless the loop decides" in ended.said
    outcome = "fails" if ended.code else "alone" if "the script running alone" in ended.said else "shared"
    record_property("outcome", outcome + " with estimates" * has_estimates)
    assert loop.failure or not (ended.code or has_estimates)
    if ended.code:
        return
    assert "It matches" in ended.said
    machine = re.search(r"the result is that of machine (\d)", ended.said)[1]
    alone, joined = torch.load("alone.pt"), ended.saved(machine)
    tolerance = 0.05 if has_estimates else 1e-4
    assert joined["printed"] == [pytest.approx(one, rel=tolerance, abs=tolerance / 10) for one in alone["printed"]]
    torch.testing.assert_close(joined["weights"], alone["weights"], rtol=0, atol=1e-4)
    assert sorted(os.listdir(f"out-{machine}")) == sorted(os.listdir("out-alone"))
    assert Path(f"out-{machine}/epochs.txt").read_text() == Path("out-alone/epochs.txt").read_text()
    if "best" in loop.decisions and not has_estimates:
        best, true = (torch.load(f"out-{name}/best.pt") for name in (machine, "alone"))
        torch.testing.assert_close(best, true, rtol=0, atol=1e-4)


def test_all_machines_skip_the_batch_that_one_skips_and_evaluate_all_samples(check):
    check(habits=("skips", "evaluates on its loader"), workers=2)


def test_a_tensor_that_each_machine_has_made_of_its_own_slices_makes_one_machine_begin_again(check):
    said = check(habits=("prior",), samples=198)
    assert "differs by machine" in said and "It matches the script running alone" in said


def test_a_guard_that_begins_after_the_test_also_holds_for_all_machines(check):
    said = check(habits=("begins to skip",))
    assert "slice each batch" in said and "It matches" in said


@pytest.mark.parametrize(
    "seed",
    [1071, 1040, 2008, 3021],
    ids=["a skip beside a loss", "a replayed table", "weights that add up to the size", "a skip after a restart"],
)
def test_these_coincidences_lead_to_no_false_claim(check, seed):
    check(seed)
