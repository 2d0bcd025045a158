"""What cannot be trained with Stable-Baselines3 is refused, and faults name the agent and the step."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from small_models import make
from support.processes import agents

from stretto import rl
from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import ActingFailed, Disagreement, ScriptFailed, UsageError

pytestmark = [
    pytest.mark.network,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("stable_baselines3"),
]


def train_with_a_fault(agent: Agent, faults: list[dict[str, Any]]) -> Any:
    model = make("PPO", agent.launched_size, environment=faults[agent.label])
    rl.prepare(agent, model)
    return model.learn(256).num_timesteps


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"fails_at": 20}, "agent 1, environment step 76: RuntimeError: the motor is stuck"),
        ({"nan_at": 20}, "agent 1, environment step 80: FloatingPointError: the environment returned NaN"),
    ],
)
def test_a_fault_in_an_environment_names_the_agent_and_the_step(fault: dict[str, Any], message: str) -> None:
    """The others go on."""
    first, second = agents(2, train_with_a_fault, [{}, fault], keep_errors=True, min_agents=1)
    assert first >= 256 and isinstance(second, ActingFailed) and message in str(second)


def test_agents_with_other_environments_are_refused() -> None:
    for error in agents(2, train_with_a_fault, [{}, {"size": 4}], keep_errors=True):
        assert isinstance(error, Disagreement) and str(error).startswith("agent 1 has observation_space=Box(")


def train_differently(agent: Agent) -> None:
    for name in ("gamma", "learning_rate"):
        with pytest.raises(Disagreement, match=f"agent 1 has {name}=0.25, and others have {name}=0.5"):
            rl.prepare(agent, make("A2C", **{name: 0.5 / (1 + agent.rank)}))
    with pytest.raises(UsageError, match="error feedback would add gradients of the actor's loss"):
        rl.prepare(agent, make("SAC"), "demo")
    model = make("A2C")
    rl.prepare(agent, model)
    model.learn(64 * (1 + agent.rank))


def test_settings_with_which_agents_would_learn_something_else_are_refused() -> None:
    for error in agents(2, train_differently, keep_errors=True):
        assert isinstance(error, Disagreement) and "agent 1 is to learn from environment step 0 to 128" in str(error)


@pytest.mark.parametrize(
    ("kind", "options", "message"),
    [
        ("PPO", {"strategy": "asp"}, "parameter servers make the optimizer's steps"),
        ("TD3", {}, "takes PPO, A2C, DQN and SAC"),
        ("SAC", {"exchange": "experience"}, "works with PPO and A2C, not with SAC"),
        ("PPO", {"exchange": "experience", "strategy": "diloco"}, "for agents that make each step together"),
        ("PPO", {"exchange": "weights"}, "take 'gradients' or 'experience'"),
    ],
)
def test_what_cannot_be_trained_is_refused(kind: str, options: dict[str, Any], message: str) -> None:
    import stable_baselines3
    from small_environments import environments

    model = getattr(stable_baselines3, kind)("MlpPolicy", environments(1, continuous=True))
    with join(environ={}) as agent, pytest.raises(UsageError, match=message):
        rl.prepare(agent, model, **options)


@pytest.mark.parametrize("policy", ["MlpPolicy", "Greedy"])
@pytest.mark.parametrize("continuous", [False, True])
def test_a_policy_that_gives_nan_ends_the_agent_in_the_same_update(policy: str, continuous: bool) -> None:
    """Although its distribution of actions does not check its parameters."""
    import small_environments
    from stable_baselines3 import PPO

    environments = small_environments.environments(1, continuous=continuous)
    model = PPO(getattr(small_environments, policy, policy), environments, n_steps=4, batch_size=4, device="cpu")
    with join(environ={}) as agent:
        rl.prepare(agent, model)
        next(model.policy.action_net.parameters()).data.fill_(torch.nan)
        with pytest.raises(ScriptFailed, match=r"agent 0, environment step [0-4]: .*(nan|NaN)"):
            model.learn(64)


def test_nan_of_the_environment_and_of_the_policy_is_found() -> None:
    from stretto.rl.sb3.algorithm import check_policy, check_step

    step = {"rewards": np.ones(3), "new_obs": {"seen": np.ones((3, 2), np.float32)}, "actions": np.ones(3, np.int64)}
    check_step(step)
    with pytest.raises(FloatingPointError, match=r"the environment returned NaN or infinity \(new_obs\)"):
        check_step(step | {"new_obs": {"seen": np.array([1, np.inf])}})
    rollout = SimpleNamespace(values=np.ones((2, 3)), log_probs=np.array([0.0, np.nan]))
    with pytest.raises(FloatingPointError, match=r"the policy returned NaN or infinity \(log_probs\)"):
        check_policy(rollout)
