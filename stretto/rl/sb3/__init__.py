"""Trains algorithms of Stable-Baselines3 on many machines: ``stretto.rl.prepare(agent, model)``."""

from __future__ import annotations

import os
from collections import Counter
from typing import Any, Final, Literal, get_args

import numpy as np
from stable_baselines3 import A2C, DQN, PPO, SAC, HerReplayBuffer
from stable_baselines3.common.base_class import BaseAlgorithm
from stable_baselines3.common.buffers import DictRolloutBuffer, RolloutBuffer
from stable_baselines3.common.callbacks import CallbackList
from stable_baselines3.common.distributions import CategoricalDistribution, DiagGaussianDistribution
from stable_baselines3.common.off_policy_algorithm import OffPolicyAlgorithm
from stable_baselines3.common.on_policy_algorithm import OnPolicyAlgorithm
from stable_baselines3.common.type_aliases import TrainFrequencyUnit
from stable_baselines3.common.vec_env import VecEnv
from torch import nn
from torch.optim import Optimizer

from stretto.agent.agent import Agent
from stretto.autotune.auto import parse_strategy_or_auto
from stretto.core import Strategy
from stretto.core.frameworks import check_framework
from stretto.errors import Disagreement, UsageError
from stretto.rl.sb3.algorithm import TeamAlgorithm, join_team
from stretto.rl.sb3.early_end import EarlyEnd
from stretto.rl.sb3.experience import Experience
from stretto.rl.sb3.logs import FirstAgentLogs, separate_logs
from stretto.rl.sb3.normalizer import NormalizerStatistics
from stretto.rl.sb3.progress import SPACES, LearningProgress
from stretto.rl.sb3.team import Team
from stretto.strategies.server_options import ServerOptions
from stretto.strategies.traits import averages_in_backward, feeds_back_gradients

__all__ = ["prepare"]

check_framework(
    "stable-baselines3",
    {
        BaseAlgorithm: """
            load save set_env _excluded_save_params _init_callback _last_episode_starts _last_obs _last_original_obs
            _custom_logger _n_updates _setup_learn _total_timesteps _update_learning_rate _vec_normalize_env""",
        OnPolicyAlgorithm: "collect_rollouts train",
        OffPolicyAlgorithm: "collect_rollouts train _on_step",
        DQN: "target_update_interval _n_calls",
        CallbackList: "_on_rollout_end _on_rollout_start _on_step _on_training_end _on_training_start",
        RolloutBuffer: "_get_samples",
        HerReplayBuffer: "_current_ep_start",
        VecEnv: "_seeds",
        CategoricalDistribution: "proba_distribution",
        DiagGaussianDistribution: "proba_distribution",
    },
)

_SETTINGS: Final = (
    *SPACES, "n_envs", "n_steps", "batch_size", "n_epochs", "target_kl",
    "normalize_advantage", "train_freq", "gradient_steps", "learning_starts",
    "gamma", "gae_lambda", "ent_coef", "vf_coef", "max_grad_norm", "tau", "target_update_interval", "use_sde",
)  # fmt: skip
"""Attributes of algorithms that must be equal, so that all agents make the same steps."""
_SCHEDULES: Final = {"learning_rate": "lr_schedule", "clip_range": "clip_range"}
"""Settings that may be functions, and the attributes that hold these. Their first values must be equal."""


type Exchanged = Literal["gradients", "experience"]


def prepare(
    agent: Agent,
    model: BaseAlgorithm,
    strategy: Strategy | str = "allreduce",
    *,
    exchange: Exchanged = "gradients",
    save_replay_buffer: bool = False,
) -> None:
    """Train a Stable-Baselines3 model together with the other agents.

    Call it on all agents, before ``model.learn()``. Each agent acts in its own environments, and all train one policy.
    ``learn(total_timesteps)``, ``learning_starts``, ``target_update_interval`` and schedules count the steps of all
    agents together. ``n_steps``, ``batch_size`` and ``buffer_size`` are per agent.

    Example:
        ```python
        agent = stretto.join()
        model = PPO("MlpPolicy", make_vec_env("CartPole-v1", n_envs=2), batch_size=64)
        stretto.rl.prepare(agent, model)
        model.learn(1_000_000)
        ```

    Args:
        agent: The agent of this process.
        model: A ``PPO``, ``A2C``, ``DQN`` or ``SAC``.
        strategy: How the agents synchronize; see ``agent.prepare()``.
        exchange: What agents send each other with ``allreduce``: ``"gradients"`` in each step, or once in each update
            the ``"experience"`` of their environments. Each agent then trains on everyone's experience; on one machine,
            rank 0 trains for all. The result is the same. Sending experience is faster if the policy and the
            observations are small, especially on a slow network. It works with ``PPO`` and ``A2C``.
        save_replay_buffer: Whether checkpoints contain the replay buffer of each agent.

    Raises:
        Disagreement: The agents have different environments, settings or networks. The message names an agent.
        UsageError: The model or the strategy cannot be used.
    """
    check_arguments(agent, model, strategy)
    check_exchange(model, strategy, exchange)
    experience = Experience(lambda: model.replay_buffer) if save_replay_buffer else None
    settings = describe_settings(model) | {"exchange": exchange}
    compare_settings(agent, settings)
    give_own_seeds(agent, model)
    first_logs = FirstAgentLogs(agent, model)
    separate_logs(agent, model)
    early_end = EarlyEnd(agent)
    optimizers, modules = find_optimizers(model), [freeze_targets(model), early_end]
    if getattr(model, "ent_coef_optimizer", None) is not None:
        modules.append(nn.ParameterList([model.log_ent_coef]))
    share_other_networks(agent, model, optimizers)
    statistics = None if model._vec_normalize_env is None else NormalizerStatistics(model._vec_normalize_env)
    modules += [] if statistics is None else [statistics]
    progress = LearningProgress(model, settings)
    agent.prepare(*modules, *optimizers, progress, strategy=strategy, nonfinite="raise")
    joins_rollouts = exchange == "experience" and agent.link != "none"
    team = Team(agent, model, progress, optimizers, early_end, statistics, experience, joins_rollouts=joins_rollouts)
    join_team(model, team, first_logs)


def check_arguments(agent: Agent, model: BaseAlgorithm, strategy: Strategy | str) -> None:
    """Check that the agents can train this model.

    Raises:
        UsageError: They cannot. The message says what to use instead.
    """
    name = type(model).__name__
    if isinstance(model, TeamAlgorithm):
        raise UsageError(f"this {name} was given to stretto.rl.prepare() before: call it once")
    if not isinstance(model, PPO | A2C | DQN | SAC):
        raise UsageError(
            f"stretto.rl.prepare() takes PPO, A2C, DQN and SAC, not {name}: for other algorithms give the networks and "
            "optimizers of your own loop to agent.prepare()"
        )
    if model.env is None:
        raise UsageError(f"this {name} has no environment: call model.set_env(env) first")
    parsed = parse_strategy_or_auto(strategy)
    if isinstance(parsed, Strategy) and isinstance(parsed.exchange, ServerOptions):
        raise UsageError(
            f"{strategy}: parameter servers make the optimizer's steps, and {name} makes its own: take allreduce or "
            "diloco"
        )
    feeds_back = isinstance(parsed, Strategy) and feeds_back_gradients(parsed)
    if isinstance(model, SAC) and feeds_back and agent.link != "none":
        raise UsageError(
            f"{strategy}: error feedback would add gradients of the actor's loss to those of the critic of {name}: "
            "take a codec without feedback, or diloco"
        )
    in_episodes = isinstance(model, OffPolicyAlgorithm) and model.train_freq.unit == TrainFrequencyUnit.EPISODE
    if in_episodes and agent.link != "none":
        raise UsageError(
            f"{name}(train_freq=({model.train_freq.frequency}, 'episode')): episodes differ in length, and agents make "
            "their steps together: take a number of steps"
        )


def check_exchange(model: BaseAlgorithm, strategy: Strategy | str, exchange: str) -> None:
    """Check that the agents can exchange this.

    Raises:
        UsageError: they cannot, or there is no such choice.
    """
    if exchange not in get_args(Exchanged.__value__):
        raise UsageError(f"exchange={exchange!r} is unknown: take 'gradients' or 'experience'")
    parsed = parse_strategy_or_auto(strategy)
    if exchange == "gradients":
        return
    if not isinstance(model, OnPolicyAlgorithm):
        raise UsageError(f"exchange='experience' works with PPO and A2C, not with {type(model).__name__}")
    if type(model.rollout_buffer) not in (RolloutBuffer, DictRolloutBuffer):
        name = type(model.rollout_buffer).__name__
        raise UsageError(f"exchange='experience' works with the buffers of Stable-Baselines3, not with {name}")
    if not isinstance(parsed, Strategy) or not averages_in_backward(parsed):
        raise UsageError(f"exchange='experience' is for agents that make each step together, not for {strategy}")


def describe_settings(model: BaseAlgorithm) -> dict[str, str]:
    """Return what must be equal on all agents, as texts."""
    settings = {name: str(getattr(model, name)) for name in _SETTINGS if hasattr(model, name)}
    return settings | {name: f"{getattr(model, at)(1.0):g}" for name, at in _SCHEDULES.items() if hasattr(model, at)}


def compare_settings(agent: Agent, settings: dict[str, str]) -> None:
    """Check that all agents have the same environments and settings.

    Raises:
        Disagreement: they differ. The message names an agent that differs from most others.
    """
    everywhere = agent.gather(settings)
    for name in settings:
        values = [other.get(name) for other in everywhere]
        usual = Counter(values).most_common(1)[0][0]
        for label, value in zip(agent.members.labels, values, strict=False):
            if value != usual:
                raise Disagreement(
                    f"agent {label} has {name}={value}, and others have {name}={usual}: give all agents the same "
                    "environments and settings"
                )


def give_own_seeds(agent: Agent, model: BaseAlgorithm) -> None:
    """Let the environments and random numbers of the agents differ, also if all scripts use the same seed.

    With a seed the environments of all agents have those that one process with all of them would use.
    """
    if agent.link == "none":
        return
    if agent.is_waiting:  # (it would repeat the episodes of the agent that it replaces)
        seed = int.from_bytes(os.urandom(3))
    else:
        seed = (np.random.randint(1 << 24) if model.seed is None else model.seed) + agent.label * model.n_envs
    model.set_random_seed(seed)


def freeze_targets(model: BaseAlgorithm) -> nn.Module:
    """Return the policy. Its target networks follow the others, and are not exchanged."""
    for name in ("q_net_target", "critic_target"):
        if hasattr(model.policy, name):
            getattr(model.policy, name).requires_grad_(False)
    policy: nn.Module = model.policy
    return policy


def share_other_networks(agent: Agent, model: BaseAlgorithm, optimizers: list[Optimizer]) -> None:
    """Give all agents the first one's weights of the networks that a subclass has beside its policy.

    Raises:
        UsageError: it also has an optimizer for them.
    """
    known = [*optimizers, *agent.loop.optimizers]
    for name, part in vars(model).items():
        if isinstance(part, Optimizer) and part not in known and agent.link != "none":
            raise UsageError(
                f"{type(model).__name__}.{name} trains a network beside the policy, which would differ between agents: "
                "make that network a part of the policy, and add its loss to that of the policy"
            )
    in_policy = set(model.policy.modules())
    others = [part for part in vars(model).values() if isinstance(part, nn.Module) and part not in in_policy]
    if others:
        agent.broadcast(*others)


def find_optimizers(model: Any) -> list[Optimizer]:
    """Return the optimizers of a model, in the order in which they make their steps."""
    if not isinstance(model, SAC):
        return [model.policy.optimizer]
    optimizers = [model.critic.optimizer, model.actor.optimizer]
    if model.ent_coef_optimizer is None:
        return optimizers
    coefficient = nn.Parameter(model.log_ent_coef.detach())
    state = model.ent_coef_optimizer.state
    if model.log_ent_coef in state:
        state[coefficient] = state.pop(model.log_ent_coef)
    model.ent_coef_optimizer.param_groups[0]["params"] = [coefficient]
    model.log_ent_coef = coefficient
    return [model.ent_coef_optimizer, *optimizers]
