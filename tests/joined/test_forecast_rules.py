"""From a script's times, a forecast names what a run would choose, and ends with one piece of advice."""

from dataclasses import replace

import pytest

from stretto.hooks.messages.data import DataState, Reading
from stretto.hooks.messages.rounds import StepParts
from stretto.hooks.settings import Options
from stretto.hooks.shared.division_choice import choose
from stretto.hooks.shared.recipes import Recipe
from stretto.joined.forecast.advice import recommend
from stretto.joined.forecast.assumed_run import AssumedLink
from stretto.joined.forecast.estimates import estimate
from stretto.joined.forecast.profile import GradientProfile, Pause, ScriptProfile, SliceProfile
from stretto.joined.forecast.text import list_caveats, make_table
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.status import Report

SLOW = AssumedLink("slow", 12.5e6, 0.02)
GIGABIT = AssumedLink("gigabit", 125e6, 0.002)
PLAIN = {"framework": "", "micro_batches": 1, "steps": 0}
SLICED = PLAIN | {"is_mean": True, "slices": 8}
QUICK = SLICED | {"millions": 20, "seconds": 0.1}
WHOLE = PLAIN | {"turn_obstacle": "", "seconds": 0.2}


def profile(millions=1, seconds=8.0, repeated=0.0, spread=0.0, all_reduces=1, has_loader=True, options=None, **recipe):
    options = Options(**{"divide": "auto"} | (options or {}))
    recipe = Recipe(**{"framework": "Trainer", "micro_batches": 8, "batch_size": 8, "steps": 1600} | recipe)
    data = DataState(
        recipe=recipe,
        division=choose(options.divide, recipe, 2).division,
        is_divided=has_loader,
        reading=Reading() if has_loader else None,
        steps_per_epoch=800 * has_loader,
    )
    report = Report(steps=2, data=data, parts=StepParts(seconds - repeated, repeated, spread))
    sizes = {bits: millions * 125_000 * bits for bits in (32, 8, 4)}
    return ScriptProfile(
        options=options,
        first=report,
        last=report,
        slots=(Slot("0.0.0.0", "", (1000 * millions, 1000), "torch.float32"),),
        first_step=0,
        step_seconds=seconds,
        is_warm=True,
        gradients=GradientProfile(sizes=sizes, all_reduces=all_reduces),
    )


def rows_of(script, link=GIGABIT):
    return [estimate(script, machines, link) for machines in (2, 4, 8)]


@pytest.mark.parametrize(
    ("given", "divisions"),
    [
        ({}, "batches batches batches"),
        ({"micro_batches": 2}, "batches batches batches"),
        ({"micro_batches": 2, "steps": 16_000}, "batches batches batches"),
        ({"micro_batches": 2, "last_step": 1600}, "batches batches batches"),
        ({"micro_batches": 2, "is_mean": True, "slices": 2}, "batches slices slices"),
        ({"micro_batches": 4, "generates": True}, "batches batches batches"),
        (SLICED, "slices slices slices"),
        (PLAIN | {"micro_batches": 8, "has_loader": False}, "batches batches batches"),
        (PLAIN, "epochs epochs epochs"),
        (PLAIN | {"has_loader": False}, "nothing nothing nothing"),
    ],
    ids=str,
)
def test_each_number_of_machines_has_its_own_division(given, divisions):
    assert [row.division for row in rows_of(profile(**given))] == divisions.split()


@pytest.mark.parametrize(
    ("given", "speedup"),
    [
        ({}, 4),
        ({"repeated": 4.0}, 1.6),
        ({"micro_batches": 5}, 2.5),
        ({"micro_batches": 4, "spread": 1.0}, 8 / 3.03),
        ({"micro_batches": 2, "can_slice": False, "options": {"divide": "steps"}}, 2),
        (PLAIN, 4),
        (PLAIN | {"options": {"last_step": 500}}, 1),
    ],
    ids=str,
)
def test_the_slowest_of_four_machines_sets_the_pace(given, speedup):
    assert estimate(profile(**given), 4, GIGABIT).speedup == pytest.approx(speedup, rel=0.04)


def test_larger_gradients_are_rounded_and_then_give_way_to_local_steps():
    rows = [estimate(profile(millions), 2, SLOW) for millions in (4, 20, 100)]
    assert estimate(profile(), 2, GIGABIT).model == "same"
    assert [(row.bits, row.model) for row in rows] == [(8, "rounded"), (4, "rounded"), (None, "differs")]
    assert rows[1].traffic == 1600 * 2 * 10e6


def test_a_short_training_keeps_its_all_reduce():
    scripts = [profile(16, seconds=2.0, steps=steps, options={"divide": "steps"}) for steps in (8, 40, 6400)]
    assert [estimate(script, 2, SLOW).bits for script in scripts] == [32, 4, None]


def test_the_advice_names_an_all_reduce_that_gains_where_the_default_trains_another_model():
    script = profile(52)
    rows = rows_of(script, SLOW)
    assert {row.model for row in rows} == {"differs"}
    assert recommend(script, rows, SLOW).options == ("--strategy", "allreduce(codec=scaled_int4)")


def test_many_all_reduces_in_a_step_get_8_bits():
    assert estimate(profile(5, all_reduces=4), 2, SLOW).bits == 8


def test_a_named_all_reduce_stays_exact_whatever_it_costs():
    row = estimate(profile(100, options={"strategy": "allreduce", "divide": "steps"}), 2, SLOW)
    assert row.model == "same" and row.speedup < 0.25


@pytest.mark.parametrize(
    ("given", "machines", "words"),
    [
        ({}, 8, "8 machines would be about"),
        ({"micro_batches": 2}, 2, "2 machines would be about 2.0"),
        ({"steps": 10}, 0, "too short"),
        ({"repeated": 6.0}, 0, "so large a batch changes the model"),
        ({"micro_batches": 1, "last_step": 1600}, 0, "Stay on one machine"),
        (PLAIN, 4, "another model"),
        (PLAIN | {"millions": 1, "seconds": 1.0}, 4, "In a run of several minutes or more"),
        (PLAIN | {"options": {"last_step": 500}}, 0, "Stay on one machine"),
        (PLAIN | {"has_loader": False}, 0, "Stay on one machine"),
        (PLAIN | {"millions": 500, "seconds": 0.01}, 0, "Stay on one machine"),
    ],
    ids=str,
)
def test_the_advice_names_the_machines_and_what_becomes_of_the_model(given, machines, words):
    script = profile(**given)
    advice = recommend(script, rows_of(script), GIGABIT)
    assert advice.machines == machines and words in advice.text


def test_the_times_of_slices_are_interpolated():
    rows = rows_of(replace(profile(**SLICED), slices=SliceProfile({1 / 2: 5.0, 1 / 8: 3.5})))
    assert [row.speedup for row in rows] == pytest.approx([8 / 5, 8 / 4, 8 / 3.5], rel=0.03)
    assert not any(row.is_upper_bound for row in rows)


def test_only_shared_steps_pay_for_the_hooks():
    assert estimate(replace(profile(), sharing_seconds=2.0), 2, GIGABIT).speedup == pytest.approx(8 / 5, rel=0.01)


def test_slices_that_take_as_long_as_their_batch_leave_the_work_to_one_machine():
    assert estimate(replace(profile(**SLICED), slices=SliceProfile({1 / 2: 8.0})), 2, GIGABIT).trains_alone


@pytest.mark.parametrize(("steps", "turns_after"), [(1600, None), (16_000, 2000)])
def test_a_script_that_fails_on_slices_trains_on_one_machine_until_it_takes_turns(steps, turns_after):
    script = replace(profile(**SLICED | {"steps": steps}, turn_obstacle=""), slices=SliceProfile(failed=1 / 2))
    assert {(row.trains_alone, row.turns_after) for row in rows_of(script)} == {(not turns_after, turns_after)}
    assert not recommend(script, rows_of(script), GIGABIT).options


def test_the_advice_saves_the_restart_of_a_script_that_must_divide_its_epochs():
    script = replace(script := profile(**PLAIN), whole=script.first.data)
    assert recommend(script, rows_of(script), GIGABIT).options == ("--divide", "epochs")


@pytest.mark.parametrize(
    ("given", "turns_after", "speedup"),
    [
        ({"steps": 2000}, None, 1),
        ({"steps": 2000, "options": {"divide": "turns"}}, 0, 4),
        ({"steps": 2050, "seconds": 0.3}, None, 1),
        ({"steps": 20_000}, 2000, 1 / (0.1 + 0.9 / 4)),
        ({"options": {"last_step": 4000}}, 2000, 1 / (0.5 + 0.5 / 4)),
        ({}, 2000, 4),
        ({"has_loader": False}, 2000, 4),
        ({"micro_batches": 4, "seconds": 8.0}, None, 4),
        ({"micro_batches": 2, "steps": 20_000}, 2000, 1 / (0.1 / 2 + 0.9 / 4)),
        ({"micro_batches": 2, "options": {"divide": "steps"}}, None, 2),
    ],
    ids=str,
)
def test_turns_count_from_the_step_in_which_a_run_begins_them(given, turns_after, speedup):
    row = estimate(profile(**WHOLE | {"seconds": 2.0} | given), 4, GIGABIT)
    assert row.turns_after == turns_after and (row.model == "differs") == row.has_turns
    assert row.speedup == pytest.approx(speedup, rel=0.08)


def test_turns_all_reduce_once_in_a_cycle_and_make_local_steps_on_a_slow_link():
    script = profile(16, **WHOLE)
    assert [estimate(script, 2, link).bits for link in (GIGABIT, SLOW)] == [4, None]
    assert estimate(script, 2, GIGABIT).traffic == pytest.approx(400 * 2 * 8e6, rel=0.01)
    assert "--divide turns --strategy allreduce avoids" in "".join(list_caveats(script, rows_of(script, SLOW)))
    assert estimate(profile(10, **WHOLE, options={"divide": "turns", "strategy": "allreduce"}), 2, SLOW).bits == 32


@pytest.mark.parametrize(
    ("steps", "machines", "words"),
    [(1500, 0, "With --divide turns, 2"), (2700, 0, "With --divide turns, 2"), (90_000, 4, "another model")],
)
def test_the_advice_names_turns_where_the_default_takes_them_late_or_never(steps, machines, words):
    script = profile(**WHOLE | {"steps": steps})
    advice = recommend(script, rows_of(script), GIGABIT)
    assert (advice.machines, advice.options) == (machines, ()) and words in advice.text


@pytest.mark.parametrize(("is_divided", "speedup"), [(False, 4 / 3), (True, 2)])
def test_a_pause_as_long_as_its_epoch_is_repeated_or_divided(is_divided, speedup):
    script = replace(profile(), pause=Pause(800 * 8.0, is_divided))
    assert estimate(script, 2, GIGABIT).speedup == pytest.approx(speedup, rel=0.01)


def test_the_speedup_of_untimed_slices_is_only_a_bound():
    script = profile(micro_batches=1, slices=8, is_mean=True)
    assert "< 2.0" in "".join(make_table(rows_of(script)))
    assert "a smaller batch" in "".join(list_caveats(script, rows_of(script)))


def test_one_machine_trains_where_sharing_is_slower():
    script = profile(**QUICK, batch_size=128)
    rows = rows_of(script)
    assert {(row.trains_alone, row.speedup, row.model, row.seconds) for row in rows} == {(True, 1.0, "same", 80.0)}
    assert rows[0].shared_speedup < 1 and "one machine trains  same       1.0" in "".join(make_table(rows))
    caveats = "".join(list_caveats(script, rows))
    assert "spares" in caveats and "local steps" not in caveats and "batch norm" not in caveats


@pytest.mark.parametrize(
    "options",
    [{"divide": "steps"}, {"divide": "epochs"}, {"divide": "steps", "strategy": "allreduce"}],
    ids=str,
)
def test_a_named_choice_keeps_all_machines(options):
    assert not estimate(profile(**QUICK, options=options), 2, GIGABIT).trains_alone


def test_local_steps_need_fastest():
    assert estimate(profile(200, options={"fastest": True}), 2, SLOW).has_local_steps
    assert estimate(profile(200, options={"fastest": False}), 2, SLOW).trains_alone


@pytest.mark.parametrize("last_step", [None, 5000])
def test_the_advice_for_spares_names_divided_epochs_only_if_they_gain(last_step):
    script = profile(**QUICK, options={"last_step": last_step})
    advice = recommend(script, rows_of(script), GIGABIT)
    assert not advice.machines and "a faster network" in advice.text
    assert ("--divide epochs, 2 machines would be about 1." in advice.text) == (last_step is None)


def test_slices_of_batch_norm_are_not_called_the_same_model():
    script = profile(**SLICED, batch_size=128)
    assert "slices may change the model" in recommend(script, rows_of(script), GIGABIT).text
    assert "batch norm" in "".join(list_caveats(script, rows_of(script)))
