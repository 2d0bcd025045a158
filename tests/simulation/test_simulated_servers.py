"""Simulated runs with servers: they do not change the result, fail like agents, and violate no guarantee."""

from __future__ import annotations

import pytest

import stretto.strategies  # noqa: F401  registers their names
from stretto.core.registry import parse
from stretto.core.world import FIRST_SERVER
from stretto.simulation import Fault, SimulatedCluster, SimulationOptions, draw_run, run_one, run_seeds
from stretto.simulation.faults import Kind

pytestmark = pytest.mark.slow

STRATEGIES = ["allreduce(topology=ring)", "local_sgd(4)"]
every_strategy = pytest.mark.parametrize("text", STRATEGIES)


def ends(world: SimulatedCluster) -> set[tuple[float, ...]]:
    """The weights with which agents ended."""
    return {tuple(trainer.weights.tolist()) for trainer in world.trainers.values() if trainer.finished}


@every_strategy
def test_servers_do_not_change_the_result(text: str) -> None:
    strategy = parse(text, "strategy")
    plain = run_one(3, strategy, 3, ())
    served = SimulatedCluster(3, strategy, 3, (), task=plain.problem, servers=2)
    served.run()
    assert (served.outcome, served.steps) == ("ended", plain.steps)
    assert len(ends(plain)) == 1 and ends(plain) == ends(served)


@every_strategy
@pytest.mark.parametrize("runs", [5, pytest.param(30, marks=pytest.mark.proof)])
def test_random_faults_with_servers_violate_no_guarantee(text: str, runs: int) -> None:
    tally = run_seeds(range(runs), parse(text, "strategy"), SimulationOptions("storm", servers=2))
    assert tally.breaks == ()
    assert tally.outcomes["ended"] > runs * 2 / 3 and tally.steps > 3 * runs


def test_faults_affect_servers_and_agents() -> None:
    faults = [fault for seed in range(100) for fault in draw_run(seed, SimulationOptions("storm", servers=2))[1]]
    struck = {fault.kind for fault in faults if max(fault.labels) >= FIRST_SERVER}
    assert struck == {"kill", "fall", "power", "restart", "leave", "cut", "stop", "snap", "sever", "suspect"}
    assert str(Fault(1.0, "kill", (FIRST_SERVER + 1,))).startswith("  1.000 kill s1: dies")


def test_without_servers_seeds_give_the_same_faults() -> None:
    assert max(max(fault.labels) for seed in range(100) for fault in draw_run(seed, SimulationOptions("storm"))[1]) < 5


@every_strategy
def test_training_continues_without_a_server_which_joins_again(text: str) -> None:
    lost, back = Fault(0.3, "kill", (FIRST_SERVER,)), Fault(0.6, "restart", (FIRST_SERVER,))
    world = run_one(5, parse(text, "strategy"), 3, (lost, back), servers=1)
    assert world.outcome == "ended" and len(ends(world)) == 1
    views = [view for _, view in sorted(world.invariants.decided.items())]
    served = [[seat.uid for seat in view.members if seat.is_server] for view in views]
    assert served[0] != served[-1] and len(served[0]) == len(served[-1]) == 1


@every_strategy
@pytest.mark.parametrize("kind", ["power", "stop"])
def test_an_unresponsive_server_delays_training_only_briefly(text: str, kind: Kind) -> None:
    silent = Fault(0.3, kind, (FIRST_SERVER,), seconds=30.0 if kind == "stop" else 0.0)
    world = run_one(5, parse(text, "strategy"), 3, (silent,), servers=1)
    assert world.outcome == "ended" and world.clock.now < 20.0
