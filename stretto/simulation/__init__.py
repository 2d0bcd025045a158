"""Simulates whole clusters in virtual time, with random failures: the real code except sockets and clocks."""

from stretto.simulation.checks import InvariantError
from stretto.simulation.cluster import SimulatedCluster
from stretto.simulation.faults import MIXES, Fault
from stretto.simulation.search import (
    Failure,
    SimulationOptions,
    Tally,
    all_strategies,
    compressed_strategies,
    draw_run,
    merge_tallies,
    run_many,
    run_one,
    run_seeds,
    trace_run,
)

__all__ = [
    "MIXES",
    "Failure",
    "Fault",
    "InvariantError",
    "SimulatedCluster",
    "SimulationOptions",
    "Tally",
    "all_strategies",
    "compressed_strategies",
    "draw_run",
    "merge_tallies",
    "run_many",
    "run_one",
    "run_seeds",
    "trace_run",
]
