"""The advice for a run with more machines than its training can use."""

import pytest

from stretto.hooks.settings import Options
from stretto.joined.protocol import agreement
from stretto.joined.protocol.divisions import EpochTally
from stretto.joined.protocol.reporting.outcome import warn_of_harm
from stretto.joined.protocol.run_state import RunConfig, RunState
from stretto.joined.protocol.status import Status


@pytest.mark.parametrize(("common", "cosine", "advice"), [(0, 0, None), (1, 0.5, "train more epochs")])
def test_more_epochs_are_advised_only_if_the_machines_repeat_each_other(common, cosine, advice):
    sketches = [[common, *(float(i == machine) for i in range(8))] for machine in range(8)]
    statuses = [Status(label=m, machine=m, state="waiting", sketch=sketch) for m, sketch in enumerate(sketches)]
    state = agreement.measure(RunState(factor=2), statuses)
    said = warn_of_harm(EpochTally(None), state, RunConfig(options=Options(), machines=8))
    assert state.agreement == cosine and (advice in said if advice else said is None)
