"""Measures how many bytes a strategy sends, by simulating runs without faults.

Two runs differ by some whole windows of the strategy, after which its exchanges repeat. What is sent at the beginning
and at the end is in both, so their difference is what the windows send.
"""

from __future__ import annotations

import math
from typing import Final

import torch

from stretto.core import Strategy
from stretto.errors import UsageError
from stretto.simulation.checks import InvariantError
from stretto.simulation.cluster import SimulatedCluster
from stretto.simulation.toy_problem import ToyProblem
from stretto.strategies.schedules import repeating_period

_MIN_STEPS: Final = 16
"""The minimum number of steps in a run."""
_TENSORS: Final = 4
STEP_SECONDS: Final = 10.0
"""Seconds of a step: much longer than a message takes, as in real training."""


def bytes_per_step(strategy: Strategy, agents: int = 4, parameters: int = 131072) -> float:
    """Return the bytes of tensors that an agent sends in a step, as the mean over agents and whole windows.

    The model has four tensors in float32. Each machine has two agents.

    Raises:
        UsageError: there are fewer than 2 agents or 4 parameters.
    """
    sizes = tensor_sizes(agents, parameters)
    begin, window = repeating_period(strategy)
    steps = window * math.ceil(_MIN_STEPS / window)
    short, long = (_run(strategy, agents, sizes, begin + n * steps) for n in (1, 2))
    return (long - short) / (agents * steps)


def tensor_sizes(agents: int, parameters: int) -> tuple[int, ...]:
    """Return the sizes of the model's tensors.

    Raises:
        UsageError: there are fewer than 2 agents or 4 parameters.
    """
    if agents < 2 or parameters < _TENSORS:
        raise UsageError(f"{agents} agents, {parameters} parameters: give at least 2 and {_TENSORS}")
    return tuple(parameters * (i + 1) // _TENSORS - parameters * i // _TENSORS for i in range(_TENSORS))


def _run(strategy: Strategy, agents: int, sizes: tuple[int, ...], steps: int) -> int:
    """Return the bytes that all agents send in a run of ``steps`` steps."""
    world = SimulatedCluster(0, strategy, agents, (), task=_create_problem(sizes, agents * steps))
    world.step_seconds = STEP_SECONDS
    with world.running():
        world.clock.run(math.inf)
    if not world.clock.halted:
        raise InvariantError(f"with {strategy} the training did not end")
    return world.data_network.nbytes


def _create_problem(sizes: tuple[int, ...], samples: int) -> ToyProblem:
    """Create a problem with one sample for each batch, all with the same gradient."""
    parameters = sum(sizes)
    return ToyProblem(
        coefficients=torch.full((samples,), 0.5),
        weighted_targets=torch.randn(parameters, generator=torch.Generator().manual_seed(0)).expand(
            samples, parameters
        ),
        sizes=sizes,
        batch_size=1,
        epochs=1,
        ballast=0,
        measures_network=False,
        number_fraction=0.0,
        draws_late=True,
    )
