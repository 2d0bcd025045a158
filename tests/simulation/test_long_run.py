"""Long runs in which members come and go: training continues, and what the processes hold does not grow.

The step, the sessions, the membership protocol and the collectives are the real ones, in virtual time.
"""

from __future__ import annotations

import gc
import os
from collections import Counter
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from statistics import median

import psutil
import pytest
from endless_cluster import KEPT_STEPS, EndlessCluster, objects_held_by

import stretto.strategies  # noqa: F401  registers their names
from stretto.core.registry import parse

pytestmark = pytest.mark.slow

LIMIT = 1 << 24
"""Exchange numbers repeat after this many rounds: 4 days of steps that take 20 ms."""


@dataclass(frozen=True)
class Usage:
    """What is in use at one moment.

    Attributes:
        coordinator: objects that the coordinator's membership holds.
        membership, session: objects that these parts of the agent that never leaves hold, between two rounds.
        instances: those that the run has added, for each agent that the cluster keeps. It keeps dead ones for a while.
    """

    coordinator: int
    membership: int
    session: int
    instances: float
    descriptors: int

    @classmethod
    def now(cls, cluster: EndlessCluster, instances_before: int) -> Usage:
        agent = next(agent for agent in cluster.members if agent.label == 0)
        held_in_a_round = []
        for _ in range(40):
            cluster.run_for(0.025)
            held_in_a_round.append(objects_held_by(cluster, agent.session))
        return cls(
            coordinator=objects_held_by(cluster, cluster.agents[0].membership),
            membership=objects_held_by(cluster, agent.membership),
            session=min(held_in_a_round),
            instances=(count_instances() - instances_before) / len(cluster.agents),
            descriptors=len(os.listdir("/proc/self/fd")),
        )


def count_instances() -> int:
    """Return the number of instances of all classes of Stretto, except for the simulation's own."""
    gc.collect()
    modules = Counter(str(type(x).__module__) for x in gc.get_objects())
    return sum(n for module, n in modules.items() if module.startswith("stretto.") and "simulation" not in module)


def medians(usages: Sequence[Usage]) -> list[float]:
    return [median(values) for values in zip(*map(astuple, usages), strict=True)]


def check_long_run(rounds: int) -> int:
    """Train for ``rounds`` rounds with one agent that stays and one that comes and goes; return the growth in bytes."""
    instances_before = count_instances()
    cluster = EndlessCluster(parse("allreduce", "strategy"), 2, changing=[1], first_round=LIMIT - rounds // 2)
    process, resident, usages = psutil.Process(), [], []
    with cluster.running():
        for part in range(1, 10):
            cluster.train(rounds * part // 9)
            usages.append(Usage.now(cluster, instances_before))
            resident.append(process.memory_info().rss)
    assert cluster.num_changes > rounds / 1000 and cluster.record.epochs > (rounds - 2 * KEPT_STEPS) / 60
    early, late = medians(usages[3:6]), medians(usages[6:])  # (at first the cluster keeps more and more dead agents)
    assert all(after <= 1.05 * before for before, after in zip(early, late, strict=True)), usages
    return resident[-1] - resident[1]


@pytest.mark.proof
def test_in_a_thousand_steps_with_changing_members_nothing_grows() -> None:
    check_long_run(1_200)


@pytest.mark.proof
@pytest.mark.timeout(3 * 3600)  # (it takes over 20 minutes of a core, which it shares with other tests)
def test_in_a_hundred_thousand_steps_with_changing_members_nothing_grows() -> None:
    assert check_long_run(100_000) < 8 << 20


@pytest.mark.parametrize(
    ("strategy", "rounds"),
    [
        ("allreduce(topology=ring)", 600),
        pytest.param("allreduce(topology=ring)", 20_000, marks=pytest.mark.proof),
    ],
)
def test_training_continues_while_all_members_are_replaced(strategy: str, rounds: int) -> None:
    cluster = EndlessCluster(parse(strategy, "strategy"), 3, changing=[0, 1, 2], first_round=LIMIT - rounds // 2)
    first = {agent.uid for agent in cluster.agents[1:]}
    with cluster.running():
        cluster.train(rounds)
    assert (
        first.isdisjoint(agent.uid for agent in cluster.members) and cluster.record.epochs > (rounds - KEPT_STEPS) / 80
    )
