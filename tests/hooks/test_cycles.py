"""In any cycle, each batch has one machine, and all machines update together."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from stretto.hooks.shared.assignments import Assignment
from stretto.hooks.shared.cycles import find_cycle, find_turn, find_turn_in_order

TURNS = st.lists(st.integers(0, 4), min_size=2, max_size=6).filter(lambda x: sum(map(bool, x)) > 1).map(tuple)
ASSIGNMENTS = st.builds(Assignment.of_turns, st.integers(1, 50), TURNS)
STEPS = st.integers(50, 10**7)


def check_cycle(cycle, by_machine):
    assert sorted(turn.batch for own in by_machine for turn in own if turn.batch) == list(cycle)
    [updates] = {tuple(turn.has_update for turn in own) for own in by_machine}
    assert sum(updates) == 1
    for own in by_machine:
        computes = [turn.batch is not None for turn in own]
        assert not any(computes[updates.index(True) + 1 :])
        assert [turn.earlier for turn in own] == [sum(computes[:place]) for place in range(len(cycle))]
        assert {(turn.own, turn.length) for turn in own} == {(sum(computes), len(cycle))}


@given(ASSIGNMENTS, STEPS, st.data())
def test_each_batch_is_trained_once_before_the_update_wherever_an_epoch_cuts_the_cycle(assignment, step, data):
    whole = find_cycle(assignment, step)
    first = data.draw(st.sampled_from(whole))
    cycle = range(first, data.draw(st.integers(first + 1, whole.stop)))
    with_newcomer = range(len(assignment.turns) + 1)
    check_cycle(cycle, [[find_turn(assignment, machine, at, cycle) for at in cycle] for machine in with_newcomer])


@given(ASSIGNMENTS, STEPS)
def test_each_batch_is_trained_once_if_the_batches_stay_in_their_steps(assignment, step):
    cycle = find_cycle(assignment, step)
    machines = range(len(assignment.turns))
    check_cycle(cycle, [[find_turn_in_order(assignment, machine, at) for at in cycle] for machine in machines])


@given(ASSIGNMENTS, STEPS)
def test_a_whole_cycle_gives_each_machine_its_turns(assignment, step):
    cycle = find_cycle(assignment, step)
    assert step in cycle and assignment.round_up(step + 1) == cycle.stop
    assert all(find_turn(assignment, m, step, cycle).own == count for m, count in enumerate(assignment.turns))


@pytest.mark.parametrize("machines", [2, 3, 4, 8])
def test_equal_machines_update_in_every_fourth_step_as_often_as_in_the_others(machines):
    assignment = Assignment.of_turns(3, (1,) * machines)
    steps = range(3, 3 + 400 * machines)
    updates = Counter(at % 4 for at in steps if find_turn(assignment, 0, at, find_cycle(assignment, at)).has_update)
    assert list(updates.values()) == pytest.approx([100] * 4, rel=0.1)
