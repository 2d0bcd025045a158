"""Actors of PettingZoo worlds as environments of Stable-Baselines3, which then trains one policy for all of them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from pettingzoo import ParallelEnv
from stable_baselines3.common.vec_env import VecEnv
from stable_baselines3.common.vec_env.base_vec_env import VecEnvIndices

from stretto.core.frameworks import check_framework
from stretto.errors import UsageError

check_framework(
    "stable-baselines3",
    {
        VecEnv: """
            close env_is_wrapped env_method get_attr get_images reset set_attr step_async step_wait
            _get_indices _reset_options _reset_seeds _seeds"""
    },
)


class ActorEnvironments(VecEnv):  # type: ignore[misc]
    """Each actor of each world is one environment.

    Example:
        ```python
        environments = stretto.rl.ActorEnvironments([simple_spread_v4.parallel_env() for _ in range(4)])
        model = PPO("MlpPolicy", VecMonitor(environments))
        stretto.rl.prepare(agent, model)
        ```

    Args:
        worlds: Environments with the parallel API, all of the same kind. Their actors see and do the same kind of
            things, and end their episodes together.

    Raises:
        UsageError: The actors differ.
    """

    def __init__(self, worlds: Sequence[ParallelEnv[Any, Any, Any]]) -> None:
        self._worlds, self._actors = list(worlds), list(worlds[0].possible_agents)
        spaces = [(w.observation_space(actor), w.action_space(actor)) for w in worlds for actor in w.possible_agents]
        if any(space != spaces[0] for space in spaces):
            raise UsageError(
                "ActorEnvironments(): the actors have different observations or actions, so they cannot share a "
                "policy: take stretto.rl.Policies, or pad them with supersuit.pad_observations_v0"
            )
        self.render_mode = worlds[0].unwrapped.render_mode
        super().__init__(len(spaces), *spaces[0])
        self._actions: np.ndarray[Any, Any] = np.empty(0)

    def reset(self) -> np.ndarray[Any, Any]:
        """Begin new episodes in all worlds."""
        seeds = self._seeds[:: len(self._actors)]
        seen = [self._reset(world, seed) for world, seed in zip(self._worlds, seeds, strict=True)]
        self._reset_seeds()
        self._reset_options()
        return np.concatenate(seen)

    def step_async(self, actions: np.ndarray[Any, Any]) -> None:
        """Remember the actions for :meth:`step_wait`."""
        self._actions = actions

    def step_wait(self) -> tuple[Any, Any, Any, list[dict[str, Any]]]:
        """Make a step in all worlds, and begin new episodes where one has ended."""
        per_world = self._actions.reshape(len(self._worlds), len(self._actors), *self._actions.shape[1:])
        steps = [self._step(world, actions) for world, actions in zip(self._worlds, per_world, strict=True)]
        seen, rewards, ends, infos = zip(*steps, strict=True)
        return (
            np.concatenate(seen),
            np.concatenate(rewards),
            np.concatenate(ends),
            [info for part in infos for info in part],
        )

    def _step(self, world: ParallelEnv[Any, Any, Any], actions: Any) -> tuple[Any, Any, Any, list[dict[str, Any]]]:
        seen, rewards, terminated, truncated, infos = world.step(dict(zip(self._actors, actions, strict=True)))
        ends = np.array([terminated[actor] or truncated[actor] for actor in self._actors])
        if ends.any() and not ends.all():
            raise UsageError(
                "ActorEnvironments(): some actors have ended their episode before the others: wrap each world in "
                "supersuit.black_death_v3, or take stretto.rl.Policies"
            )
        found = [dict(infos.get(actor, {})) for actor in self._actors]
        stacked = self._stack(seen)
        if ends.all():
            for actor, info, last in zip(self._actors, found, stacked, strict=True):
                info["terminal_observation"] = last
                info["TimeLimit.truncated"] = bool(truncated[actor] and not terminated[actor])
            stacked = self._reset(world, None)
        return stacked, np.array([rewards[actor] for actor in self._actors], dtype=np.float32), ends, found

    def _reset(self, world: ParallelEnv[Any, Any, Any], seed: int | None) -> np.ndarray[Any, Any]:
        return self._stack(world.reset(seed=seed)[0])

    def _stack(self, observations: dict[Any, Any]) -> np.ndarray[Any, Any]:
        return np.stack([observations[actor] for actor in self._actors])

    # What Stable-Baselines3 asks of an environment

    def close(self) -> None:
        """Close all worlds."""
        for world in self._worlds:
            world.close()

    def get_images(self) -> Sequence[Any]:
        """Return a picture of each world."""
        return [world.render() for world in self._worlds]

    def get_attr(self, attr_name: str, indices: VecEnvIndices = None) -> list[Any]:
        """Return an attribute of the world of each actor."""
        return [getattr(world, attr_name) for world in self._worlds_of(indices)]

    def set_attr(self, attr_name: str, value: Any, indices: VecEnvIndices = None) -> None:
        """Set an attribute of the worlds of these actors."""
        for world in self._worlds_of(indices):
            setattr(world, attr_name, value)

    def env_method(self, method_name: str, *args: Any, indices: VecEnvIndices = None, **kwargs: Any) -> list[Any]:
        """Call a method of the world of each actor."""
        return [getattr(world, method_name)(*args, **kwargs) for world in self._worlds_of(indices)]

    def env_is_wrapped(self, wrapper_class: type[Any], indices: VecEnvIndices = None) -> list[bool]:
        """Return that no world has a wrapper of Gymnasium."""
        return [False for _ in self._worlds_of(indices)]

    def _worlds_of(self, indices: VecEnvIndices) -> Iterable[ParallelEnv[Any, Any, Any]]:
        return [self._worlds[index // len(self._actors)] for index in self._get_indices(indices)]
