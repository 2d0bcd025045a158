"""The learning rate of a script that makes fewer steps than its scheduler expects."""

from types import SimpleNamespace

import pytest
import torch
from support.divided_data import patches_are_undone, run, run_all
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

from stretto.errors import UsageError
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.script.optimizers.learning_rates import LearningRates
from stretto.hooks.script.optimizers.schedules import Schedules
from stretto.hooks.settings import Options
from stretto.hooks.step.divisions import DIVISIONS

SCHEDULERS = {
    "cosine": lambda o: lr.CosineAnnealingLR(o, 100),
    "table": lambda o: lr.LambdaLR(o, torch.linspace(1, 0, 101).tolist().__getitem__),
    "one cycle": lambda o: lr.OneCycleLR(o, 1.0, 100, pct_start=0.05),
    "sequence": lambda o: lr.SequentialLR(o, [lr.ConstantLR(o, 1.0), lr.CosineAnnealingLR(o, 70)], [30]),
}


@pytest.fixture(autouse=True)
def unpatched_schedulers():
    with patches_are_undone():
        yield


def train(make, steps, left_out=0, ticks=lambda step: 1, also=lambda optimizer, step: None):
    """Return the rates inside the steps, and the script's own. An epoch has five steps."""
    optimizer, rates = torch.optim.SGD([torch.zeros(1)], 1.0), LearningRates(None)
    division = SimpleNamespace(
        controller=SimpleNamespace(division=DIVISIONS["epochs"]),
        left_out_steps=0,
        has_divided_loader=True,
        is_divided=True,
    )
    schedules = Schedules(Options(), division, pytest.fail)
    schedules.add(scheduler := make(optimizer))
    used, own = [], []
    for step in range(steps):
        own.append(optimizer.param_groups[0]["lr"])
        used += rates.apply(optimizer, "0.0", Resume(1), schedules.find_limits(optimizer))
        assert optimizer.param_groups[0]["lr"] == used[-1]
        optimizer.step()
        rates.restore()
        division.progress, division.left_out_steps = SimpleNamespace(epoch=step // 5), left_out
        schedules.on_step()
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


def four_epochs(make, *, asks_loader=False, steps_by_epoch=False, every=1, accumulation=1, **options):
    """Return a script that makes 100 steps on one machine. Its result is the scheduler's count."""

    def script(rank):
        optimizer, loader = torch.optim.SGD([torch.zeros(1)], 1.0), DataLoader(range(100), 4, shuffle=True)
        schedules = Schedules(Options(**options), rank.division, rank.said.append)
        assert not asks_loader or len(loader) < 25
        schedules.add(scheduler := make(optimizer))
        for number, batch in (numbered for _ in range(4) for numbered in enumerate(loader, 1)):
            if number % accumulation and number < len(loader):
                continue
            optimizer.step(), rank.step(batch), schedules.on_step()
            if rank.division.progress.ends_epoch or not (steps_by_epoch or number % every):
                scheduler.step()
        return scheduler.last_epoch

    return script


@pytest.mark.slow
@pytest.mark.parametrize("shares", [(1, 1), (1, 1, 1), (3, 1)], ids=str)
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_divided_schedule_reaches_its_end_and_does_not_pass_it(name, shares):
    for rank in run_all(four_epochs(SCHEDULERS[name], divides_schedule=True), len(shares), shares=shares):
        assert 100 - sum(shares) <= rank.result <= 100 and not rank.said


def test_a_short_last_step_of_an_accumulating_script_does_not_carry_the_schedule_beyond_its_end():
    assert 18 <= run(four_epochs(SCHEDULERS["cosine"], accumulation=5, divides_schedule=True)).result <= 20


@pytest.mark.parametrize("variant", [{}, {"asks_loader": True}, {"steps_by_epoch": True}, {"last_step": 52}], ids=str)
def test_only_a_schedule_in_steps_that_cannot_know_the_share_is_named_once(variant):
    said = run(four_epochs(SCHEDULERS["cosine"], **variant)).said
    assert sum("after 52% of the schedule" in line for line in said) == (not variant)


def test_the_option_warns_once_if_the_schedule_may_come_from_the_length_of_the_loader():
    said = run(four_epochs(SCHEDULERS["cosine"], asks_loader=True, divides_schedule=True)).said
    assert sum("ends too early" in line for line in said) == 1


@pytest.mark.parametrize("variant", [{"steps_by_epoch": True}, {"every": 5}], ids=str)
def test_the_option_is_refused_if_no_scheduler_counts_steps(variant):
    with pytest.raises(UsageError, match="Leave the option out"):
        run(four_epochs(SCHEDULERS["cosine"], divides_schedule=True, **variant))


def divide(make, steps, kind=torch.optim.Adam):
    """Return what is said. ``make`` returns the schedulers, and a function that steps them."""
    optimizer, said = kind([weight := torch.zeros(1)], 1.0), []
    weight.grad = torch.ones(1)
    division = SimpleNamespace(
        controller=SimpleNamespace(division=DIVISIONS["epochs"]),
        left_out_steps=0,
        has_divided_loader=False,
        is_divided=True,
        shortening=4,
    )
    schedules = Schedules(Options(divides_schedule=True), division, said.append)
    *schedulers, tick = make(optimizer)
    for scheduler in schedulers:
        schedules.add(scheduler)
    for step in range(steps):
        division.progress = SimpleNamespace(epoch=step // 50)
        optimizer.step(), schedules.on_step(), tick(step)
    return said


def divided_rates(make, steps):
    def recording(optimizer):
        *schedulers, tick = make(optimizer)
        return *schedulers, lambda step: (rates.append(optimizer.param_groups[0]["lr"]), tick(step))

    rates = []
    divide(recording, steps)
    return rates


@pytest.mark.parametrize("warm_up", [5, 70])
def test_a_script_that_switches_schedulers_by_its_own_count_warms_up_and_decays_on_time(warm_up):
    def make(optimizer):
        first = lr.LambdaLR(optimizer, lambda step: step / warm_up)
        second = lr.LambdaLR(optimizer, lambda step: 1 - step / (600 - warm_up))
        return first, second, lambda step: (first if step < warm_up else second).step()

    rates = divided_rates(make, 150)
    assert max(rates) == 1 and 0 < rates[-1] < 0.01


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_divided_schedule_stays_at_its_end_if_the_script_trains_on(name):
    rates = divided_rates(lambda optimizer: (one := SCHEDULERS[name](optimizer), lambda _: one.step()), 90)
    assert max(rates[26:]) < 1e-4


def test_a_schedule_fails_where_it_would_alone():
    with pytest.raises(IndexError):
        divided_rates(lambda optimizer: (one := SCHEDULERS["table"](optimizer), lambda _: one.step()), 102)


def test_the_option_accepts_skipped_steps_and_further_schedulers_for_epochs_and_plateaus():
    def make(optimizer):
        main, by_epoch, plateau = lr.LinearLR(optimizer), lr.StepLR(optimizer, 1), lr.ReduceLROnPlateau(optimizer)

        def tick(step):
            step < 12 or main.step(), step % 50 < 49 or by_epoch.step(), step % 20 or plateau.step(1.0)

        return main, by_epoch, plateau, tick

    assert not divide(make, 120)


def test_the_option_accepts_a_scheduler_that_another_one_steps_after_its_warm_up():
    class WarmUp(lr.ConstantLR):
        def step(self):
            super().step()
            if self.last_epoch > 200:
                self.after.step()

    def make(optimizer):
        after, outer = lr.CosineAnnealingLR(optimizer, 900), WarmUp(optimizer)
        outer.after = after
        return after, outer, lambda step: outer.step()

    assert not divide(make, 120)


@pytest.mark.parametrize(("kind", "count", "warnings"), [("Adam", 40, 1), ("Adam", 160, 0), ("SGD", 40, 1)])
def test_the_option_warns_if_a_resumed_scheduler_lacks_the_further_steps(kind, count, warnings):
    def make(optimizer):
        scheduler = lr.CosineAnnealingLR(optimizer, 900)
        for _ in range(40):
            optimizer.step()
        scheduler.last_epoch = count
        return scheduler, lambda step: scheduler.step()

    assert ["load_state_dict()" in line for line in divide(make, 10, getattr(torch.optim, kind))] == [True] * warnings
