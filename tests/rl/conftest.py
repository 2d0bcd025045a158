"""Fixtures of the tests of reinforcement learning."""

from __future__ import annotations

import pytest


@pytest.fixture(scope="module")
def stable_baselines3() -> None:
    """Import Stable-Baselines3 once, and not in every agent."""
    pytest.importorskip("stable_baselines3")
    import small_environments  # noqa: F401

    import stretto.rl.sb3  # noqa: F401
