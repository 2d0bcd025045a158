"""``--fastest`` keeps the script's model at first, and takes turns only while they save much time."""

from __future__ import annotations

import re

import pytest
from joined_clusters import FAR, run
from test_shared_steps_faults import said
from test_training_alone import assert_exact, trainer_of
from turn_trainings import LIGHT, UNSLICEABLE, by_default, count_batches, history, last_state

from stretto.simulation import Fault
from stretto.simulation.joined.disk import ToyDisk


@pytest.mark.slow
@pytest.mark.parametrize("recipe", [LIGHT.recipe, UNSLICEABLE])
def test_the_spares_come_back_for_equal_turns_and_the_run_says_so(recipe):
    cluster = run(by_default(10, 10, steps=130, first_turn=60, recipe=recipe))
    first = last_state(cluster).sharing.turns_since
    assert history(cluster) == ["shared", "one", (1, 1)] and first > 60
    assert f"from step {first} on, the machines take turns" in said(cluster)
    assert "a run without --fastest keeps the model" in said(cluster)


@pytest.mark.slow
@pytest.mark.parametrize(
    "training",
    [by_default(0.5, 0.5, least_work=0.0), by_default(0.5, 5, steps=150)],
    ids=["quick slices", "slow spare"],
)
def test_the_model_stays_exact_if_turns_would_gain_little(training):
    assert_exact(run(training))


@pytest.mark.slow
@pytest.mark.parametrize(("noise_scale", "batches"), [(1.0, 1), (3.0, 2), (20.0, 4)])
def test_as_many_machines_take_turns_as_the_noise_allows(noise_scale, batches):
    cluster = run(by_default(5, 5, 5, 5, steps=120, noise_scale=noise_scale))
    assert {sum(way) for way in history(cluster) if isinstance(way, tuple)} == {batches} - {1}
    assert set(count_batches(cluster)) == {1}


@pytest.mark.slow
def test_the_printed_speedup_counts_progress_and_not_steps():
    def read_speedup(noise_scale):
        text = said(run(by_default(5, 5, 5, 5, steps=400, noise_scale=noise_scale)))
        return float(re.findall(r"was about ([\d.]+) times as fast", text)[-1])

    assert read_speedup(9.0) / read_speedup(1000.0) == pytest.approx((1 + 9) / (4 + 9), abs=0.05)


@pytest.mark.slow
def test_a_slow_link_gets_turns_with_local_steps():
    state = last_state(run(by_default(0.2, 0.2, 0.2, steps=400), seed=FAR))
    assert state.sharing.has_turns and state.all_reduce.until


@pytest.mark.slow
def test_turns_that_prove_slow_end_and_the_run_takes_about_as_long_as_alone():
    cluster = run(by_default(0.5, 0.5, first_turn=4, steps=300, idle_work=1.0))
    assert history(cluster) == ["shared", (1, 1), "one"] and cluster.clock.now < 1.1 * 300 * 0.5
    assert "stop taking turns, since those save too little time" in said(cluster)


@pytest.mark.slow
def test_an_obstacle_ends_the_turns():
    cluster = run(by_default(0.5, 0.5, first_turn=4, steps=100, obstacle_at=50, least_work=0.8, read_ahead=4))
    assert history(cluster) == ["shared", (1, 1), "shared"] and set(count_batches(cluster)) == {1}
    assert "stop taking turns, since the toy has changed" in said(cluster)


@pytest.mark.slow
def test_one_long_pause_does_not_end_the_turns():
    assert history(run(by_default(0.5, 0.5, first_turn=4, steps=200), Fault(35.0, "hang", (1,), 20.0))) == [
        "shared",
        (1, 1),
    ]


@pytest.mark.slow
def test_a_machine_that_has_become_too_slow_for_turns_is_stopped():
    assert trainer_of(run(by_default(0.5, 0.5, first_turn=4, steps=180), Fault(20.0, "slow", (1,), pieces=8))) == 0


@pytest.mark.slow
def test_a_resumed_run_goes_on_with_its_turns(monkeypatch):
    monkeypatch.setattr(ToyDisk, "_is_due", lambda _, state: state.round > 0)
    cluster = run(by_default(0.5, 0.5, first_turn=4, steps=140), Fault(33.0, "blackout", (0,)))
    text = said(cluster)
    assert "its saved state" in text and "take turns" in text and " 0 ms" not in text
    assert all(x.state.sharing.has_turns for x in cluster.observer.snapshots if x.time > 33 and x.state.round)
