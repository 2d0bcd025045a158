"""The default uses one machine if that is faster, calls the others back when they help, and survives its loss."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import groupby

import pytest
from joined_clusters import FAR, NEAR, run
from test_shared_steps_faults import PLAIN, TRAINER, missed_steps, said

from stretto.simulation import Fault
from stretto.simulation.joined.shared_samples import ONE_MACHINE, UNDIVIDED, count_samples
from stretto.simulation.joined.training import ROUNDING, ToyTraining

pytestmark = pytest.mark.slow

LONG = 100_000
NO_QUICKER = replace(PLAIN, least_work=1.0, times_slice=False)
"""Only slices show that they take as long as their batch."""
LARGE = replace(PLAIN, is_probed=True)


def by_default(shared, seconds=(0.2, 0.2), steps=100, planned=None):
    """``seconds``: of a whole step on each machine. The run believes that it makes the ``planned`` steps."""
    shared = replace(shared, divide="auto", may_train_alone=True, planned_steps=steps if planned is None else planned)
    return ToyTraining(shares=(0,) * len(seconds), batches=(steps,) * len(seconds), step_seconds=seconds, shared=shared)


def jam(start, seconds, milliseconds=200):
    return Fault(start, "jam", (0,), seconds, pieces=milliseconds)


def phase_of(state):
    use = state.use
    phases = {
        "apart": use.is_apart,
        "calling": use.calls_spares,
        "replacing": use.trainer is not None and not use.has_trained,
        "alone": use.trainer is not None,
        "chosen": use.chosen is not None,
        "timing": use.needs_timing,
        "local steps": state.all_reduce.until is not None,
    }
    return next((name for name, applies in phases.items() if applies), "shared")


def watch(cluster):
    """Return the snapshots of the machine that has been there longest."""
    snapshots = cluster.observer.snapshots
    return max(([x for x in snapshots if x.name == name] for name in sorted({x.name for x in snapshots})), key=len)


def phases(cluster):
    assert cluster.outcome == "ended"
    return [phase for phase, _ in groupby(phase_of(x.state) for x in watch(cluster))]


def trainer_of(cluster):
    return watch(cluster)[-1].state.use.trainer


def assert_exact(cluster):
    """The simulator checks such a claim against the weights and the optimizer state of each step."""
    text = said(cluster)
    assert (ONE_MACHINE in text or UNDIVIDED in text) and "not quite" not in text, text
    final = next(command for command in cluster.observer.commands if command.exit_code == 0)
    assert (count_samples(cluster.observer, cluster.observer.training.shared, final.weights[0] > ROUNDING) == 1).all()


# The choice


@pytest.mark.parametrize(
    ("training", "seed"),
    [
        (by_default(PLAIN, steps=200, planned=LONG), FAR),
        (by_default(PLAIN, steps=200, planned=0), FAR),
        (by_default(LARGE, steps=200, planned=LONG), FAR),
        (by_default(NO_QUICKER, steps=200, planned=LONG), NEAR),
    ],
    ids=["slow link", "unknown length", "large model", "slices that are no quicker"],
)
def test_where_sharing_loses_the_run_takes_about_as_long_as_one_machine(training, seed):
    cluster = run(training, seed=seed)
    assert phases(cluster)[-1] == "alone"
    assert cluster.clock.now <= 1.05 * 200 * 0.2 + 10
    assert_exact(cluster)


def test_a_large_model_on_a_slow_link_makes_no_all_reduce():
    cluster = run(by_default(LARGE, steps=20, planned=LONG), seed=FAR)
    assert phases(cluster) == ["shared", "apart", "alone"] and not watch(cluster)[-1].state.all_reduce.step


def test_a_short_trial_stays_on_one_machine():
    assert phases(run(by_default(PLAIN, steps=30))) == ["shared", "apart", "alone"]


@pytest.mark.parametrize("read_ahead", [2, 32])
def test_a_fast_link_stays_shared(read_ahead):
    cluster = run(by_default(replace(PLAIN, read_ahead=read_ahead), steps=75, planned=LONG))
    assert phases(cluster) == ["shared", "apart", "shared"]
    assert_exact(cluster)


def test_the_faster_machine_is_chosen():
    assert trainer_of(run(by_default(NO_QUICKER, (0.4, 0.2), steps=50, planned=LONG))) == 1


def test_a_slow_leader_does_not_train_alone_because_a_restarted_machine_is_fast():
    training = by_default(PLAIN, (1.0, 0.4), steps=90, planned=LONG)
    assert "alone" not in phases(run(training, Fault(13.0, "crash", (1,))))


def test_a_crashed_script_starts_again_before_the_choice():
    assert trainer_of(run(by_default(TRAINER, (2.0, 0.2), steps=64, planned=LONG), Fault(4.8, "crash", (1,)))) == 1


def test_local_steps_that_lose_end_in_one_machine():
    seen = phases(run(by_default(TRAINER, steps=200, planned=LONG), jam(3, 1000), jam(12, 1000, 900)))
    assert "local steps" in seen and seen[-1] == "alone"


# The spares come back


def test_a_recovered_link_brings_the_spares_back():
    cluster = run(by_default(PLAIN, (1.0, 1.0), steps=200, planned=LONG), jam(0, 30, 400))
    assert phases(cluster)[-3:] == ["alone", "calling", "shared"]
    assert_exact(cluster)


FEW_GAINS = by_default(replace(TRAINER, fastest=False), (0.3, 6.0), steps=200, planned=LONG)
MORE_MACHINES = (Fault(35.0, "add", (0,)),)
"""The second machine is too slow to help, but the third is like the first."""


@pytest.mark.parametrize(
    ("training", "faults"),
    [
        (FEW_GAINS, MORE_MACHINES),
        (by_default(NO_QUICKER, steps=170, planned=LONG), [Fault(16.0, "slow", (0,), pieces=5)]),
    ],
    ids=["added machine", "slower trainer"],
)
def test_a_change_of_the_machines_brings_the_spares_back(training, faults):
    cluster = run(training, *faults)
    assert "alone calling shared" in " ".join(phases(cluster))
    assert_exact(cluster)


# Losses

STORIES = {
    "slow slices": (by_default(NO_QUICKER, steps=60, planned=LONG), (), NEAR),
    "slow link": (by_default(LARGE, (0.2,) * 3, steps=60, planned=LONG), (), FAR),
    "added machine": (FEW_GAINS, MORE_MACHINES, NEAR),
    "second loss": (by_default(LARGE, (0.2,) * 3, steps=60, planned=LONG), (Fault(9.0, "crash", (0,)),), FAR),
}


@cache
def find_time(story, phase):
    training, faults, seed = STORIES[story]
    snapshots = watch(run(training, *faults, seed=seed))
    return next(x.time for x in snapshots if phase_of(x.state) == phase and x.state.has_begun) + 0.05


@pytest.mark.parametrize("kind", ["kill", "crash", "leave"])
@pytest.mark.parametrize(
    ("story", "phase"),
    [
        ("slow link", "apart"),
        ("slow link", "alone"),
        ("added machine", "alone"),
        ("added machine", "calling"),
        ("second loss", "replacing"),
    ],
)
def test_the_final_weights_have_each_sample_once_after_the_trainer_is_lost(story, phase, kind):
    training, faults, seed = STORIES[story]
    assert_exact(run(training, *faults, Fault(find_time(story, phase), kind, (0,)), seed=seed))


@pytest.mark.parametrize("phase", ["apart", "chosen"])
def test_a_loss_before_the_handover_costs_only_the_slices_that_were_loaded(phase):
    training, _, seed = STORIES["slow slices"]
    cluster = run(training, Fault(find_time("slow slices", phase), "kill", (0,)), seed=seed)
    assert cluster.outcome == "ended" and missed_steps(cluster) <= PLAIN.read_ahead + 2


@pytest.mark.parametrize("fault", [Fault(5.0, "kill", (0,)), Fault(4.2, "trip", (0,), pieces=2)], ids=["kill", "crash"])
def test_another_script_sends_its_weights_if_the_first_one_is_lost_when_sharing_begins(fault):
    cluster = run(by_default(LARGE, (0.25, 0.25), steps=25, planned=1500), fault, seed=FAR, epochs=3)
    assert "apart" in phases(cluster)


def test_no_spare_trains_on_from_old_weights_after_the_trainer_has_diverged():
    faults = Fault(8.0, "slow", (0,), pieces=8), Fault(9.0, "nan", (0,))
    seen = phases(run(by_default(LARGE, steps=140, planned=LONG), *faults, seed=FAR))
    assert seen[-2:] == ["calling", "alone"]
