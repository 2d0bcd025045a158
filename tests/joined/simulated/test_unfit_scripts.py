"""A run without options stops sharing the steps of a script that this changes, whatever fails meanwhile."""

import random

import pytest
from joined_clusters import run
from test_shared_steps_faults import said
from test_training_alone import phases
from turn_trainings import by_default

from stretto.hooks.shared.reasons import Cause, because
from stretto.simulation import Fault
from stretto.simulation.joined.step_loop import StepLoop

pytestmark = pytest.mark.slow
BEGINS_AGAIN = "begins the training again alone"


@pytest.fixture(autouse=True)
def change_from_step_12(monkeypatch):
    train = StepLoop._train

    def note(loop, step):
        if step >= 12:
            loop._controller.training.note_deviation(because(Cause.CHANGES_WITH_MICRO_BATCHES, "the codebook"))
        yield from train(loop, step)

    monkeypatch.setattr(StepLoop, "_train", note)


def train(*faults):
    return run(by_default(0.3, 0.3, 0.3, steps=80, fastest=False, least_work=0.0, is_probed=True), *faults, rate=1e8)


def test_one_machine_begins_again_and_has_the_model_of_the_script_alone():
    text = said(train())
    assert BEGINS_AGAIN in text and "one machine has made 80 steps" in text and "not quite" not in text


@pytest.mark.parametrize("seed", range(24))
def test_a_fault_around_that_moment_ends_with_a_true_claim_and_with_one_machine(seed):
    rng = random.Random(seed)
    kind = rng.choice(["crash", "kill", "cut", "hang"])
    seconds = [rng.uniform(1, 15)] * (kind in ("cut", "hang"))
    cluster = train(Fault(rng.uniform(2, 8), kind, (rng.randrange(3),), *seconds))
    if cluster.outcome in ("never began", "sender lost"):  # As in any run, the new start must make its first round.
        assert any(BEGINS_AGAIN in line for one in cluster.machines.values() for line in one.lines)
    else:
        assert "final model" in said(cluster) and phases(cluster)[-1] == "alone"
