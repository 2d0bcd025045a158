"""The arithmetic by which machines divide a shared step."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from stretto.hooks.shared.assignments import Assignment, assign_step, fit
from stretto.hooks.shared.division_choice import choose
from stretto.hooks.shared.recipes import Recipe

SPEEDS = st.lists(st.sampled_from([0, 0.1, 1, 1, 1.7, 3]), min_size=1, max_size=9).filter(any)


def samples_of(assignment, machine, step, batches, usual, samples, batch_size):
    part = assign_step(assignment, machine, step, batches, usual)
    return [(batch, at) for batch in part.micro_batches for at in part.slice(samples, batch_size, step)]


@given(SPEEDS, st.integers(1, 12), st.integers(9, 20))
def test_each_sample_of_a_step_belongs_to_one_machine_even_if_the_step_is_short(speeds, usual, batch_size):
    assignment = Assignment(0, fit(speeds, usual, batch_size))
    for step in range(40):
        batches, samples = 1 + step % usual, 1 + step % batch_size
        found = [
            x for m in range(len(speeds)) for x in samples_of(assignment, m, step, batches, usual, samples, batch_size)
        ]
        assert sorted(found) == [(batch, at) for batch in range(batches) for at in range(samples)]


@given(SPEEDS, st.integers(1, 12), st.integers(9, 20))
def test_a_machine_has_something_in_each_step_and_its_part_on_average(speeds, batches, batch_size):
    assignment = Assignment(0, fit(speeds, batches, batch_size))
    for machine, part in enumerate(assignment.fractions):
        counts = [
            len(samples_of(assignment, machine, step, batches, batches, batch_size, batch_size)) for step in range(200)
        ]
        assert all(counts) if speeds[machine] else not any(counts)
        assert sum(counts) / (200 * batches * batch_size) == pytest.approx(part, abs=0.01)


@pytest.mark.parametrize(
    ("known", "division"),
    [
        ({"micro_batches": 4}, "batches"),
        ({"micro_batches": 4, "checkpoint": "divided"}, "epochs"),
        ({"micro_batches": 2, "slices": 2, "is_mean": True, "steps": 500}, "slices"),
        ({"slices": 8, "is_mean": True, "steps": 9000}, "slices"),
        ({"slices": 3, "is_mean": True}, "slices"),
        ({"micro_batches": 2, "slices": 8}, "batches"),
        ({"slices": 8}, "epochs"),
        ({"is_mean": True}, "epochs"),
        ({"slices": 8, "turn_obstacle": ""}, "turns"),
        ({"checkpoint": "divided", "turn_obstacle": ""}, "epochs"),
    ],
    ids=str,
)
@pytest.mark.parametrize("framework", ["Trainer", ""])
def test_the_default_shares_all_steps_that_can_be_shared(framework, known, division):
    assert choose("auto", Recipe(framework=framework, **known), 4).division == division
