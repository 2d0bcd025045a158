"""The learning rate of a script that leaves out trained batches."""

import pytest
import torch
from torch.optim import lr_scheduler as lr

from stretto.hooks.messages import Resume
from stretto.hooks.script.learning_rates import LearningRates
from stretto.hooks.script.schedules import Schedules

SCHEDULERS = {
    "cosine": lambda o: lr.CosineAnnealingLR(o, 100),
    "table": lambda o: lr.LambdaLR(o, torch.linspace(1, 0, 101).tolist().__getitem__),
    "one cycle": lambda o: lr.OneCycleLR(o, 1.0, 100, pct_start=0.05),
    "sequence": lambda o: lr.SequentialLR(o, [lr.ConstantLR(o, 1.0), lr.CosineAnnealingLR(o, 70)], [30]),
}


def train(make, steps, left_out=0, ticks=lambda step: 1, also=lambda optimizer, step: None):
    """Return the rates inside the steps, and the script's own. An epoch has five steps."""
    optimizer, schedules, rates = torch.optim.SGD([torch.zeros(1)], 1.0), Schedules(), LearningRates(None)
    schedules.add(scheduler := make(optimizer))
    used, own = [], []
    for step in range(steps):
        own.append(optimizer.param_groups[0]["lr"])
        used += rates.apply(optimizer, "0.0", Resume(1), schedules.find_limits(optimizer))
        assert optimizer.param_groups[0]["lr"] == used[-1]
        optimizer.step()
        rates.restore()
        schedules.on_step(step // 5, left_out * (step > 0))
        for _ in range(ticks(step)):
            scheduler.step()
        also(optimizer, step)
    return used, own


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("ticks", [1, 2])
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_schedule_in_steps_reaches_its_end_and_the_script_sees_its_own(name, ticks):
    whole, _ = train(SCHEDULERS[name], 100 // ticks, ticks=lambda _: ticks)
    used, own = train(SCHEDULERS[name], 40 // ticks, 60 // ticks, lambda _: ticks)
    assert used[12:] == pytest.approx(whole[12 + 60 // ticks :]) and own == whole[: len(own)]


@pytest.mark.parametrize("ticks", [lambda step: step % 5 == 4, lambda step: step % 10 == 0], ids=["epochs", "rare"])
def test_a_scheduler_that_does_not_count_steps_stays_as_it_is(ticks):
    used, own = train(SCHEDULERS["cosine"], 40, 60, ticks)
    assert used == own


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_script_with_a_fixed_number_of_steps_never_gets_more_than_its_own_rate(name):
    assert all(0 <= used <= own for used, own in zip(*train(SCHEDULERS[name], 100, 60), strict=True))


def test_a_warm_up_by_hand_is_completed_before_the_schedule_runs_ahead():
    def warm_up(optimizer, step):
        if step < 20:
            optimizer.param_groups[0]["lr"] = (step + 1) / 20

    whole, _ = train(SCHEDULERS["cosine"], 100, also=warm_up)
    used, _ = train(SCHEDULERS["cosine"], 70, 30, also=warm_up)
    assert used[:21] == whole[:21] and used[21:] == pytest.approx(whole[51:])


def test_a_cyclic_schedule_stays_as_it_is():
    used, own = train(lambda optimizer: lr.CosineAnnealingWarmRestarts(optimizer, 25), 40, 60)
    assert used == own
