"""Which contributions to an all-reduce count, and which machines are faulty."""

import math
import random
from dataclasses import replace

import pytest

from stretto.hooks.messages.gradients import Gradients, ScalerState
from stretto.hooks.messages.offers import find_denominator, is_each_once
from stretto.joined.protocol.events import note_suspects
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sync.contributions import find_work, judge

SCALER = ScalerState(1024.0, 0)


def offer(*indices, step=1, **details):
    return Gradients(global_step=step, sizes=(), fraction=len(indices) / 2, micro_batches=indices, count=2, **details)


def verdicts(norm_of, steps, **details):
    """Two machines have a micro-batch each. ``norm_of(machine, step)`` is what a machine computes for one."""
    state = RunState()
    for step in range(1, steps + 1):
        offers = {machine: offer(machine, step=step, norm=norm_of(machine, step), **details) for machine in (0, 1)}
        for machine, order in find_work(offers, state.all_reduce).items():
            offers[machine] = offer(0, 1, step=step, checks=order.checks, norm=norm_of(machine, step), **details)
        yield (verdict := judge(offers, state.all_reduce))
        state = note_suspects(state, verdict.suspects, verdict.usual_norm)


@pytest.mark.parametrize("can_recompute", [True, False])
@pytest.mark.parametrize(("spike", "scaler"), [(100.0, None), (math.inf, SCALER)])
def test_spikes_by_chance_make_no_machine_faulty(spike, scaler, can_recompute):
    rng = random.Random(0)
    found = verdicts(lambda *_: spike if rng.random() < 0.03 else 1.0, 3000, scaler=scaler, can_recompute=can_recompute)
    assert not any(verdict.faulty for verdict in found)


@pytest.mark.parametrize("can_recompute", [True, False])
def test_a_machine_that_is_wrong_in_most_steps_is_faulty(can_recompute):
    found = list(verdicts(lambda machine, step: 1e6 if machine and step % 4 else 1.0, 14, can_recompute=can_recompute))
    assert found[-1].faulty == [1]
    assert (1 in found[0].counted) == any(verdict.doubtful for verdict in found) == (not can_recompute)


@pytest.mark.parametrize(
    "place",
    [lambda n: {"step": 4 * (n + 1), "steps": 4}, lambda n: {"step": 5, "ordinal": n}],
    ids=["between idle steps", "in a loop that skips bad updates"],
)
def test_a_machine_that_is_always_wrong_is_faulty_however_the_steps_advance(place):
    state = RunState()
    for number in range(8):
        offers = {machine: offer(machine, norm=norm, **place(number)) for machine, norm in enumerate([1.0, math.nan])}
        verdict = judge(offers, state.all_reduce)
        state = note_suspects(state, verdict.suspects, verdict.usual_norm)
    assert verdict.faulty == [1]


def test_a_scaler_gets_the_first_overflows_and_later_ones_are_recomputed():
    found = list(verdicts(lambda machine, _: math.nan if machine else 1.0, 6, scaler=SCALER, can_recompute=True))
    assert [1 in verdict.counted for verdict in found] == [True] * 3 + [False] * 3
    assert found[-2].doubtful == found[-1].faulty == [1]


def test_a_micro_batch_that_is_there_twice_is_noticed_although_the_fractions_add_up():
    assert is_each_once({0: offer(0), 1: offer(1)})
    assert not is_each_once({0: offer(0), 1: offer(0)})
    assert not is_each_once({0: offer(0), 1: replace(offer(1), count=3)})


@pytest.mark.parametrize(("working", "idle", "denominator"), [(30.0, None, 30.0), (None, 0.0, 0.5)])
def test_it_does_not_matter_whether_a_machine_without_work_has_counted_tokens(working, idle, denominator):
    offers = {0: offer(0, tokens=working), 1: offer(tokens=idle)}
    assert is_each_once(offers) and find_denominator(offers) == denominator
