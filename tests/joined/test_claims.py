"""What a run claims about its model."""

import pytest

from stretto.hooks.messages.data import DataState
from stretto.hooks.settings import Options
from stretto.hooks.shared.reasons import Cause, because
from stretto.hooks.shared.recipes import SLICES, Recipe
from stretto.joined.protocol.divisions.descriptions import describe_slices
from stretto.joined.protocol.events import deviate
from stretto.joined.protocol.reporting.reasons import explain
from stretto.joined.protocol.reporting.sync_modes import describe_model, summarize_model
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.sharing import Sharing
from stretto.joined.protocol.status import Report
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
    assert deviate(deviate(RunState(), reasons[0]), reasons[1]).all_reduce.fault == LOST_SAMPLES


@pytest.mark.parametrize(("reason", "is_fault"), [(BATCH_NORM, False), (LOST_SAMPLES, True)])
def test_a_saved_run_knows_whether_its_deviation_is_a_fault(reason, is_fault):
    config = RunConfig(options=Options(), machines=2, division=SLICES)
    header = Header(config=config, state=deviate(RunState(), reason), strategy="", blocks=[], buckets=[], outer="")
    for _ in range(2):
        header = decode_header(encode_header(header))
        assert explain(header.state.all_reduce.deviation) == explain(reason)
        assert (header.state.all_reduce.fault is not None) == is_fault
