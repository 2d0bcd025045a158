"""Small environments, and policies without chance, so that the results of two trainings can be compared."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np
import torch
from stable_baselines3.common.buffers import ReplayBuffer
from stable_baselines3.common.policies import ActorCriticPolicy
from stable_baselines3.common.type_aliases import ReplayBufferSamples
from stable_baselines3.common.vec_env import DummyVecEnv

EPISODE = 12


class Signals(gymnasium.Env[Any, Any]):
    """The agent is to answer a signal that moves around. What it sees depends on the seed, not on its answers."""

    def __init__(self, *, continuous: bool = False, size: int = 3, fails_at: int = -1, nan_at: int = -1) -> None:
        self.observation_space = gymnasium.spaces.Box(-9, 9, (size,), np.float32)
        self.action_space = gymnasium.spaces.Box(-1, 1, (1,)) if continuous else gymnasium.spaces.Discrete(2)
        self._fails_at, self._nan_at, self._steps, self._phase = fails_at, nan_at, 0, 0.0

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        if seed is not None:
            self._phase = float(seed)
        self._phase += 0.7
        self._time = 0
        return self._observe(), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        wanted = self._observe()[0] > 0
        self._time, self._steps = self._time + 1, self._steps + 1
        if self._steps == self._fails_at:
            raise RuntimeError("the motor is stuck")
        reward = 1.0 - abs(float(wanted) - float(np.asarray(action).reshape(-1)[0]))
        return self._observe(), np.nan if self._steps == self._nan_at else reward, False, self._time == EPISODE, {}

    def _observe(self) -> Any:
        angles = self._phase + self._time * (1 + np.arange(self.observation_space.shape[0]))
        return (3 * np.sin(angles) + 1).astype(np.float32)


class Goals(gymnasium.ObservationWrapper[Any, Any, Any]):
    """The signals as a dictionary with goals, as hindsight experience replay needs it."""

    def __init__(self) -> None:
        super().__init__(Signals())
        keys = ("observation", "achieved_goal", "desired_goal")
        self.observation_space = gymnasium.spaces.Dict(dict.fromkeys(keys, self.env.observation_space))

    def observation(self, observation: Any) -> Any:
        return dict.fromkeys(self.observation_space, observation)

    def compute_reward(self, achieved: Any, desired: Any, info: Any) -> Any:
        return -np.abs(achieved - desired).sum(-1)


def environments(count: int, **options: Any) -> DummyVecEnv:
    return DummyVecEnv([lambda: Signals(**options)] * count)


class Greedy(ActorCriticPolicy):
    """Takes the most probable action."""

    def forward(self, obs: Any, deterministic: bool = False) -> Any:
        return super().forward(obs, deterministic=True)


class Everything(ReplayBuffer):
    """Samples each transition once, in place of a random choice."""

    def sample(self, batch_size: int, env: Any = None) -> ReplayBufferSamples:
        def flat(x: Any) -> torch.Tensor:
            return torch.as_tensor(x[: self.size()].reshape(self.size() * self.n_envs, -1))

        dones = flat(self.dones * (1 - self.timeouts))
        return ReplayBufferSamples(
            flat(self.observations), flat(self.actions), flat(self.next_observations), dones, flat(self.rewards)
        )
