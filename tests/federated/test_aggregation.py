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


def test_trimming_leaves_out_at_least_one_client_at_each_end() -> None:
    updates = torch.tensor([[1e6], [1.0], [1.0], [1.0]])
    assert parse("trimmed_mean(0.2)", "aggregation").combine(updates, EVEN[:4]).item() == 1


@pytest.mark.parametrize(
    ("strategy", "reason"),
    [
        ("fedavg(2, aggregation=median)", "needs clients=3"),
        ("fedavg(2, aggregation=clipped(1, trimmed_mean))", "needs clients=3"),
        ("fedavg(5, aggregation=krum(1, keep=5))", "needs clients=6"),
        ("fedavg(7, aggregation=krum(2, keep=8))", "needs clients=10"),
        ("fedbuff(9, size=2, aggregation=median)", "needs size=3"),
        ("fedavg(aggregation=clipped(1, private_mean))", "must be the whole aggregation"),
    ],
)
def test_a_rule_that_could_not_keep_its_bound_is_refused(strategy: str, reason: str) -> None:
    with pytest.raises(UsageError, match=reason):
        parse(strategy, "federated")


def test_private_updates_are_clipped_and_noisy() -> None:
    rule = parse("private_mean(0.5, clip=2)", "aggregation")
    updates = torch.full((10, 4000), 1e3)
    result = rule.combine(updates, torch.rand(10))
    exact = 2 / 4000**0.5  # (each update has the norm 2 after clipping)
    assert result.mean().item() == pytest.approx(exact, abs=0.01)
    assert result.std().item() == pytest.approx(0.5 * 2 / 10, rel=0.1)
    assert not torch.equal(result, rule.combine(updates, torch.rand(10)))
