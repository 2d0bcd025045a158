"""Checkpoints with a parameter server: saved while agents train at different speeds, and resumed by any number of
agents.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from pushers import train
from support.dying_agents import SAMPLES
from support.processes import agents

pytestmark = pytest.mark.network


def samples(*runs: list[dict[str, Any]]) -> Counter[int]:
    """How often the agents drew each sample."""
    return Counter(s for lives in runs for life in lives for batch in life["drawn"] for s in batch)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("strategy", "kind", "size"),
    [
        ("bsp", "momentum", 3),
        ("bsp(slot=1024)", "adam", 3),
        ("bsp(slot=1024)", "adam", 1),
        ("bsp(codec=int8, slot=1024)", "momentum", 2),
        ("bsp(codec='feedback(topk(0.1))', slot=1024)", "momentum", 2),
    ],
)
def test_bsp_resumes_exactly_from_a_checkpoint(strategy: str, kind: str, size: int, tmp_path: Path) -> None:
    place = str(tmp_path / "saved")
    before = agents(size, train, strategy, kind, 2, place, 3)
    lives = agents(size, train, strategy, kind, 2, place)
    whole = agents(size, train, strategy, kind, 2)
    assert all(life["resumed"] for life in lives)
    assert samples(before, lives) == Counter(list(range(SAMPLES)) * 2)
    for life, other in zip(lives, whole, strict=True):
        assert (life["digest"], life["proof"]) == (other["digest"], other["proof"])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["bsp(slot=1024)", "ssp(2, slot=1024)", "asp(slot=1024)"])
@pytest.mark.parametrize(("before", "after"), [(3, 3), (3, 2), (2, 3), (3, 1), (1, 3)])
def test_a_run_resumes_with_any_number_of_agents(before: int, after: int, strategy: str, tmp_path: Path) -> None:
    """All start with the same weights and train every sample once, though each agent left after three batches."""
    place = str(tmp_path / "saved")
    first = agents(before, train, strategy, "adam", 2, place, 3)
    lives = agents(after, train, strategy, "adam", 2, place)
    assert all(life["resumed"] for life in lives)
    assert len({life["digest"] for life in lives}) == 1
    assert len({life["begun"]["digest"] for life in lives}) == 1
    assert all(f"{SAMPLES} samples, each exactly once in each of 2 epochs" in life["proof"] for life in lives)
    assert samples(first, lives) == Counter(list(range(SAMPLES)) * 2)


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["bsp", "asp", "delayed_nesterov(3)"])
def test_frequent_checkpoints_do_not_stop_training(strategy: str, tmp_path: Path) -> None:
    """A checkpoint needs one barrier, and the request for it is then done."""
    lives = agents(2, train, strategy, "sgd", 1, str(tmp_path / "saved"), 0, 0.0)
    assert samples(lives) == Counter(range(SAMPLES)) and all(life["drawn"] for life in lives)
    resumed, _ = agents(2, train, strategy, "sgd", 1, str(tmp_path / "saved"))
    assert resumed["begun"]["digest"] == lives[0]["digest"]


@pytest.mark.proof
@pytest.mark.parametrize("size", [3, 2])
@pytest.mark.parametrize("strategies", [("bsp", "allreduce"), ("allreduce", "bsp"), ("asp", "bsp"), ("bsp", "asp")])
def test_another_strategy_resumes_or_reports_why_not(strategies: tuple[str, str], size: int, tmp_path: Path) -> None:
    place = str(tmp_path / "saved")
    first = agents(3, train, strategies[0], "momentum", 2, place, 3)
    lives = agents(size, train, strategies[1], "momentum", 2, place)
    assert all(life["resumed"] for life in lives)
    assert len({life["digest"] for life in lives}) == 1
    assert all(f"{SAMPLES} samples, each exactly once in each of 2 epochs" in life["proof"] for life in lives)
    assert samples(first, lives) == Counter(list(range(SAMPLES)) * 2)
