"""The default takes the least rounding that costs little time, and local steps only on a link that is far too slow."""

import pytest

from stretto.joined.protocol.sharing import Timing
from stretto.joined.protocol.sync.choosing import LOCAL_STEPS, AllReduceCosts, can_return, choose_first, review

SIZES = {32: 84_000_000, 8: 24_000_000, 4: 13_800_000}
"""Those of a LoRA with 21 M weights."""
DELAY = 0.005


def link(megabits):
    return AllReduceCosts(SIZES, 3 * DELAY + 0.003, megabits * 1e6 / 8)


def settle(bits, links, computing=lambda step: 1.0):
    """Return the bits that a run goes through, with one of these links in each step."""
    history = [bits]
    timings = []
    for step, megabits in enumerate(links):
        timings.append(Timing(link(megabits).seconds(bits), {0: computing(step), 1: 0.5}))
        if (bits := review(timings[-15:], bits, SIZES, DELAY)) != history[-1]:
            history.append(bits)
            timings.clear()
        if bits == LOCAL_STEPS:
            break
    return history


@pytest.mark.parametrize("first", [32, 8, 4])
@pytest.mark.parametrize(("megabits", "bits"), [(20_000, 32), (3000, 8), (1000, 4), (250, 4), (150, LOCAL_STEPS)])
def test_the_link_decides_wherever_a_run_begins(first, megabits, bits):
    history = settle(first, [megabits] * 60)
    assert history[-1] == bits and history == sorted(history, reverse=first > bits)


def test_two_slow_exchanges_in_a_row_change_nothing():
    assert settle(32, ([10, 10] + [20_000] * 6) * 8) == [32]


def test_steps_that_compile_or_evaluate_do_not_make_a_slow_link_look_fast():
    assert settle(4, [300] * 60, lambda step: 100.0 if step % 5 < 2 else 1.0) == [4]


def test_a_slow_link_gets_no_uncompressed_gradients_at_the_start():
    assert [choose_first(link(megabits)) for megabits in (100, 500, 5000)] == [4, 4, 32]


def test_local_steps_end_only_if_the_all_reduce_would_clearly_last():
    assert [can_return(link(megabits), 1.0) for megabits in (150, 250, 500)] == [False, False, True]


@pytest.mark.parametrize(("stall", "bits"), [(2.0, 4), (0.05, LOCAL_STEPS)])
def test_the_short_steps_between_the_stalls_of_a_loader_cause_no_local_steps(stall, bits):
    timings = [Timing(0.08, {0: 0.05 if step % 8 else stall}) for step in range(1, 40)]
    assert min(review(timings[:count][-15:], 4, SIZES, DELAY) for count in range(40)) == bits


@pytest.mark.parametrize(("first_step", "bits"), [(0.13, LOCAL_STEPS), (2.0, 4)])
def test_three_timings_end_an_all_reduce_that_takes_longer_than_the_steps_unless_one_has_stalled(first_step, bits):
    timings = [Timing(0.18, {0: seconds}) for seconds in (first_step, 0.13, 0.13)]
    assert review(timings, 4, SIZES, DELAY) == bits
