"""Switches from every strategy to every other one during training. Each case takes about five CPU minutes."""

from __future__ import annotations

import pytest
from support.strategy_changes import check_all_changes

import stretto.strategies  # noqa: F401  registers their names
from stretto.simulation import all_strategies

pytestmark = [pytest.mark.network, pytest.mark.slow, pytest.mark.proof]


@pytest.mark.parametrize("link", ["tcp", "shm"])
def test_after_every_change_of_strategy_weights_are_equal_and_samples_trained_once(link: str) -> None:
    check_all_changes([str(strategy) for strategy in all_strategies()], link, deadline=900)
