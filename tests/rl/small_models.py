"""Models of Stable-Baselines3 that train in a moment, and what tests compare of them."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

ENVIRONMENTS = 4


def make(kind: str, parts: int = 1, normalises: bool = False, **options: Any) -> Any:
    """Create a model with its part of the environments and of each minibatch."""
    import stable_baselines3
    from small_environments import Everything, Greedy, environments
    from stable_baselines3.common.vec_env import VecNormalize

    torch.manual_seed(0)
    env = environments(ENVIRONMENTS // parts, **options.pop("environment", {"continuous": kind == "SAC"}))
    settings: dict[str, Any] = {
        "PPO": {"n_steps": 16, "batch_size": 16 * ENVIRONMENTS // parts, "n_epochs": 4, "target_kl": 0.002},
        "A2C": {"n_steps": 8, "normalize_advantage": True, "use_rms_prop": False},
        "DQN": {
            "learning_starts": 0, "replay_buffer_class": Everything, "buffer_size": 1000, "train_freq": 2,
            "target_update_interval": 24, "exploration_initial_eps": 0.0, "exploration_final_eps": 0.0,
        },
        "SAC": {
            "learning_starts": 30, "replay_buffer_class": Everything, "buffer_size": 1000, "train_freq": 2,
            "gradient_steps": 2, "target_update_interval": 2,
        },
    }[kind]  # fmt: skip
    policy = Greedy if kind in ("PPO", "A2C") else "MlpPolicy"
    settings |= {"seed": 5, "device": "cpu", "learning_rate": 0.01, "policy_kwargs": {"net_arch": [8]}} | options
    model = getattr(stable_baselines3, kind)(policy, VecNormalize(env) if normalises else env, **settings)
    if kind == "SAC":  # (it begins with random actions, and draws others while it learns)
        model.action_space.sample = lambda: np.full(1, 0.5, np.float32)
        model.actor.action_dist.sample = model.actor.action_dist.mode
    return model


def summary(model: Any) -> list[Any]:
    parameters = [*model.policy.parameters(), *([model.log_ent_coef] if hasattr(model, "log_ent_coef") else [])]
    weights = [float(p.detach().double().square().sum()) for p in parameters]
    return [weights, model.num_timesteps, model._n_updates]


def observed(model: Any) -> list[float]:
    """Return what a model knows of the observations."""
    statistics = model.get_vec_normalize_env().obs_rms
    return [*statistics.mean.tolist(), *statistics.var.tolist()]
