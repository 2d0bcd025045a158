"""Agents that train one policy with Stable-Baselines3 do what one process with all environments does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from small_models import make, observed, summary
from support.processes import agents

from stretto import rl
from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import UsageError

pytestmark = [
    pytest.mark.network,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("stable_baselines3"),
]


COMPARED = {"PPO": 512, "A2C": 320, "DQN": 200, "SAC": 80}


def train_all(agent: Agent) -> Any:
    from stretto.rl import rows

    results: dict[str, Any] = {}
    for kind, steps in COMPARED.items():
        model = make(kind, agent.launched_size)
        rl.prepare(agent, model)
        results[kind] = summary(model.learn(steps))
    model = make("PPO", agent.launched_size)
    rl.prepare(agent, model, exchange="experience")
    results["PPO with the experience of all"] = summary(model.learn(COMPARED["PPO"]))
    rows.SCRATCH = 1000  # (a rollout is exchanged in several pieces)
    for exchange in ("gradients", "experience"):
        model = make("PPO", agent.launched_size, normalises=True)
        rl.prepare(agent, model, exchange=exchange)
        results[f"observed, {exchange}"] = observed(model.learn(256))
    return results


def test_two_agents_train_what_one_process_with_all_environments_trains() -> None:
    """Normalised advantages, the limit of the divergence, clipping, target networks, and when the training ends.

    SAC has three optimizers, whose gradients the agents exchange one after the other.
    """
    first, second = agents(2, train_all)
    assert first == second
    expected = {kind: summary(make(kind).learn(steps)) for kind, steps in COMPARED.items()}
    for kind, alone in (expected | {"PPO with the experience of all": expected["PPO"]}).items():
        assert first[kind][1:] == alone[1:]
        assert first[kind][0] == pytest.approx(alone[0], rel=1e-3)
    statistics = pytest.approx(observed(make("PPO", normalises=True).learn(256)), rel=1e-3)
    assert first["observed, gradients"] == statistics and first["observed, experience"] == statistics


def train_with_a_step_for_each_transition(agent: Agent, path: str) -> Any:
    model = make("DQN", agent.launched_size, gradient_steps=-1)
    rl.prepare(agent, model)
    model.learn(32)
    if agent.rank == 0:
        model.save(path)
    return summary(model)


def test_gradient_steps_count_the_transitions_of_all_agents_and_a_saved_model_keeps_its_settings(
    tmp_path: Path,
) -> None:
    first, _ = agents(2, train_with_a_step_for_each_transition, str(tmp_path / "model.zip"))
    alone = make("DQN", gradient_steps=-1).learn(32)
    assert first[1:] == summary(alone)[1:] and first[0] == pytest.approx(summary(alone)[0], rel=1e-3)
    assert alone.load(tmp_path / "model.zip").target_update_interval == alone.target_update_interval


def replace_environments(model: Any) -> Any:
    from small_environments import environments
    from stable_baselines3.common.vec_env import VecNormalize

    env = VecNormalize(environments(model.n_envs))
    env.seed(11)
    model.set_env(env)
    return model


def train_in_other_environments(agent: Agent) -> Any:
    model = make("A2C", agent.launched_size, normalises=True)
    rl.prepare(agent, model)
    seen = observed(replace_environments(model.learn(32)).learn(32))
    model = make("A2C", agent.launched_size)
    rl.prepare(agent, model)
    with pytest.raises(UsageError, match="cannot share the statistics of this VecNormalize"):
        replace_environments(model).learn(32)
    return seen


def test_environments_that_replace_others_have_seeds_of_their_own_and_shared_statistics() -> None:
    expected = observed(replace_environments(make("A2C", normalises=True)).learn(32))
    assert agents(2, train_in_other_environments) == [pytest.approx(expected, rel=1e-3)] * 2


def test_what_was_observed_before_the_first_update_is_kept() -> None:
    model, alone = (make("DQN", normalises=True, learning_starts=100) for _ in range(2))
    with join(environ={}) as agent:
        rl.prepare(agent, model)
        assert observed(model.learn(16)) == observed(alone.learn(16))


def train_with_rounding(agent: Agent) -> Any:
    """The processor of agent 1 rounds differently, so the limit of the divergence ends its update earlier."""
    model = make("PPO", agent.launched_size)
    rl.prepare(agent, model, exchange="experience")

    def round_differently(*_: Any) -> bool:
        if agent.rank == 1 and model.num_timesteps == 128:
            next(iter(model.policy.optimizer.state.values()))["exp_avg"].mul_(1.001)
            model._n_updates += 1
        return True

    model.learn(256, callback=round_differently)
    moments = [float(state["exp_avg"].double().sum()) for state in model.policy.optimizer.state.values()]
    return [*summary(model), moments]


def test_agents_that_exchange_experience_stay_equal_although_they_round_differently() -> None:
    first, second = agents(2, train_with_rounding)
    assert first == second


def train_locally(agent: Agent, kind: str, strategy: str) -> Any:
    model = make(kind, agent.launched_size, normalises=True)
    rl.prepare(agent, model, strategy)
    model.learn(256)
    return [agent.digest(), observed(model), model.num_timesteps]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("kind", "strategy"), [("DQN", "diloco(every=3)"), ("PPO", "async_gossip"), ("A2C", "auto")])
def test_agents_with_local_steps_end_with_equal_models(kind: str, strategy: str) -> None:
    """Target networks and the statistics of observations included."""
    first, second = agents(2, train_locally, kind, strategy)
    assert first == second and first[2] == 256


def train_with_a_change_of_strategy(agent: Agent) -> Any:
    """Within an update, which agent 0 has ended early because the policy has changed enough."""
    model = make("PPO", agent.launched_size, n_epochs=12)
    rl.prepare(agent, model, "diloco(every=4)")

    def before_updates(*_: Any) -> bool:
        is_first = model.num_timesteps <= 64
        model.target_kl = 1e-9 if is_first and agent.rank == 0 else 1.0
        if model.num_timesteps == 64:
            agent.switch("allreduce")
        return True

    model.learn(256, callback=before_updates)
    return [agent.digest(), model.num_timesteps, str(agent.strategy)]


def test_the_strategy_may_change_when_one_agent_has_ended_its_update() -> None:
    first, second = agents(2, train_with_a_change_of_strategy)
    assert first == second and first[2].startswith("allreduce")


def train_until_one_has_enough(agent: Agent, strategy: str, exchange: str) -> Any:
    """The callback of agent 1 ends the training early."""
    model = make("PPO", agent.launched_size)
    rl.prepare(agent, model, strategy, exchange=exchange)
    steps = []
    for enough in (128, 1000):  # (the second call of learn() is not ended by what has ended the first)
        model.learn(256, callback=lambda *_, enough=enough: agent.label == 0 or model.num_timesteps < enough)
        steps.append(model.num_timesteps)
    return [steps, agent.gather(agent.digest())]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    ("strategy", "exchange"),
    [("allreduce", "experience"), ("allreduce", "gradients"), ("gossip_sgd(settle=2)", "gradients")],
)
def test_all_agents_end_together_if_a_callback_of_one_ends_the_training(strategy: str, exchange: str) -> None:
    first, second = agents(2, train_until_one_has_enough, strategy, exchange)
    assert first == second and len(set(first[1])) == 1
    assert 128 <= first[0][0] < 256 == first[0][1]


def train_on_after_an_early_end(agent: Agent) -> Any:
    model = make("A2C", agent.launched_size)
    rl.prepare(agent, model, "delayed")
    return [model.learn(128, callback=lambda *_, on=on: on).num_timesteps for on in (False, True)]


def test_a_wish_to_end_that_comes_with_delayed_gradients_does_not_end_the_next_call() -> None:
    for early, late in agents(2, train_on_after_an_early_end):
        assert early < 128 == late
