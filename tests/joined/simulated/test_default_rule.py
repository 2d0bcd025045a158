"""Without ``--fastest``, a run keeps the script's batches, steps and optimizer, and predicts before it slices."""

import random
from dataclasses import replace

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


def test_spares_are_named_at_once_with_what_fastest_would_gain():
    cluster = run(by_default(0.2, 0.2, 0.2, fastest=False, recipe=UNSLICEABLE))
    assert "With --fastest, a long run would be about 2." in said(cluster) and "--resume --fastest" in said(cluster)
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
