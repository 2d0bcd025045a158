"""Lets the agents train on their rollouts as one process would on all of them.

PPO and A2C normalize the advantages of each minibatch, and PPO ends an update when the policy has changed too much.
Both depend on the whole minibatch, of which each agent has a part.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from stable_baselines3.common.buffers import RolloutBuffer
from stable_baselines3.common.on_policy_algorithm import OnPolicyAlgorithm

from stretto.agent.agent import Agent
from stretto.rl.moments import add_up, apply, mean_and_deviation, sums
from stretto.rl.updates import Updates


class SharedRollout:
    """Yields the minibatches of a rollout buffer, with advantages that are normalized over all agents.

    It takes the place of the buffer during an update. The order of the samples is chosen for all epochs at once, so
    that the agents exchange moments only once in an update.

    Args:
        epochs: How often the rollout is trained.
        normalizes: Whether to normalize advantages.
    """

    def __init__(
        self,
        buffer: RolloutBuffer,
        agent: Agent,
        batch_size: int | None,
        epochs: int,
        *,
        normalizes: bool,
    ) -> None:
        self._buffer = buffer
        order = [draw_order(buffer, batch_size) for _ in range(epochs)]
        moments: list[tuple[float, float]] | None = None
        if normalizes:
            advantages = torch.from_numpy(buffer.advantages).flatten()
            own = torch.stack([sums(advantages[indices]) for epoch in order for indices in epoch])
            moments = [mean_and_deviation(total) for total in add_up(agent, own)]
        self._moments = iter(moments) if moments is not None else None
        self._order = iter(order)

    def get(self, batch_size: int | None = None) -> Iterator[Any]:
        """Yield the minibatches of the next epoch."""
        for indices in next(self._order):
            samples = self._buffer._get_samples(indices)
            if self._moments is not None:
                mean, deviation = next(self._moments)
                samples = samples._replace(advantages=apply(samples.advantages, mean, deviation))
            yield samples

    def __getattr__(self, name: str) -> Any:
        return getattr(self._buffer, name)


def draw_order(buffer: RolloutBuffer, batch_size: int | None) -> list[np.ndarray[Any, Any]]:
    """Return the indices of each minibatch, drawn as the buffer draws them."""
    buffer._get_samples = lambda indices, env=None: indices
    try:
        return list(buffer.get(batch_size))
    finally:
        del buffer._get_samples


class SharedLimit(float):
    """A number with which agents compare the mean of their values, so that all of them decide alike.

    ``value > factor * limit`` is true on all agents or on none. Each agent makes the same comparisons.
    """

    __array_ufunc__ = None  # (so that NumPy leaves the comparison to this class)
    mean: Callable[[float], float]

    def __new__(cls, limit: float, mean: Callable[[float], float]) -> SharedLimit:
        """Create a limit. ``mean`` returns the mean of a value over agents."""
        self = super().__new__(cls, limit)
        self.mean = mean
        return self

    def __rmul__(self, factor: float) -> SharedLimit:
        return SharedLimit(factor * float(self), self.mean)

    def __lt__(self, value: Any) -> bool:
        return float(self) < self.mean(float(value))


@contextmanager
def shared_rollout(model: OnPolicyAlgorithm, agent: Agent, updates: Updates) -> Iterator[None]:
    """Let ``model.train()`` use the minibatches of all agents inside the context."""
    names = ("rollout_buffer", "normalize_advantage", "target_kl")
    before = {name: vars(model)[name] for name in names if name in vars(model)}

    def mean_divergence(own: float) -> float:
        counts = not updates.is_idle  # (an agent that has just joined has acted with another policy)
        total, agents = add_up(agent, torch.tensor([own if counts else 0.0, counts], dtype=torch.float64)).tolist()
        return total / agents if agents else 0.0

    model.rollout_buffer = SharedRollout(
        model.rollout_buffer,
        agent,
        getattr(model, "batch_size", None),
        getattr(model, "n_epochs", 1),
        normalizes=model.normalize_advantage,
    )
    model.normalize_advantage = False
    if before.get("target_kl") is not None:
        model.target_kl = SharedLimit(model.target_kl, mean_divergence)
    try:
        yield
    finally:
        vars(model).update(before)
