"""What a run claims about its model."""

import pytest

from stretto.hooks.messages.data import DataState
from stretto.hooks.settings import Options
from stretto.hooks.shared.assignments import Assignment
from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.shared.recipes import SLICES, Recipe
from stretto.joined.protocol.divisions.descriptions import describe_slices
from stretto.joined.protocol.events import begin_local_steps, deviate, note_obstacle
from stretto.joined.protocol.machine_use import MachineUse
from stretto.joined.protocol.replicas import ReplicaProgress, ReplicaState
from stretto.joined.protocol.reporting.outcome import describe_fault
from stretto.joined.protocol.reporting.reasons import explain
from stretto.joined.protocol.reporting.sync_modes import describe_model, summarize_model
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Report, Status
from stretto.joined.saved.header import Header, decode_header, encode_header

BATCH_NORM = because(Cause.SLICED_BATCH_NORM)
LOST_SAMPLES = because(Cause.INCOMPLETE_STEP, 7, 0.5)


@pytest.mark.parametrize("has_own_loop", [False, True])
def test_only_the_claim_for_a_plain_loop_depends_on_what_it_decides_by(has_own_loop):
    state = RunState(sharing=Sharing(has_own_loop=has_own_loop))
    config = RunConfig(options=Options(), machines=2, division=SLICES)
    verdict = summarize_model(state, config, has_all_data=True, explains=True)
    assert "It matches" in verdict and ("unless the loop decides by" in verdict) == has_own_loop
    claim = describe_model(state, config)
    assert "the model is that of one machine" in claim and ("unless the loop decides by" in claim) == has_own_loop


@pytest.mark.parametrize("is_filled", [False, True])
def test_a_plain_loop_that_gets_short_slices_is_told_not_to_decide_by_them(is_filled):
    data = DataState(division=SLICES, recipe=Recipe(slices=8, is_filled=is_filled))
    assert ("do not decide by" in describe_slices(Report(steps=2, data=data)).caveat) != is_filled


@pytest.mark.parametrize("reasons", [(BATCH_NORM, LOST_SAMPLES), (LOST_SAMPLES, BATCH_NORM)])
def test_batch_norm_hides_no_fault(reasons):
    assert deviate(deviate(RunState(), reasons[0]), reasons[1]).fault == LOST_SAMPLES


@pytest.mark.parametrize(("reason", "is_fault"), [(BATCH_NORM, False), (LOST_SAMPLES, True)])
def test_a_saved_run_knows_whether_its_deviation_is_a_fault(reason, is_fault):
    config = RunConfig(options=Options(), machines=2, division=SLICES)
    header = Header(config=config, state=deviate(RunState(), reason), strategy="", blocks=[], buckets=[], outer="")
    for _ in range(2):
        header = decode_header(encode_header(header))
        assert explain(header.state.all_reduce.deviation) == explain(reason)
        assert (header.state.fault is not None) == is_fault


@pytest.mark.parametrize("is_undivided", [False, True])
def test_local_steps_before_any_all_reduce_are_a_fault_unless_one_machine_makes_them(is_undivided):
    state = note_obstacle(RunState(use=MachineUse(is_undivided=is_undivided)), because(Cause.UNEQUAL_PARAMETERS, 3))
    assert state.fault is None
    assert (begin_local_steps(state).fault is None) == is_undivided


@pytest.mark.parametrize("is_behind", [False, True])
def test_only_a_script_that_trained_until_it_finished_excuses_lost_samples(is_behind):
    """A restarted one may exit with 0 before it has caught up, as when it finds its output."""
    replicas = {1: ReplicaProgress(state=ReplicaState.FAST_FORWARDING)} if is_behind else {}
    state = RunState(sharing=Sharing(assignments=(Assignment(0, (0.5, 0.5)),)), replicas=replicas)
    statuses = [Status(label=n, machine=n, state="finished", host="", global_step=x) for n, x in enumerate((48, 6))]
    options = Options(divide="auto", may_train_alone=True, fastest=False)
    config = RunConfig(options=options, machines=2, division=SLICES)
    assert ("step 7 had 50%" in describe_fault(statuses, deviate(state, LOST_SAMPLES), config)) == is_behind
