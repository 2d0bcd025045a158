"""The policy's choices for published step times, and its properties over random scripts and links."""

import random
from itertools import groupby

import pytest
from msgspec.structs import replace

from stretto.joined.protocol.policy.candidates import list_candidates
from stretto.joined.protocol.policy.choice import choose
from stretto.joined.protocol.policy.costs import describe_work, predict, spread_over_cycle
from stretto.joined.protocol.policy.values import LOCAL_STEPS, Candidate, DivisionDecision, Measurements, Permissions

DEFAULT = Permissions()
FASTEST = Permissions(may_change_model=True)
ALONE = Candidate()
SHARED = Candidate("steps")
# The weights, and the seconds of a whole batch and of half of it.
T5_ON_3090 = 223e6, 0.111, 0.103
RESNET_50_ON_A40 = 25.6e6, 0.374, 0.198
RESNET_18_ON_T4 = 11.2e6, 0.103, 0.060
LORA = 11.3e6, 0.7, 0.35
TOY = 1e5, 0.02, 0.01


def measure(model, mbits=1000, machines=2, **changes):
    weights, whole, half = model
    return Measurements(
        alone=whole,
        work={
            "steps": describe_work(half, 1, 1),
            "turns": spread_over_cycle(describe_work(whole, 1, 1), machines, 400),
        },
        sizes={32: int(4 * weights), 8: int(1.1 * weights), 4: int(0.6 * weights)},
        rate=mbits * 1e6 / 8 * machines / (2 * (machines - 1)),
        latency=0.0005,
        **{"step": 2000, "steps_left": 100_000, "is_noisy": True} | changes,
    )


def pick(measured, allowed=DEFAULT, present=ALONE):
    return choose(measured, allowed, DivisionDecision(candidate=present)).candidate


@pytest.mark.parametrize(
    ("model", "mbits", "chosen"),
    [
        (T5_ON_3090, 100_000, ALONE),
        (RESNET_50_ON_A40, 10_000, SHARED),
        (RESNET_50_ON_A40, 100, ALONE),
        (RESNET_18_ON_T4, 1000, ALONE),
        (LORA, 10_000, SHARED),
        (LORA, 1000, Candidate("steps", 8)),
        (LORA, 200, Candidate("steps", 4)),
        (LORA, 50, ALONE),
        (TOY, 10_000, ALONE),
    ],
)
@pytest.mark.parametrize("present", [ALONE, SHARED, Candidate("turns", LOCAL_STEPS)], ids=str)
def test_the_script_and_the_link_decide_wherever_a_run_begins(model, mbits, chosen, present):
    found = pick(measure(model, mbits), present=present)
    assert found.way == chosen.way and (found == chosen or present.has_local_steps)


@pytest.mark.parametrize(
    ("mbits", "chosen"), [(1000, Candidate("turns", 4)), (100, Candidate("turns", LOCAL_STEPS)), (3, ALONE)]
)
def test_fastest_takes_turns_and_all_reduces_where_the_link_allows(mbits, chosen):
    assert pick(measure(RESNET_18_ON_T4, mbits, machines=4), FASTEST) == chosen


@pytest.mark.parametrize("seconds", [0.1, 10.0])
def test_turns_begin_by_the_noise_and_not_by_the_clock(seconds):
    ways = [pick(measure((1e3, seconds, seconds), is_noisy=is_noisy), FASTEST).way for is_noisy in (False, True)]
    assert ways == ["alone", "turns"]


@pytest.mark.parametrize(("step", "left", "way"), [(499, 9000, "alone"), (500, 1500, "alone"), (500, 1501, "turns")])
def test_early_steps_and_short_runs_get_no_turns(step, left, way):
    assert pick(measure((1e3, 1, 1), step=step, steps_left=left), FASTEST).way == way


def test_a_saved_run_keeps_turns_that_have_begun_early():
    assert pick(measure((1e3, 1, 1), step=300, has_taken_turns=True), FASTEST, Candidate("turns")).way == "turns"


def test_turns_count_by_their_progress():
    measured = measure((1e3, 1, 1))
    work = measured.work | {"turns": replace(measured.work["turns"], efficiency=0.6)}
    assert (pick(measured, FASTEST).way, pick(replace(measured, work=work), FASTEST).way) == ("turns", "alone")


def test_only_a_run_that_may_take_turns_measures_the_noise():
    def needs_noise(allowed, mbits=1000, **changes):
        measured = measure(RESNET_18_ON_T4, mbits, 4, step=5, is_noisy=False, **changes)
        return choose(measured, allowed, DivisionDecision()).needs_noise

    assert needs_noise(FASTEST)
    assert not (needs_noise(DEFAULT) or needs_noise(FASTEST, mbits=3) or needs_noise(FASTEST, steps_left=100))


def test_quantization_must_save_a_minute_unless_the_user_wants_the_fastest():
    assert [pick(measure(LORA, steps_left=n)).bits for n in (300, 400)] == [32, 8]
    short = measure(LORA, steps_left=300, is_noisy=False)
    assert [pick(short, replace(FASTEST, way=way), SHARED).bits for way in ("steps", None)] == [32, 8]


def test_turns_need_only_repay_their_start_but_local_sgd_must_save_a_minute():
    assert [pick(measure((1e3, 1, 1), steps_left=n), FASTEST).way for n in (5, 10)] == ["alone", "turns"]
    slow = [measure(RESNET_18_ON_T4, 100, machines=4, steps_left=n) for n in (300, 3000)]
    assert [pick(measured, FASTEST).has_local_steps for measured in slow] == [False, True]


def test_stopped_spares_must_repay_their_start():
    assert [pick(measure(LORA, 1e4, steps_left=30, has_spares=has)) for has in (False, True)] == [SHARED, ALONE]


@pytest.mark.parametrize(
    ("half", "is_timed", "chosen"), [(0.85, True, ALONE), (0.8, True, SHARED), (0.5, False, ALONE)]
)
def test_batch_norm_is_sliced_only_for_a_clear_and_predicted_gain(half, is_timed, chosen):
    measured = measure((1e3, 1.0, half), is_slice_timed=is_timed)
    assert (pick(measured), pick(replace(measured, slices_batch_norm=True))) == (SHARED, chosen)


def test_a_long_run_sits_out_a_brief_jam():
    decision = choose(measure(LORA, 1e4, step=50_000), DEFAULT, DivisionDecision())
    ways = []
    for number, mbits in enumerate([100, 1e4, 100, 100], 1):
        decision = choose(measure(LORA, mbits, step=50_000 + 16 * number), DEFAULT, decision)
        ways.append(decision.candidate)
    assert ways == [SHARED, SHARED, SHARED, ALONE]


def test_options_name_the_way_and_the_bits():
    assert pick(measure(LORA, 10), Permissions(way="steps", bits=32, may_change_model=True)) == SHARED
    assert pick(measure(LORA, 10), Permissions(way="steps", may_change_model=True)).has_local_steps


def test_the_promised_gain_is_that_of_a_run_with_fastest():
    measured = measure(RESNET_18_ON_T4, machines=4)
    promised = choose(replace(measured, step=5), DEFAULT, DivisionDecision()).gain_of_fastest
    assert promised == measured.alone / choose(measured, FASTEST, DivisionDecision()).seconds > 2


def draw(count):
    for rng in map(random.Random, range(count)):
        whole = 10 ** rng.uniform(-2, 0.5)
        model = 10 ** rng.uniform(4, 8.5), whole, whole * rng.uniform(0.25, 1)
        changes = {"slices_batch_norm": rng.random() < 0.3, "steps_left": int(10 ** rng.uniform(1, 6))}
        yield rng, measure(model, 10 ** rng.uniform(1, 4.5), rng.randint(2, 8), **changes)


def test_the_default_never_takes_what_needs_permission():
    for rng, measured in draw(300):
        assert not pick(measured, present=rng.choice(list_candidates(measured, FASTEST))).needs_permission


def test_more_bandwidth_never_lengthens_an_all_reduce():
    for _, measured in draw(300):
        faster = replace(measured, rate=2 * measured.rate)
        assert all(predict(faster, one) <= predict(measured, one) for one in list_candidates(measured, DEFAULT))


@pytest.mark.slow
@pytest.mark.parametrize("allowed", [DEFAULT, FASTEST], ids=["default", "fastest"])
def test_noise_of_four_percent_reverses_no_change(allowed):
    for rng, measured in draw(1000):
        chosen = [ALONE]
        for _ in range(20):
            field = rng.choice(["alone", "rate"])
            noisy = replace(measured, **{field: getattr(measured, field) * rng.uniform(0.96, 1.04)})
            chosen.append(pick(noisy, allowed, chosen[-1]))
        assert len(list(groupby(chosen))) == len(set(chosen)), (measured, [one for one, _ in groupby(chosen)])
