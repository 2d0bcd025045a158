"""The mean and standard deviation of values that the agents have in parts, such as the advantages of a batch."""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor

from stretto.agent.agent import Agent

_EPSILON: Final = 1e-8
_CALL: Final = "an exchange of moments"


def normalize(agent: Agent, x: Tensor) -> Tensor:
    """Return ``x`` with mean 0 and standard deviation 1 over the tensors of all agents.

    Call it on all agents, between the same two steps.

    Example:
        ```python
        advantages = stretto.rl.normalize(agent, advantages)
        ```
    """
    return apply(x, *mean_and_deviation(add_up(agent, sums(x))))


def add_up(agent: Agent, x: Tensor) -> Tensor:
    """Return the sum of ``x`` (float64) over all agents. All call it between the same two steps.

    On one machine this takes place in shared memory, without the communicators.
    """
    total = None if agent.is_waiting else agent.loop.peers_for(_CALL).sum(x, _CALL)
    return x if total is None else total


def sums(x: Tensor) -> Tensor:
    """Return the number of elements, their sum and the sum of their squares, as float64 [3]."""
    x = x.detach().double().cpu()
    return torch.stack([torch.tensor(float(x.numel()), dtype=torch.float64), x.sum(), x.square().sum()])


def mean_and_deviation(total: Tensor) -> tuple[float, float]:
    """Return the mean and the standard deviation from :func:`sums`. One value alone stays as it is."""
    count, first, second = total.tolist()
    if count < 2:
        return 0.0, 1.0
    mean = first / count
    return mean, (max(0.0, second - count * mean**2) / (count - 1)) ** 0.5


def apply(x: Tensor, mean: float, deviation: float) -> Tensor:
    """Return the normalized ``x``."""
    return (x - mean) / (deviation + _EPSILON)
