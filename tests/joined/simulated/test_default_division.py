"""The default keeps the script's training, unless sharing it fails, or another model saves much time."""

from dataclasses import replace

import pytest
from joined_clusters import FAR, run
from test_shared_steps_faults import PLAIN, TRAINER, missed_steps, said, sharing

from stretto.simulation import Fault, InvariantError
from stretto.simulation.joined.shared_samples import ONE_MACHINE
from stretto.simulation.joined.step_loop import StepLoop

pytestmark = pytest.mark.slow


def by_default(shared, planned_steps, steps=24, machines=2):
    return sharing(machines, replace(shared, divide="auto", planned_steps=planned_steps), steps, strategy=None)


@pytest.mark.parametrize("planned_steps", [24, 0], ids=["known length", "unknown length"])
def test_a_slow_link_that_costs_only_seconds_changes_nothing(planned_steps):
    text = said(run(by_default(PLAIN, planned_steps), seed=FAR))
    assert ONE_MACHINE in text and "from step" not in text


def test_a_long_training_on_a_fast_link_shares_its_steps():
    assert "have shared 24 steps" in said(run(by_default(PLAIN, 100_000)))


@pytest.mark.parametrize(
    "training", [by_default(PLAIN, 1000), by_default(TRAINER, 100_000)], ids=["few steps", "micro-batches"]
)
def test_long_trainings_on_a_slow_link_keep_their_steps(training):
    assert "they made local steps" in said(run(training, seed=FAR))


def fail_in_step(monkeypatch, failing):
    train = StepLoop._train

    def fail(loop, step):
        if step == failing and not loop._command.disabled_shortcuts:
            yield 0.1
            loop._command.end(1)
        yield from train(loop, step)

    monkeypatch.setattr(StepLoop, "_train", fail)


@pytest.mark.parametrize(
    "faults", [(), (Fault(1.3, "cut", (2,), 12.0),), (Fault(1.3, "add", (0,)),)], ids=["calm", "cut off", "added"]
)
def test_scripts_that_fail_on_their_first_slices_start_again_without_them(monkeypatch, faults):
    fail_in_step(monkeypatch, 5)
    text = said(run(by_default(PLAIN, 0, steps=40, machines=3), *faults))
    assert "slices, which may have caused" in text and "repeats its first steps" in text and "final model" in text


def test_a_later_failure_is_not_blamed_on_the_slices(monkeypatch):
    fail_in_step(monkeypatch, 12)
    assert run(by_default(PLAIN, 0), Fault(1.0, "hang", (0,), 0.1)).outcome == "all scripts failed"


def without_options(machines):
    """No script can compute the slice of another."""
    shared = replace(PLAIN, may_train_alone=True, fastest=False, recomputes=False)
    return by_default(shared, 1_000_000, steps=60, machines=machines)


@pytest.mark.parametrize("kind", ["crash", "kill", "stop"])
def test_a_step_without_all_its_samples_is_made_again(kind):
    """A machine that only pauses comes back with a script that is ahead of the run."""
    cluster = run(
        without_options(3), Fault(12.0, kind, (1,), 6.0 * (kind == "stop")), Fault(60.0, "slow", (0,), pieces=1)
    )
    assert (
        said(cluster).count("goes back to its last copy") <= 3
        and "goes back" in said(cluster)
        and ONE_MACHINE in said(cluster)
    )
    assert missed_steps(cluster) == 0


def test_a_machine_that_always_fails_in_the_same_step_ends_the_run(monkeypatch):
    train = StepLoop._train

    def fail(loop, step):
        if step == 30 and loop._command.machine == 1:
            yield 0.1
            loop._command.end(137)
        yield from train(loop, step)

    monkeypatch.setattr(StepLoop, "_train", fail)
    with pytest.raises(InvariantError, match=r"ended with ScriptFailed: .*machine 1 .* 137; step 30 .* back 3 times"):
        run(without_options(2))


def test_a_checkpoint_that_only_one_script_has_is_not_mixed_with_an_earlier_save():
    training = replace(without_options(2), saves_every=7)
    cluster = run(training, Fault(6.0, "kill", (1,)), Fault(20.0, "blackout", (1,)))
    assert "from the latest checkpoint" in said(cluster) and "missed no sample" in said(cluster)
