"""With staleness 0, agents with a parameter server train the same samples to the same weights as with all-reduce."""

from __future__ import annotations

import pytest
from pushers import OPTIMIZERS, train
from support.dying_agents import SAMPLES, nearly_equal
from support.processes import agents

pytestmark = pytest.mark.network


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("kind", "size", "link"),
    [
        *((kind, size, "tcp") for kind in sorted(OPTIMIZERS) for size in (2, 4)),
        ("momentum", 1, "tcp"),
        ("adam", 3, "shm"),
        ("momentum", 4, "shm"),
    ],
)
def test_bsp_equals_all_reduce(kind: str, size: int, link: str) -> None:
    """Sample by sample and step by step, also where batch sizes differ, and over the end of an epoch."""
    served, reduced = (agents(size, train, s, kind, link=link) for s in ("bsp", "allreduce"))
    for one, other in zip(served, reduced, strict=True):
        assert one["drawn"] == other["drawn"]
        assert one["proof"] == other["proof"] and f"{SAMPLES} samples, each exactly once in each of 2" in one["proof"]
        assert nearly_equal(one["weights"], other["weights"], within=1e-12)
    assert len({life["digest"] for life in served}) == 1


@pytest.mark.proof
def test_runs_are_identical_for_all_partition_sizes_and_replicas() -> None:
    runs = [agents(3, train, s) for s in ("bsp", "bsp", "bsp(slot=1024)", "bsp(replicas=1)", "bsp(replicas=3)")]
    assert runs[1:] == runs[:-1]
