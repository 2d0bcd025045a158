"""An agent is away, or dies and returns, at every position of a short run with a loop over epochs."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

import stretto.strategies  # noqa: F401  registers their names
from stretto.core.registry import parse
from stretto.simulation import Fault, SimulatedCluster
from stretto.simulation.network import SILENCE
from stretto.simulation.toy_problem import draw_problem

pytestmark = pytest.mark.slow

PROBLEM = draw_problem(random.Random(0), epochs=4)
PROBLEM = replace(
    PROBLEM,
    batch_size=PROBLEM.samples // 6,
    loops_over_epochs=True,
    ballast=0,
    measures_network=False,
    checkpoint_after=2,
)
"""An epoch of three agents has two or three steps."""
STEP_SECONDS = 2.0
STRATEGIES = ["allreduce", "delayed", "diloco(2)", "streaming_diloco(4, 2, 1)", "gossip_sgd(settle=3)", "bsp(slot=16)"]


def faults_at(kind: str, time: float) -> list[Fault]:
    if kind == "pause":
        return [Fault(time, "stop", (2,), SILENCE + 2.0)]
    return [Fault(time, "kill", (2,)), Fault(time + 1.0, "restart", (2,))]


def count_returns(strategy: str, kind: str, times: list[float]) -> int:
    """Check a run with the fault at each of these times. Return in how many of them the agent came back."""
    returns = 0
    for time in times:
        lines: list[str] = []
        cluster = SimulatedCluster(0, parse(strategy, "strategy"), 3, faults_at(kind, time), lines.append, PROBLEM)
        cluster.step_seconds = STEP_SECONDS
        cluster.run()
        assert cluster.outcome == "ended", time
        returns += any("session: healed" in line for line in lines)
    return returns


def test_an_agent_that_is_away_with_any_batch_of_an_epoch_returns() -> None:
    assert count_returns("allreduce", "pause", [1.0, 3.0, 5.0, 7.0, 9.0]) == 5


@pytest.mark.proof
@pytest.mark.parametrize("kind", ["pause", "kill"])
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_return_of_an_agent_at_any_moment_does_no_harm(strategy: str, kind: str) -> None:
    times = [0.5 + 0.75 * i for i in range(32)]
    assert count_returns(strategy, kind, times) > len(times) / 2
