"""Machines that take turns train each batch once, or say what they have missed. The simulator checks their lines."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from joined_clusters import run
from test_shared_steps_faults import said
from test_training_alone import jam, watch
from turn_trainings import TRAINER, by_default, count_batches, forced, history, last_state

from stretto.hooks.step.work import StepWork
from stretto.simulation import Fault, InvariantError
from stretto.simulation.faults import JOINED_SECONDS, draw_joined_faults
from stretto.simulation.joined import step_loop
from stretto.simulation.joined.disk import ToyDisk
from stretto.simulation.joined.training import draw_training_with_turns

SLOW_LINK = jam(0, 1000, 300)


def test_unequal_machines_train_each_batch_once():
    cluster = run(forced(0.5, 1.0, steps=29), epochs=2)
    assert history(cluster) == [(1, 1), (2, 1)] and set(count_batches(cluster)) == {1}
    assert "have made 58 steps, and have missed no sample" in said(cluster)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["kill", "crash", "leave"])
def test_a_lost_machine_costs_a_few_batches_which_are_counted(kind):
    cluster = run(forced(0.5, 0.5, 0.5), Fault(5.0, kind, (1,)))
    missed = sum(count_batches(cluster) == 0)
    assert 0 < missed <= 3 and f"missed about {12 * missed} samples" in said(cluster)
    assert "fewer and larger updates; also, step" in said(cluster)


@pytest.mark.slow
def test_a_restarted_script_and_a_newcomer_get_turns():
    cluster = run(forced(0.5, 0.5, steps=150), Fault(3.0, "crash", (1,)), Fault(8.0, "add", (0,)))
    assert history(cluster)[-1] == (1, 1, 1)


@pytest.mark.slow
@pytest.mark.parametrize("make", [forced, by_default])
def test_a_machine_that_is_added_to_a_single_one_gets_turns(make):
    cluster = run(make(0.5, steps=120), Fault(5.0, "add", (0,)))
    assert history(cluster) == ["one", (1, 1)] and set(count_batches(cluster)) == {1}


@pytest.mark.slow
def test_the_interval_of_local_steps_counts_the_updates_of_the_fastest_machine():
    cluster = run(forced(0.25, 1.05, steps=200), jam(0, 1000, 400))
    state = last_state(cluster)
    assert history(cluster)[-1] == (4, 1) and set(count_batches(cluster)) == {1}
    assert state.all_reduce.until and not state.all_reduce.returns
    intervals = state.intervals - next(x.state.intervals for x in watch(cluster) if x.state.global_step > 100)
    assert intervals >= 3 and "--divide turns --strategy" in said(cluster)


@pytest.mark.slow
def test_a_loss_during_local_steps_costs_at_most_an_interval_of_that_machine():
    cluster = run(forced(0.5, 0.5, 0.5, steps=200), SLOW_LINK, Fault(36.0, "kill", (2,)))
    state = last_state(cluster)
    assert state.all_reduce.until and 0 < sum(count_batches(cluster) == 0) <= state.sharing.missed + 0.01 <= 32


@pytest.mark.slow
@pytest.mark.parametrize("machines", [1, 2, 3, 4])
@pytest.mark.parametrize("step", [21, 22, 23])
def test_any_number_of_machines_resume_anywhere_in_a_cycle(monkeypatch, step, machines):
    monkeypatch.setattr(ToyDisk, "_is_due", lambda _, state: state.global_step == step)
    monkeypatch.setattr(step_loop.StepLoop, "_save", lambda _: None)
    training = forced(0.5, 0.5, 0.5, steps=45, recipe=TRAINER)
    cluster = run(training, Fault(7.0, "blackout", (0,)), saves_every=step, resumes_with=machines)
    assert f"continues from its saved state, after step {step}" in said(cluster)
    sharing = last_state(cluster).sharing
    assert len(sharing.assignments[-1].workers) == machines
    assert sum(count_batches(cluster) == 0) == pytest.approx(sharing.missed) and sharing.missed <= 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "planted", "finding"),
    [
        (StepWork, "summed_steps", 1, "wrong factor"),
        (step_loop, "find_turn", lambda x, _, *rest, find=step_loop.find_turn: find(x, 0, *rest), "wrong factor"),
    ],
    ids=["sum of two turns", "same turns"],
)
def test_a_planted_fault_is_found(monkeypatch, owner, name, planted, finding):
    monkeypatch.setattr(owner, name, planted)
    with pytest.raises(InvariantError, match=finding):
        run(forced(0.5, 1.0, steps=20), shares=(2, 1))


@pytest.mark.proof
@pytest.mark.parametrize("seed", range(30))
def test_storms_on_a_slow_link_violate_no_guarantee(seed):
    rng = random.Random(seed)
    size = rng.randint(2, 3)
    training = replace(draw_training_with_turns(rng, size, JOINED_SECONDS), batches=(30 * size,) * size, epochs=3)
    later = [replace(x, time=x.time + 30) for x in draw_joined_faults(rng, "storm", size) if x.kind != "late"]
    run(training, jam(0, rng.choice((35, 80))), *later)
