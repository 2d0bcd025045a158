"""The settings of an update that stands for several batches."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import optim

from stretto.hooks.script.optimizers.larger_batches import count_most_batches, scale_settings, warm_up


def _scale(kind: Any, batches: int, **settings: Any) -> dict[str, Any]:
    optimizer = kind([{"params": [torch.zeros(2, 2)], **settings}])
    return scale_settings(optimizer, optimizer.param_groups[0], batches)


@pytest.mark.parametrize("momentum", [0, 0.9])
@pytest.mark.parametrize("batches", [2, 8])
def test_sgd_goes_as_far_as_alone_and_stays_stable_near_its_limit(momentum: float, batches: int) -> None:
    x = torch.ones(2)
    optimizer = optim.SGD([x], 1.0, momentum)
    (group,) = optimizer.param_groups
    group.update(scale_settings(optimizer, group, batches))
    for _ in range(1000):
        x[1] = 0
        x.grad = torch.tensor([1.9 * (1 + momentum) * x[0], -1])  # a narrow valley with a constant slope
        optimizer.step()
    assert x.tolist() == pytest.approx([0, batches / (1 - momentum)], abs=0.02)


def test_the_momentum_of_sgd_has_a_limit_but_never_falls() -> None:
    assert [_scale(optim.SGD, 8, momentum=own)["momentum"] for own in (0.98, 0.995)] == [0.99, 0.995]


@pytest.mark.parametrize("momentum", [0.96, 0.99, 0.995])
def test_beyond_that_limit_the_rate_makes_a_gradient_go_as_far(momentum: float) -> None:
    settings = _scale(optim.SGD, 8, lr=1, momentum=momentum)
    assert settings["lr"] / (1 - settings["momentum"]) == pytest.approx(8 / (1 - momentum))


def test_an_update_stands_for_no_more_steps_than_its_optimizer_has_a_rule_for() -> None:
    def count(kind: Any, **settings: Any) -> int:
        optimizer = kind([{"params": [torch.zeros(2, 2)], **settings}])
        return count_most_batches(optimizer, optimizer.param_groups[0])

    assert [count(optim.SGD, momentum=own) for own in (0, 0.9, 0.96, 0.98, 0.99, 0.999)] == [8, 8, 4, 2, 1, 1]
    assert [count(optim.AdamW), count(optim.Rprop), count(optim.Adam, d=1e-6)] == [8, 1, 1]


def test_a_dampening_without_effect_gets_none() -> None:
    assert _scale(optim.SGD, 4, dampening=0.5) == {"momentum": 0.75, "dampening": 0}


@pytest.mark.parametrize("kind", [optim.Adam, optim.AdamW, optim.SparseAdam])
def test_adam_gets_a_higher_rate_and_shorter_means(kind: Any) -> None:
    assert _scale(kind, 4, lr=1) == {"lr": 2, "betas": (0.9**4, 0.999**4)}


@pytest.mark.parametrize(("own", "used"), [(0.95, 0.9), (0.5, 0.5), (0, 0)])
def test_the_variance_keeps_enough_samples(own: float, used: float) -> None:
    assert _scale(optim.RAdam, 8, betas=(0.9, own))["betas"][1] == pytest.approx(used)


def test_tensors_stay_tensors() -> None:
    settings = _scale(optim.Adam, 4, lr=torch.tensor(1.0), betas=(torch.tensor(0.9), torch.tensor(0.95)))
    assert all(map(torch.is_tensor, (settings["lr"], *settings["betas"])))


@pytest.mark.parametrize("kind", [optim.RMSprop, optim.Adadelta, optim.Adagrad])
def test_other_normalizing_optimizers_get_a_higher_rate(kind: Any) -> None:
    assert _scale(kind, 4, lr=1) == {"lr": 2}


def test_muon_gets_a_shorter_momentum() -> None:
    assert _scale(type("Muon", (optim.SGD,), {}), 4, lr=1, momentum=0.95) == {"lr": 2, "momentum": 0.95**4}


@pytest.mark.parametrize(
    ("kind", "keys"),
    [(optim.Rprop, {}), (optim.ASGD, {}), (optim.Adam, {"d": 1e-6}), (optim.SGD, {"train_mode": True})],
)
def test_unknown_and_self_tuning_optimizers_keep_their_settings(kind: Any, keys: dict[str, Any]) -> None:
    assert not _scale(kind, 4, **keys)


def test_many_batches_get_the_settings_of_eight() -> None:
    assert _scale(optim.Adam, 64) == _scale(optim.Adam, 8)


def test_the_warm_up_has_few_values() -> None:
    assert {warm_up(4, steps) for steps in range(1000)} == {1, 2, 3, 4}
