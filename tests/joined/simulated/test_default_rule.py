"""Without ``--fastest``, a run keeps the script's batches, steps and optimizer, and predicts before it slices."""

import math
import random
from dataclasses import replace
from itertools import groupby

import pytest
from joined_clusters import FAR, NEAR, run
from test_shared_steps_faults import said
from test_training_alone import assert_exact, jam, phases, watch
from turn_trainings import LIGHT, TRAINER, UNSLICEABLE, by_default, history

from stretto.simulation import Fault

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(12))
def test_the_default_has_no_turns_and_no_local_steps_on_any_machines_and_links(seed):
    rng = random.Random(seed)
    seconds = [rng.choice([0.05, 0.2, 0.3, 1.0]) for _ in range(rng.randint(2, 4))]
    recipe = rng.choice([LIGHT.recipe, TRAINER, UNSLICEABLE, replace(TRAINER, micro_batches=4)])
    toy = {"recipe": recipe, "least_work": rng.choice([0.0, 0.6, 1.0]), "is_probed": rng.random() < 0.5}
    jams = [jam(rng.uniform(0, 10), 1000, rng.choice([200, 900]))] * (rng.random() < 0.6)
    cluster = run(by_default(*seconds, fastest=False, **toy), *jams, seed=rng.choice([NEAR, FAR]))
    assert set(history(cluster)) <= {"shared", "one"} and "local steps" not in phases(cluster)


def draw_steady_run(seed, *, fastest):
    rng = random.Random(seed)
    step = rng.choice([0.03, 0.1, 0.3, 1.0])
    seconds = [step * rng.choice([1, 1, 1.3, 2]) for _ in range(rng.randint(2, 4))]
    recipe = rng.choice([LIGHT.recipe, LIGHT.recipe, TRAINER, replace(TRAINER, micro_batches=4)])
    toy = {"recipe": recipe, "least_work": rng.uniform(0, 1), "has_batch_norm": rng.random() < 0.3}
    training = by_default(*seconds, steps=330, first_turn=60, fastest=fastest, is_probed=True, noise=0.04, **toy)
    return replace(training, rate=math.exp(rng.uniform(-3, 3)) * 1e6 / step)


def list_choices(cluster):
    decisions = (x.state.use.decision for x in watch(cluster))
    return [chosen for chosen, _ in groupby(one.candidate for one in decisions if one.seconds)]


@pytest.mark.sampled(7)  # (an even number would never meet both values of the next line)
@pytest.mark.parametrize("fastest", [False, True])
@pytest.mark.parametrize("seed", range(40))
def test_a_steady_run_changes_its_division_at_most_once_and_once_more_with_fastest(seed, fastest):
    choices = list_choices(run(draw_steady_run(seed, fastest=fastest)))
    assert 1 <= len(list(groupby(one.way for one in choices))) <= 2 + fastest, choices
    assert fastest or (len(set(choices)) == len(choices) and not any(one.needs_permission for one in choices)), choices


@pytest.mark.parametrize(
    ("rate", "way", "bits", "speedup"), [(1e8, "steps", 32, 1.6), (6e5, "steps", 4, 1.02), (1e5, "alone", 32, 0.9)]
)
def test_the_bandwidth_decides_the_choice_and_the_time(rate, way, bits, speedup):
    cluster = run(by_default(1.2, 1.2, steps=100, fastest=False, least_work=0.0, is_probed=True), rate=rate)
    assert [(one.way, one.bits) for one in list_choices(cluster)] == [(way, bits)]
    assert cluster.clock.now < 120 / speedup


@pytest.mark.parametrize("faults", [(), (Fault(2.0, "crash", (1,)),)], ids=["calm", "crash"])
def test_batch_norm_whose_slices_cannot_be_timed_stays_whole_and_the_run_says_why(faults):
    cluster = run(by_default(0.4, 0.4, fastest=False, read_ahead=4, has_batch_norm=True, recipe=TRAINER), *faults)
    assert phases(cluster)[-1] == "alone" and "since slices would change its batch norm" in said(cluster)
    later = {one for x in watch(cluster) for one in x.state.sharing.assignments if one.start}
    assert min(one.start for one in later) == 3 and all(one.is_whole or len(one.workers) == 1 for one in later)


def test_a_later_timing_of_whole_steps_changes_nothing():
    training = by_default(0.3, 0.3, steps=330, planned_steps=700, fastest=False, least_work=0.0, is_probed=True)
    cluster = run(training, rate=4e6, shared=replace(training.shared, sends_early=True))
    assert phases(cluster)[-2:] == ["timing", "shared"]


def test_a_spare_that_would_get_no_micro_batch_is_not_called():
    training = by_default(3.0, 9.0, fastest=False, least_work=0.0, recipe=replace(TRAINER, micro_batches=2))
    assert [one.way for one in list_choices(run(training))] == ["alone"]


def test_a_quick_machine_that_replaces_a_slow_spare_is_called():
    faults = Fault(0.6, "slow", (1,), pieces=12), Fault(50.0, "kill", (1,)), Fault(55.0, "replace", (1,))
    cluster = run(by_default(0.5, 0.5, steps=340, fastest=False, least_work=0.0), *faults)
    assert [one.way for one in list_choices(cluster)] == ["alone", "steps"]


def test_a_crash_is_no_reason_for_turns():
    cluster = run(by_default(0.4, 0.4, steps=100, least_work=0.0), Fault(10.0, "crash", (1,)))
    assert set(history(cluster)) <= {"shared", "one"}


def test_a_script_that_cannot_send_early_gets_fewer_bits_before_one_machine():
    training = by_default(0.6, 0.6, steps=120, fastest=False, least_work=0.0, is_probed=True)
    assert [(one.way, one.bits) for one in list_choices(run(training, rate=2e6))] == [("steps", 8), ("steps", 4)]


def test_spares_are_named_at_once_with_what_fastest_would_gain():
    cluster = run(by_default(0.2, 0.2, 0.2, fastest=False, recipe=UNSLICEABLE))
    assert "With --fastest, a long run could be up to 2." in said(cluster) and "--resume --fastest" in said(cluster)
    assert history(cluster)[-1] == "one"
    assert history(run(by_default(0.2, 0.2, 0.2, steps=120, recipe=UNSLICEABLE)))[-1] == (1, 1, 1)


@pytest.mark.parametrize("planned_steps", [30, 100_000])
@pytest.mark.parametrize("least_work", [0.9, 1.0])
def test_batch_norm_is_not_sliced_on_trial(least_work, planned_steps):
    toy = {"least_work": least_work, "planned_steps": planned_steps, "has_batch_norm": True}
    cluster = run(by_default(0.2, 0.2, steps=30, fastest=False, **toy))
    assert phases(cluster)[-1] == "alone" and watch(cluster)[-1].state.use.is_undivided
    assert_exact(cluster)


def test_batch_norm_is_sliced_for_a_clear_gain():
    cluster = run(by_default(0.4, 0.4, fastest=False, least_work=0.5, has_batch_norm=True))
    assert phases(cluster)[-1] == "shared" and not watch(cluster)[-1].state.use.is_undivided


def test_an_added_machine_brings_no_trial_of_batch_norm():
    training = by_default(0.2, 0.2, steps=150, fastest=False, has_batch_norm=True)
    assert "calling" not in phases(run(training, Fault(8.0, "add", (0,))))


def test_a_checkpoint_beyond_the_last_copy_is_continued_if_the_other_script_fails_while_it_starts():
    """With the weights of the copy, the script that has loaded it would skip the steps in between."""
    faults = Fault(8.41, "crash", (1,)), Fault(9.92, "crash", (0,))
    cluster = run(by_default(0.5, 0.5, steps=45, fastest=False, least_work=0.0), *faults, saves_every=3)
    assert "has a checkpoint beyond the last copy" in said(cluster) and "checkpoint of step 24" in said(cluster)
    assert_exact(cluster)
