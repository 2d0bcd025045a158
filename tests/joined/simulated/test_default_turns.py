"""``--fastest`` keeps the script's model at first, and takes turns only while they save much time."""

from __future__ import annotations

import pytest
from joined_clusters import FAR, run
from test_shared_steps_faults import said
from test_training_alone import assert_exact, trainer_of
from turn_trainings import LIGHT, UNSLICEABLE, by_default, count_batches, history, last_state

from stretto.hooks.messages.data import DataState
from stretto.hooks.shared.recipes import SLICES
from stretto.hooks.shared.tiles import EXACT
from stretto.joined.protocol.divisions.machine_count import MachineCount
from stretto.joined.protocol.layout import Slot
from stretto.joined.protocol.machine_use import Comparison, MachineUse, StepTimes
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import AllReduceState
from stretto.joined.protocol.status import Participant, Report, Status
from stretto.joined.protocol.sync import choosing
from stretto.joined.protocol.sync.choosing import CODEC_RATE, LEAST_BITS, LOCAL_STEPS, AllReduceCosts
from stretto.simulation import Fault
from stretto.simulation.joined.disk import ToyDisk

# The weights, and the seconds of a step on a GPU.
RESNET_18 = 11_200_000, 0.103
RESNET_50 = 25_600_000, 0.167


def choose(model=RESNET_18, machines=2, mbits=1000, step=2000, last_step=100_000):
    """Return what a run does after this step. One machine trains, since a slice takes as long as its batch."""
    weights, seconds = model
    config = by_default(*[seconds] * machines).config
    config.stages = [[Slot("0", "", (weights,), "torch.float32")]]
    per_byte = 2 * (machines - 1) / machines * 8e-6 / mbits
    link = AllReduceState(
        seconds={EXACT: 4 * weights * per_byte, LEAST_BITS: 0.6 * weights * (per_byte + 1 / CODEC_RATE)}
    )
    times = StepTimes(whole={0: seconds}, computing=1.0, workers=machines)
    use = MachineUse(trainer=0, times=times, comparison=Comparison(alone=seconds, machines=machines))
    state = RunState(round=9, global_step=step, last_step=last_step, delay=0.0005, use=use, all_reduce=link)
    report = Report(
        steps=50, step_seconds=seconds, data=DataState(division=SLICES, recipe=LIGHT.recipe, steps_per_epoch=400)
    )
    statuses = [Status(label=machine, machine=machine, state="spare") for machine in range(machines)]
    use = MachineCount(config, statuses, [Participant(0, step, report)]).review(state).use
    assert use.calls_spares == use.takes_turns
    if not use.takes_turns:
        return "alone"
    # The first all-reduces then show what the link takes beside a backward pass.
    sizes = {EXACT: 4 * weights, 8: 1.1 * weights, LEAST_BITS: 0.6 * weights}
    bits = choosing.choose(AllReduceCosts.on_link(sizes, 1 / per_byte, state.delay, hidden=seconds / 2), seconds)
    return "local steps" if bits == LOCAL_STEPS and not use.avoids_local_steps else "all-reduce"


@pytest.mark.parametrize("machines", [2, 4])
@pytest.mark.parametrize("model", [RESNET_18, RESNET_50], ids=["ResNet-18", "ResNet-50"])
@pytest.mark.parametrize(("mbits", "way"), [(1000, "all-reduce"), (100, "local steps")])
def test_resnets_take_turns_and_all_reduce_where_the_link_allows(model, machines, mbits, way):
    assert choose(model, machines, mbits) == way


@pytest.mark.parametrize(("seconds", "first"), [(0.1, 2000), (2.0, 300)])
def test_the_script_keeps_its_model_for_2000_steps_or_ten_minutes(seconds, first):
    assert [choose((1000, seconds), step=step) for step in (first - 1, first)] == ["alone", "all-reduce"]


def test_turns_must_save_a_minute():
    assert [choose((1000, 0.1), last_step=last) for last in (3100, 3400)] == ["alone", "all-reduce"]


def test_turns_must_be_one_and_a_half_times_as_fast():
    assert choose(mbits=3) == "alone"


def test_a_training_that_is_known_to_be_short_never_takes_turns():
    assert [choose((1000, 5.0), step=500, last_step=last) for last in (2000, None)] == ["alone", "all-reduce"]


@pytest.mark.slow
@pytest.mark.parametrize("recipe", [LIGHT.recipe, UNSLICEABLE])
def test_the_spares_come_back_for_equal_turns_after_ten_minutes_and_the_run_says_so(recipe):
    cluster = run(by_default(10, 10, steps=130, first_turn=0, recipe=recipe))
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
def test_a_slow_link_gets_turns_with_local_steps():
    state = last_state(run(by_default(0.2, 0.2, 0.2, steps=400), seed=FAR))
    assert state.sharing.has_turns and state.all_reduce.until


@pytest.mark.slow
def test_turns_that_prove_slow_end_and_the_run_takes_about_as_long_as_alone():
    cluster = run(by_default(0.5, 0.5, steps=300, idle_work=1.0))
    assert history(cluster) == ["shared", (1, 1), "shared", "one"] and cluster.clock.now < 1.1 * 300 * 0.5
    assert "stop taking turns, since those save too little time" in said(cluster)


@pytest.mark.slow
def test_an_obstacle_ends_the_turns():
    cluster = run(by_default(0.5, 0.5, steps=100, obstacle_at=50, least_work=0.85, read_ahead=4))
    assert history(cluster) == ["shared", (1, 1), "shared"] and set(count_batches(cluster)) == {1}
    assert "stop taking turns, since the toy has changed" in said(cluster)


@pytest.mark.slow
def test_one_long_pause_does_not_end_the_turns():
    assert history(run(by_default(0.5, 0.5, steps=200), Fault(35.0, "hang", (1,), 20.0))) == ["shared", (1, 1)]


@pytest.mark.slow
def test_a_machine_that_has_become_too_slow_for_turns_is_stopped():
    assert trainer_of(run(by_default(0.5, 0.5, steps=180), Fault(20.0, "slow", (1,), pieces=8))) == 0


@pytest.mark.slow
def test_a_resumed_run_goes_on_with_its_turns(monkeypatch):
    monkeypatch.setattr(ToyDisk, "_is_due", lambda _, state: state.round > 0)
    cluster = run(by_default(0.5, 0.5, steps=140), Fault(33.0, "blackout", (0,)))
    text = said(cluster)
    assert "its saved state" in text and "take turns" in text and " 0 ms" not in text
    assert all(x.state.sharing.has_turns for x in cluster.observer.snapshots if x.time > 33 and x.state.round)
