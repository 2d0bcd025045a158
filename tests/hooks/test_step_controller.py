"""The controller of a step checks its phases, and its divisions weigh the work as their docstrings say."""

import pytest

from stretto.hooks.messages.gradients import Proceed
from stretto.hooks.messages.rounds import Resume
from stretto.hooks.settings import Options, Settings
from stretto.hooks.step.controller import StepController
from stretto.hooks.step.optimizer_calls import ParameterSet
from stretto.hooks.step.phases import PhaseError
from stretto.hooks.step.values import Contribution, EpochProgress, TokenCount

CALLS = {
    "begin_step": lambda controller: controller.begin_step(2),
    "after_backward": StepController.after_backward,
    "finish_locally": StepController.finish_locally,
    "contribute": StepController.contribute,
    "on_reduced": lambda controller: controller.on_reduced(Contribution(1, 0, 1.0, 0.5), Proceed()),
    "end_step": lambda controller: controller.end_step(ParameterSet(0, 0), EpochProgress()),
    "abandon_step": StepController.abandon_step,
    "begin_sync": StepController.begin_sync,
    "end_sync": lambda controller: controller.end_sync(Resume(16)),
}


def after(*calls, division="batches"):
    two_machines = {"machine": 0, "machines": 2, "fractions": (0.5, 0.5), "all_reduces": True}
    controller = StepController(Settings(options=Options(), address="", division=division, **two_machines))
    controller.training.end_first_steps(controller.training.recipe, has_told_length=False)
    controller.counter.begin_training()
    for call in calls:
        CALLS[call](controller)
    return controller


@pytest.mark.parametrize(
    ("before", "wrong"),
    [
        ([], {"contribute", "on_reduced", "end_sync"}),
        (["begin_step"], {"on_reduced", "end_sync"}),
        (["begin_step", "contribute"], CALLS.keys() - {"on_reduced", "after_backward"}),
        (["begin_step", "contribute", "on_reduced"], {"on_reduced", "end_sync"}),
        (["begin_sync"], CALLS.keys() - {"end_sync", "after_backward"}),
    ],
    ids=["idle", "computing", "reducing", "updating", "syncing"],
)
def test_a_call_in_the_wrong_phase_raises_and_no_other_does(before, wrong):
    for call in wrong:
        with pytest.raises(PhaseError):
            after(*before, call)
    for call in CALLS.keys() - wrong:
        after(*before, call)


def test_a_signal_handler_may_save_between_the_backward_pass_and_its_all_reduce():
    assert after("after_backward", "begin_sync", "end_sync").contribute().fraction == 0.5


@pytest.mark.parametrize("wait", ["contribute", "begin_sync"])
def test_a_script_that_catches_an_exception_from_a_wait_saves_at_once_and_can_go_on(wait):
    controller = after("begin_step")
    with pytest.raises(KeyboardInterrupt), controller.interruptible():
        CALLS[wait](controller)
        raise KeyboardInterrupt
    assert not controller.syncs.is_due_before_save
    assert controller.after_backward()


@pytest.mark.parametrize(
    ("has_framework", "tokens", "result"), [(False, None, 3 / 5), (True, None, 3 / 5), (True, 30, 30 / 40)]
)
def test_a_slice_counts_by_its_samples_or_its_tokens(has_framework, tokens, result):
    controller = after(division="slices")
    if has_framework:
        controller.begin_step(1)
        if tokens:
            controller.work.weigh_by_tokens(TokenCount(tokens, tokens))
        controller.work.begin_micro_batch(3 / 5)
    scale = controller.work.loss_scale(3 / 5)
    controller.after_backward()
    own = controller.contribute()
    assert scale * own.weight / (own.tokens + 10 if tokens else own.fraction + 1 / 2) == pytest.approx(result)


def test_a_script_that_is_admitted_after_its_first_training_updates_with_its_next_optimizer():
    controller = after("end_step", "end_step", "begin_sync")
    controller.end_sync(Resume(16, global_step=2, fast_forward_until=3))
    assert not controller.orders.may_update(ParameterSet(0, 0))
    CALLS["end_step"](controller)
    assert controller.orders.may_update(ParameterSet(1, 0))


def update(controller, optimizer):
    """PhaseEvent an optimizer, and return whether it was allowed to change the weights."""
    parameters = ParameterSet("ab".index(optimizer), 0)
    may_update = controller.orders.may_update(parameters)
    assert may_update != controller.orders.is_fast_forwarding
    controller.end_step(parameters, EpochProgress())
    return may_update


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("calls", ["ab" * 8, "abaa" * 5, "aba" * 6, "ababa" * 4, "aba" + "ab" * 6, "aaaa" + "ab" * 6])
def test_a_script_that_is_admitted_while_it_lags_makes_exactly_the_updates_after_that_round(calls, is_full):
    active = after()
    admissions = 0
    for made, call in enumerate(calls, 1):
        update(active, call)
        may_sync = active.counter.calls.can_exchange(needs_full_sync=is_full)
        can_lag = active.counter.global_step > 1  # A script's first report follows its first step.
        if may_sync and can_lag and active.syncs.can_admit():
            returning = after("begin_sync")
            step, count = active.counter.global_step, active.counter.calls.count
            returning.end_sync(Resume(100, fast_forward_until=step, calls_before_admission=count))
            assert [update(returning, one) for one in calls] == [False] * made + [True] * (len(calls) - made)
            admissions += 1
    assert admissions > 3
