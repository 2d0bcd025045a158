"""The factor that ``stretto join`` puts on learning rates."""

import pytest
import torch

from stretto.hooks.messages.rounds import Resume
from stretto.hooks.script.optimizers.learning_rates import LearningRates
from stretto.hooks.settings import Options
from stretto.joined.protocol.rates import default_factor, has_default_factor, shortening_of
from stretto.joined.protocol.reporting.first_lines import describe_factor
from stretto.joined.protocol.run_state import RunConfig, RunState


def test_the_factor_ramps_up_with_the_machines_that_contribute():
    rounds = (2, [1] * 4), (16, [1] * 4), (32, [1] * 4), (48, [1]), (64, [1] * 64), (64, [4, 1])
    found = [default_factor(RunState(steps=steps), shares) for steps, shares in rounds]
    assert 1 < found[0] < found[1] < found[2] and [*map(shortening_of, found[2:])] == [4, 1, 8, 1]


def test_machines_that_cannot_shorten_an_epoch_do_not_raise_the_factor():
    assert [round(default_factor(RunState(steps=32), [1] * 4, most), 2) for most in (1, 2, 9)] == [1, 1.3, 1.68]
    assert not describe_factor(RunConfig(options=Options(), machines=4), makes_fewer_steps=True, max_shortening=1)


@pytest.mark.parametrize(
    ("options", "is_divided"), [(Options(strategy="diloco"), True), (Options(last_step=9), True), (Options(), False)]
)
def test_an_explicit_strategy_and_a_fixed_number_of_steps_get_no_factor(options, is_divided):
    assert not has_default_factor(options, is_divided=is_divided)


@pytest.mark.parametrize(
    ("kind", "extra", "option", "expected"),
    [
        ("AdamW", {}, None, 2),
        ("Adadelta", {}, None, 2),
        ("Adam", {"d": 1}, None, 1),
        ("SGD", {}, None, 1),
        ("SGD", {}, 3, 3),
        ("Adam", {}, 1, 1),
    ],
)
def test_a_rate_is_multiplied_only_inside_the_step_and_keeps_its_type(kind, extra, option, expected):
    own, rates = torch.tensor(1.0), LearningRates(option)
    optimizer = getattr(torch.optim, kind)([{"params": [torch.zeros(1)], **extra}], own)
    optimizer.register_state_dict_post_hook(rates.save_own)
    for _ in range(2):
        rates.restore()
        rates.apply(optimizer, "0.0", Resume(1, factor=2))
    assert optimizer.state_dict()["param_groups"][0]["lr"] == 1
    assert optimizer.param_groups[0]["lr"].item() == expected
    rates.restore()
    assert optimizer.param_groups[0]["lr"] is own and own == 1


@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_the_factor_stays_out_of_a_rate_that_decays_inside_each_step(kind):
    optimizer, rates = torch.optim.Adam([torch.zeros(1)], kind(1.0)), LearningRates(3)
    for _ in range(3):
        rates.apply(optimizer, "0.0", Resume(1))
        optimizer.param_groups[0]["lr"] *= 0.5
        rates.restore()
    assert optimizer.param_groups[0]["lr"] == 0.125


@pytest.mark.parametrize(("are_limits", "expected"), [(False, 2), (True, 1)])
def test_a_replaced_rate_stays_a_tensor_and_the_script_s_own_is_reported(are_limits, expected):
    optimizer = torch.optim.Adam([torch.zeros(1)], torch.tensor(1.0))
    resume = Resume(1, rates={"0.0": [2.0]}, rates_are_limits=are_limits)
    assert LearningRates(None).apply(optimizer, "0.0", resume) == [1]
    assert optimizer.param_groups[0]["lr"].item() == expected


@pytest.mark.parametrize("groups", ["shared", "copied", "separate"])
def test_an_optimizer_inside_a_wrapper_gets_the_factor_once_and_only_in_its_step(groups):
    wrapper, inner = (torch.optim.Adam([torch.zeros(1)], 1.0) for _ in range(2))
    rates, used, (group,) = LearningRates(3), [], inner.param_groups
    if groups == "shared":
        wrapper.param_groups = inner.param_groups
    for _ in range(3):
        rates.apply(wrapper, "0.0", Resume(1))
        if groups == "copied":
            group["lr"] = wrapper.param_groups[0]["lr"]
        rates.apply(inner, "1.0", Resume(1))
        used.append(group["lr"])
        rates.restore(inner)
        rates.restore()
    assert used == [1, 3, 3] and group["lr"] == wrapper.param_groups[0]["lr"] == 1


@pytest.mark.parametrize(
    ("kind", "extra", "is_sparse", "resume", "expected"),
    [
        ("AdamW", {}, False, Resume(1, shortening=2), {"betas": (0.9**2, 0.999)}),
        ("AdamW", {}, False, Resume(1, averages_weights=True), {}),
        ("AdamW", {"train_mode": True}, False, Resume(1, shortening=2), {}),
        ("Muon", {}, False, Resume(1, shortening=4), {"momentum": 0.95**4}),
        ("SGD", {"momentum": 0.9}, False, Resume(1, shortening=4), {}),
        ("SparseAdam", {}, True, Resume(1, averages_weights=True), {"betas": (0, 0.999)}),
        ("SGD", {"momentum": 0.9, "use_muon": True}, False, Resume(1, shortening=4), {}),
        ("SparseAdam", {}, True, Resume(1), {}),
    ],
)
def test_local_steps_shorten_the_momentum_of_adam_and_muon_inside_the_step(kind, extra, is_sparse, resume, expected):
    weight, rates = torch.zeros(2, 2), LearningRates(None)
    weight.grad = torch.eye(2).to_sparse() if is_sparse else torch.eye(2)
    optimizer = getattr(torch.optim, kind)([{"params": [weight], **extra}], 1.0)
    optimizer.register_state_dict_post_hook(rates.save_own)
    own, saved = dict(optimizer.param_groups[0]), optimizer.state_dict()
    for _ in range(2):
        rates.restore()
        rates.apply(optimizer, "0.0", resume)
    assert optimizer.param_groups[0] == own | expected and optimizer.state_dict() == saved
    rates.restore()
    assert optimizer.param_groups[0] == own
