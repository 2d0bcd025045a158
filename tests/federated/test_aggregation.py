"""How updates are combined, and how far a bad one can move the result."""

from __future__ import annotations

import pytest
import torch

from stretto.core.registry import parse
from stretto.errors import UsageError

HONEST = torch.tensor([[1.0, -1.0], [1.1, -1.1], [0.9, -0.9], [1.0, -1.0], [1.0, -1.0]])
EVEN = torch.full((7,), 1 / 7)


@pytest.mark.parametrize("rule", ["median", "trimmed_mean(0.3)", "krum(2)", "krum(2, keep=3)", "clipped(1, median)"])
def test_two_of_seven_updates_cannot_move_the_result_far(rule: str) -> None:
    updates = torch.cat([HONEST, torch.tensor([[1e6, 1e6], [-1e9, 1e3]])])
    result = parse(rule, "aggregation").combine(updates, EVEN)
    assert (result - HONEST.mean(0)).abs().max() < 0.5


def test_the_mean_weighs_updates() -> None:
    weights = torch.tensor([0.5, 0.5, 0, 0, 0], dtype=torch.float64)
    assert parse("mean", "aggregation").combine(HONEST, weights).tolist() == pytest.approx([1.05, -1.05])


def test_clipping_leaves_small_updates_as_they_are() -> None:
    rule = parse("clipped(5)", "aggregation")
    updates = torch.tensor([[3.0, 4.0], [30.0, 40.0]])
    assert rule.combine(updates, torch.tensor([0.5, 0.5])).tolist() == pytest.approx([3, 4])


def test_krum_needs_enough_clients() -> None:
    with pytest.raises(UsageError, match="needs the updates of 7 clients, and this round has 5"):
        parse("krum(2)", "aggregation").combine(HONEST, EVEN[:5])


@pytest.mark.slow
@pytest.mark.xdist_group("privacy")  # (for its import of opacus)
def test_private_updates_are_clipped_and_noisy_and_the_cost_is_known() -> None:
    pytest.importorskip("opacus", reason="pip install 'stretto[privacy]'")
    rule = parse("private_mean(0.5, clip=2)", "aggregation")
    updates = torch.full((10, 4000), 1e3)
    result = rule.combine(updates, torch.rand(10))
    exact = 2 / 4000**0.5  # (each update has the norm 2 after clipping)
    assert result.mean().item() == pytest.approx(exact, abs=0.01)
    assert result.std().item() == pytest.approx(0.5 * 2 / 10, rel=0.1)
    assert not torch.equal(result, rule.combine(updates, torch.rand(10)))
    once, often = (rule.epsilon([0.1] * rounds, 100) for rounds in (1, 100))
    assert 0 < once < often < rule.epsilon([1.0] * 100, 100)


@pytest.mark.slow
@pytest.mark.xdist_group("privacy")  # (for its import of opacus)
def test_noise_of_the_clients_costs_more_than_that_of_the_server() -> None:
    pytest.importorskip("opacus", reason="pip install 'stretto[privacy]'")
    strategy = parse("fedavg(2, noise=gaussian(4, clip=0.1))", "federated")
    change = strategy.noise.apply(torch.full((4000,), 7.0))
    assert change.std().item() == pytest.approx(0.4, rel=0.1)
    assert strategy.noise.epsilon(10, 100) > parse("private_mean(4)", "aggregation").epsilon([0.1] * 10, 100)
