"""One PettingZoo world whose actors live in several processes.

Every agent simulates the whole world, and decides for some of its actors. In each step the agents exchange these
decisions, which are a few bytes, and all simulations make the same step. So no process owns the world: if an agent
dies, the others take over its actors in the next step.

That is for actors that must meet in one world. Where each agent can have a world of its own, that is faster.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch
from gymnasium import spaces
from pettingzoo import ParallelEnv
from pettingzoo.utils import BaseParallelWrapper

from stretto.agent.agent import Agent
from stretto.errors import ActingFailed, Disagreement, UsageError

_CALL: Final = "SharedWorld.step()"
_TOLERANCE: Final = 1e-4
"""By how much sums of observations may differ: processors of different types round differently."""


class SharedWorld(BaseParallelWrapper):  # type: ignore[misc]
    """A PettingZoo environment with the parallel API, of which this process holds some actors.

    Use it as any other environment, with two differences: ``step()`` takes the actions of :attr:`own` actors only, and
    ``reset()`` needs a seed, which is the same on all agents.

    Example:
        ```python
        world = stretto.rl.SharedWorld(agent, simple_tag_v4.parallel_env())
        observations, _ = world.reset(seed=0)
        while world.agents:
            actions = {actor: act(observations[actor]) for actor in world.own}
            observations, rewards, *_ = world.step(actions)
        ```

    Args:
        agent: The agent from ``stretto.join()``.
        world: The environment. After ``reset(seed=...)`` it must always do the same for the same actions.

    Raises:
        UsageError: The actions are not arrays of numbers.
    """

    def __init__(self, agent: Agent, world: ParallelEnv[Any, Any, Any]) -> None:
        super().__init__(world)
        self._agent, self._steps, self._fingerprint = agent, 0, 0.0
        self._widths = {actor: self._count_numbers(actor) for actor in self.possible_agents}

    def _count_numbers(self, actor: Any) -> int:
        """Return how many numbers an action of this actor has."""
        space = self.action_space(actor)
        if not isinstance(space, spaces.Discrete | spaces.Box | spaces.MultiDiscrete | spaces.MultiBinary):
            raise UsageError(
                f"SharedWorld: the actions of {actor} are {space}: use Discrete, Box or MultiDiscrete actions"
            )
        return math.prod(space.shape)

    @property
    def own(self) -> list[Any]:
        """The actors for which this process decides in the next step. It gets more of them if an agent is lost."""
        if self._agent.is_waiting:  # it plays alone until it has joined
            return list(self.agents)
        rank, size = self._agent.rank, self._agent.size
        return [actor for i, actor in enumerate(self.possible_agents) if i % size == rank and actor in self.agents]

    def reset(self, seed: int | None = None, options: dict[str, Any] | None = None) -> tuple[Any, Any]:
        """Begin a new episode.

        An agent that joins the others has other numbers of episodes, so derive the seed from something that all agents
        have in common, such as the number of the update (:class:`stretto.rl.Updates`).

        Raises:
            UsageError: There is no seed.
        """
        if seed is None:
            raise UsageError("SharedWorld.reset(): give all agents the same seed, or their worlds would differ")
        observations, infos = super().reset(seed=seed, options=options)
        self._steps, self._fingerprint = 0, self._sum(observations) + seed
        return observations, infos

    def step(self, actions: Mapping[Any, Any]) -> tuple[Any, Any, Any, Any, Any]:
        """Make one step together with the other agents. Those without living actors of their own call it, too.

        Args:
            actions: The actions of the :attr:`own` actors; others are ignored. If an agent is lost, its actors do
                nothing in this step.

        Returns:
            What the environment returns, for the actors of all agents.

        Raises:
            UsageError: An action is missing.
            ActingFailed: An action is NaN.
            Disagreement: The worlds of the agents differ.
        """
        decided = self._exchange({actor: self._encode(actor, actions) for actor in self.own})
        joint = {actor: self._decode(actor, decided.get(actor)) for actor in self.agents}
        result: tuple[Any, Any, Any, Any, Any] = super().step(joint)
        self._steps, self._fingerprint = self._steps + 1, self._sum(result[0])
        return result

    def _encode(self, actor: Any, actions: Mapping[Any, Any]) -> Any:
        """Return the action of an own actor as a flat array.

        Raises:
            UsageError: There is none.
            ActingFailed: It is NaN, which would spoil the worlds of all agents.
        """
        if actor not in actions:
            raise UsageError(f"SharedWorld.step(): there is no action for {actor}, which this process holds")
        action = np.asarray(actions[actor]).reshape(-1)
        if np.isnan(action).any():
            raise ActingFailed(
                f"agent {self._agent.label}, step {self._steps:,} of the episode: the action of {actor} is NaN: look "
                "at its policy"
            )
        return action

    def _exchange(self, actions: dict[Any, Any]) -> dict[Any, Any]:
        """Return the actions of all agents.

        They are averaged, which is the fastest exchange: a row for each actor, with a 1 and its action, is 0 on all
        agents but one. Further rows say where the world of each agent is.

        Raises:
            Disagreement: The worlds differ.
        """
        agent = self._agent
        if agent.link == "none" or agent.is_waiting:
            return actions
        actors = len(self.possible_agents)
        rows = torch.zeros(actors + agent.size, 1 + max(2, *self._widths.values()), dtype=torch.float64)
        for i, actor in enumerate(self.possible_agents):
            if actor in actions:
                rows[i, 0], rows[i, 1 : 1 + self._widths[actor]] = 1, torch.as_tensor(actions[actor])
        rows[actors + agent.rank, :3] = torch.tensor([1, self._steps, self._fingerprint])
        found = agent.loop.peers_for(_CALL).mean(rows, _CALL)
        found[:, 1:] /= found[:, :1]  # (NaN where nobody has written anything)
        self._check([(rank, row[1], row[2]) for rank, row in enumerate(found[actors:].tolist()) if row[0]])
        return {
            actor: found[i, 1 : 1 + self._widths[actor]].numpy()
            for i, actor in enumerate(self.possible_agents)
            if found[i, 0]
        }

    def _check(self, reports: list[tuple[int, float, float]]) -> None:
        """Check that all agents have simulated the same.

        Args:
            reports: The rank of each agent, the steps of its episode, and the sum of its last observations.

        Raises:
            Disagreement: They have not. The message names the first agent that differs.
        """
        (first, first_step, first_sum), *others = reports
        for rank, step, fingerprint in others:
            same_sum = math.isclose(fingerprint, first_sum, rel_tol=_TOLERANCE, abs_tol=_TOLERANCE)
            if round(step) != round(first_step) or not same_sum:
                raise Disagreement(
                    f"the worlds of agents {first} and {rank} differ after {first_step:.0f} and {step:.0f} steps of "
                    "the episode: call reset() at the same points with the same seed, and let the environment draw all "
                    "its random numbers from that seed"
                )

    def _sum(self, observations: Mapping[Any, Any]) -> float:
        """Return a number that differs if worlds do."""
        flat = [
            (i + 1)
            * float(np.sum(spaces.flatten(self.observation_space(actor), observations[actor]), dtype=np.float64))
            for i, actor in enumerate(self.possible_agents)
            if actor in observations
        ]
        return math.fsum(flat)

    def _decode(self, actor: Any, action: Any) -> Any:
        """Return an action as the environment wants it; None is the action of an agent that was lost."""
        space = self.action_space(actor)
        if isinstance(space, spaces.Discrete):
            return int(space.start) if action is None else round(float(action[0]))
        if isinstance(space, spaces.Box):
            return np.clip(
                np.zeros(space.shape) if action is None else action.reshape(space.shape), space.low, space.high
            ).astype(space.dtype)
        return (np.zeros(space.shape) if action is None else np.round(action).reshape(space.shape)).astype(space.dtype)
