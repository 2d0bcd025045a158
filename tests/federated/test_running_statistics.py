"""The running statistics of batch norm are those of the data of all clients together."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn

from stretto.core.registry import parse
from stretto.federated.batch_norm import BatchNormStatistics
from stretto.federated.layout import FlatModel
from stretto.federated.rounds import Federation
from stretto.federated.updates import Update

MEANS = (9997.0, 10000.0, 10003.0)
"""Means of the clients' data, whose variance is 1. All together have the variance 1 + (9 + 0 + 9) / 3."""


def vector(mean: float, variance: float = 1.0) -> Tensor:
    norm = nn.BatchNorm1d(1)
    norm.running_mean, norm.running_var = torch.tensor([mean]), torch.tensor([variance])
    return FlatModel(norm).read()


def test_variances_are_combined_exactly_also_around_large_means() -> None:
    """In the first round the means move from 0 to ten thousand."""
    layout = FlatModel(nn.BatchNorm1d(1)).layout
    for start in (0.0, 10_001.0):
        server = Federation(parse("fedavg(3)", "federated"), 1, min_available=3)
        for name in "abc":
            server.add(name, layout, 0.0, vector(start))
        for (name, task), mean in zip(server.take_tasks(), MEANS, strict=True):
            server.receive(name, Update(round=1, change=vector(mean) - task.weights, samples=5), 1.0)
        together = layout.to_state_dict(server.weights)
        assert together["running_mean"].item() == 10_000
        assert together["running_var"].item() == pytest.approx(7, abs=0.01)


def test_a_secure_sum_of_variances_needs_no_single_one() -> None:
    statistics = BatchNormStatistics(FlatModel(nn.BatchNorm1d(1)).layout)
    changes = [statistics.add_distances((vector(mean) - vector(0.0)).double()) for mean in MEANS]
    common = vector(0.0) + statistics.subtract_distances(torch.stack(changes).mean(0))
    assert common[-2:].tolist() == pytest.approx([10_000, 7])


def test_a_client_with_absurd_statistics_does_not_spoil_the_median() -> None:
    layout = FlatModel(nn.BatchNorm1d(1)).layout
    server = Federation(parse("fedavg(3, aggregation=median)", "federated"), 1, min_available=3)
    for name in "abc":
        server.add(name, layout, 0.0, vector(0.0))
    for (name, task), mean in zip(server.take_tasks(), (1.0, 1.2, 1e9), strict=True):
        server.receive(name, Update(round=1, change=vector(mean) - task.weights, samples=5), 1.0)
    assert server.weights[-2:].tolist() == pytest.approx([1.2, 1.04], abs=0.01)


@pytest.mark.slow
@pytest.mark.xdist_group("privacy")  # (for its import of opacus)
@pytest.mark.parametrize("rule", ["clipped(1)", "clipped(1, median)", "private_mean(0.001, clip=1)"])
def test_an_update_that_is_scaled_down_leaves_a_variance(rule: str) -> None:
    """The data lie around 5 with the variance 4. The statistics go a part of the way there, from 0 and 1."""
    layout = FlatModel(nn.BatchNorm1d(1)).layout
    server = Federation(parse(f"fedavg(3, aggregation={rule})", "federated"), 1, min_available=3)
    for name in "abc":
        server.add(name, layout, 0.0, vector(0.0))
    for name, task in server.take_tasks():
        server.receive(name, Update(round=1, change=vector(5.0, 4.0) - task.weights, samples=5), 1.0)
    mean, variance = server.weights[-2:].tolist()
    part = mean / 5
    assert 0 < part < 1
    assert variance == pytest.approx(1 + 3 * part + 25 * part * (1 - part), abs=0.05)


def test_a_late_update_widens_the_variance_by_how_far_its_mean_lies() -> None:
    """The second client has trained from weights that the first one has changed meanwhile."""
    layout = FlatModel(nn.BatchNorm1d(1)).layout
    server = Federation(parse("fedbuff(2, size=1)", "federated"), 2, min_available=2)
    for name in "ab":
        server.add(name, layout, 0.0, vector(0.0))
    for (name, task), mean in zip(server.take_tasks(), (10.0, -10.0), strict=True):
        server.receive(name, Update(round=1, change=vector(mean) - task.weights, samples=5), 1.0)
    part = 2**-0.5
    assert server.weights[-2:].tolist() == pytest.approx([10 - 20 * part, 1 + 400 * part * (1 - part)], rel=1e-5)
