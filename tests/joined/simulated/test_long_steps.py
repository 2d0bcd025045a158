"""With all-reduce, a run can be saved every few minutes, also if its steps are long."""

import pytest
from joined_clusters import run

from stretto.hooks.shared.recipes import Recipe
from stretto.joined.protocol.sync import all_reduce
from stretto.joined.protocol.sync_points import SyncPoints
from stretto.simulation import Fault
from stretto.simulation.joined.shared_samples import ONE_MACHINE
from stretto.simulation.joined.training import ToySteps, ToyTraining

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["kill", "crash", "add"])
def test_long_steps_get_more_rounds_and_still_train_the_model_of_one_machine(monkeypatch, kind):
    intervals = []
    release = SyncPoints.release

    def note(own, state, steps):
        intervals.append(steps)
        release(own, state, steps)

    monkeypatch.setattr(SyncPoints, "release", note)
    monkeypatch.setattr(all_reduce, "_ROUND_SECONDS", 0.8)  # (about three steps)
    recipe = Recipe(framework="Trainer", micro_batches=6, batch_size=1, counts_steps=True)
    shared = ToySteps(recipe=recipe, recomputes=True)
    training = ToyTraining(
        shares=(0, 0), batches=(24, 24), step_seconds=(0.5, 0.5), strategy="allreduce", shared=shared
    )
    cluster = run(training, Fault(2.0, kind, (0,)))
    assert any(ONE_MACHINE in line for machine in cluster.machines.values() for line in machine.lines)
    assert max(intervals) <= 4
