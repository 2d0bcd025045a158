"""Small simulated runs of joined machines."""

from __future__ import annotations

from dataclasses import replace

from stretto.simulation.joined.cluster import JoinedCluster
from stretto.simulation.joined.training import ToyTraining

NEAR, FAR = 1, 5
"""Seeds whose networks have the shortest and the longest delays."""
TWO = ToyTraining(shares=(1, 1), batches=(41, 40), step_seconds=(0.25, 0.25))
THREE = ToyTraining(shares=(3, 2, 1), batches=(48, 32, 16), step_seconds=(0.2, 0.3, 0.6))


def run(training, *faults, seed=NEAR, log=None, **changes):
    cluster = JoinedCluster(seed, len(training.shares), faults, log, replace(training, **changes))
    cluster.run()
    return cluster
