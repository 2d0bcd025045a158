"""Agents that train one policy with Stable-Baselines3 do what one process with all environments does."""

from __future__ import annotations

import runpy
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from dying_agents import KILLED, kill_this_agent
from processes import agents, running

from stretto import rl
from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import ActingFailed, Disagreement, ScriptFailed, UsageError

pytestmark = [pytest.mark.network, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

ENVIRONMENTS = 4


@pytest.fixture(scope="module", autouse=True)
def _imported() -> None:
    """Import Stable-Baselines3 once, and not in every agent."""
    pytest.importorskip("stable_baselines3")
    import small_environments  # noqa: F401

    import stretto.rl.sb3  # noqa: F401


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


def observed(model: Any) -> list[float]:
    """Return what a model knows of the observations."""
    statistics = model.get_vec_normalize_env().obs_rms
    return [*statistics.mean.tolist(), *statistics.var.tolist()]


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


def train_with_a_death(agent: Agent, life: int, kind: str, strategy: str, exchange: str = "gradients") -> Any:
    """Agent 1 dies in the middle of the training."""
    model = make(kind, 2, seed=None)
    rl.prepare(agent, model, strategy, exchange=exchange)
    model.learn(512, callback=dying(agent, life, 128))
    return [*summary(model), model._team._progress.dropped_episodes]


def dying(agent: Agent, life: int, steps: int) -> Any:
    """Return a callback by which agent 1 dies. The other one waits until it is back, so that the test is certain."""
    from stable_baselines3.common.callbacks import BaseCallback

    class Dies(BaseCallback):  # type: ignore[misc]
        def _on_step(self) -> bool:
            return True

        def _on_rollout_start(self) -> None:
            if agent.label == 1 and not life and self.model.num_timesteps >= steps:
                kill_this_agent()
            communicator = agent._components.communicator
            while not agent.is_waiting and agent.size == 1 and not communicator.agent_waiting_to_join:
                agent.event_log.event("alone")
                time.sleep(0.02)

    return Dies()


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "settings",
    [
        ("PPO", "allreduce"),
        ("PPO", "allreduce", "experience"),
        ("DQN", "allreduce"),
        ("PPO", "diloco(every=3)"),
    ],
)
def test_an_agent_that_dies_is_replaced_and_its_episodes_are_counted(settings: tuple[str, ...], tmp_path: Path) -> None:
    with running(2, train_with_a_death, *settings, folder=tmp_path) as run:
        run.processes[0].wait("alone")
        run.start(1)
        first, died, again = run.results()
    assert died == KILLED and isinstance(first, list) and isinstance(again, list), (first, again)
    assert first == again
    assert first[1] >= 512 and first[3] == ENVIRONMENTS // 2


def train_in_several_calls(agent: Agent, life: int, kind: str, strategy: str) -> Any:
    """Agent 1 dies in the second call. Each update has eight steps."""
    options = {"n_steps": 2, "batch_size": 2, "target_kl": None} if kind == "PPO" else {"gradient_steps": 8}
    model = make(kind, 2, **options)
    rl.prepare(agent, model, strategy)
    for steps, dies_at in ((8, 100), (40, 8)):
        model.learn(steps, callback=dying(agent, life, dies_at))
        size = agent.mean(agent.size)
    return [*summary(model), size]


@pytest.mark.sampled(2)
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(every=3)", "delayed"])
@pytest.mark.parametrize("kind", ["PPO", "DQN"])
def test_an_agent_that_returns_continues_with_the_call_and_the_update_of_the_others(
    kind: str, strategy: str, tmp_path: Path
) -> None:
    """It counts the same updates, too. Else later checkpoints could not be read."""
    with running(2, train_in_several_calls, kind, strategy, folder=tmp_path) as run:
        run.processes[0].wait("alone")
        run.start(1)
        first, _, again = run.results()
    assert first == again and first[-1] == 2


def train_on_one_machine(agent: Agent, life: int, dies: bool) -> Any:
    """Agent 0 may die in the middle of the second update."""
    model = make("PPO", 2, target_kl=None)
    rl.prepare(agent, model, exchange="experience")
    steps, states = [0], []

    def count(*_: Any) -> None:
        steps[0] += 1
        if dies and agent.label == 0 and steps[0] == 6:
            kill_this_agent()

    def record(*_: Any) -> bool:
        if len(states) < 2 and model._n_updates > (states[-1][1] if states else 0):
            states.append([agent.digest(), model._n_updates, steps[0]])
        return True

    model.policy.optimizer.register_step_post_hook(count)
    model.learn(192, callback=record)
    return states


def test_on_one_machine_one_agent_trains_for_all_and_the_next_one_if_it_dies(tmp_path: Path) -> None:
    """All train in the first update, which creates the state of the optimizer."""
    ends = []
    for dies in (False, True):
        folder = tmp_path / str(dies)
        folder.mkdir()
        with running(2, train_on_one_machine, dies, folder=folder, link="shm") as run:
            ends.append(run.results())
    (first, second), (died, survivor) = ends
    assert [state[:2] for state in first] == [state[:2] for state in second] == [state[:2] for state in survivor]
    assert [[state[2] for state in states] for states in (first, second, survivor)] == [[4, 8], [4, 4], [4, 8]]
    assert died == KILLED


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


def train_with_saving_callbacks(agent: Agent, folder: str) -> Any:
    """Each agent has a folder for its callbacks, so that one sees who has written. Both save the end to one path."""
    from small_environments import environments
    from stable_baselines3.common.callbacks import CallbackList, CheckpointCallback, EvalCallback

    model, own = make("A2C", agent.launched_size), f"{folder}/{agent.rank}"
    rl.prepare(agent, model)
    evaluation = EvalCallback(environments(1), eval_freq=8, n_eval_episodes=1, best_model_save_path=own, log_path=own)
    model.learn(32, callback=CallbackList([CheckpointCallback(8, own), evaluation]))
    with open(f"{folder}/end.zip", "rb") as before:
        agent.gather(None)
        model.save(f"{folder}/end")
        return [before.read().decode(), float(evaluation.last_mean_reward), summary(model)[0]]


def test_agents_never_write_into_the_same_file_of_a_model(tmp_path: Path) -> None:
    from stable_baselines3 import A2C

    (tmp_path / "end.zip").write_text("former")
    ends = agents(2, train_with_saving_callbacks, str(tmp_path))
    assert all(before == "former" and np.isfinite(reward) for before, reward, _ in ends)
    written = sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file())
    assert written == ["0/best_model.zip", "0/evaluations.npz", "0/rl_model_32_steps.zip", "end.zip"]
    assert summary(A2C.load(tmp_path / "end"))[0] == ends[0][2]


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


def train_with_own_limits(agent: Agent, place: str) -> Any:
    """The limit of the divergence ends the update of agent 0 only."""
    model = make("PPO", agent.launched_size)
    rl.prepare(agent, model, "diloco(every=4)")
    model.target_kl = 1.0 if agent.rank else 1e-9
    is_resumed = agent.checkpoint(place)
    return [is_resumed, summary(model.learn(64))]


def test_a_run_with_local_steps_is_resumed_although_its_agents_end_updates_differently(tmp_path: Path) -> None:
    (_, trained), _ = agents(2, train_with_own_limits, str(tmp_path))
    assert agents(2, train_with_own_limits, str(tmp_path)) == [[True, trained]] * 2


def test_a_resumed_run_does_not_continue_an_earlier_call_that_a_callback_has_ended(tmp_path: Path) -> None:
    ends = []
    for _ in range(2):
        with join(environ={}) as agent:
            model = make("A2C")
            rl.prepare(agent, model)
            agent.checkpoint(str(tmp_path))
            model.learn(128, callback=lambda *_: bool(ends))
            ends.append(summary(model.learn(32)))
    assert ends[0] == ends[1]


def test_a_replay_buffer_with_dictionaries_and_goals_is_resumed(tmp_path: Path) -> None:
    """The episode that the checkpoint has interrupted is not continued by the next one."""
    from small_environments import EPISODE, Goals
    from stable_baselines3 import DQN, HerReplayBuffer

    buffers, options = [], {"buffer_size": 64, "learning_starts": EPISODE, "policy_kwargs": {"net_arch": [8]}}
    for steps in (16, 16 + EPISODE):
        with join(environ={}) as agent:
            model = DQN("MultiInputPolicy", Goals(), replay_buffer_class=HerReplayBuffer, device="cpu", **options)
            rl.prepare(agent, model, save_replay_buffer=True)
            agent.checkpoint(str(tmp_path))
            buffers.append(model.learn(steps).replay_buffer)
    saved, resumed = (buffer.observations["observation"][:16] for buffer in buffers)
    assert np.array_equal(saved, resumed)
    assert buffers[1].ep_length[: 16 + EPISODE, 0].tolist() == [EPISODE] * EPISODE + [0] * 4 + [EPISODE] * EPISODE


def test_a_run_continues_from_a_checkpoint_with_its_replay_buffer(tmp_path: Path) -> None:
    ends = []
    for steps in (96, 136):
        with join(environ={}) as agent:
            model = make("DQN", normalises=True)
            rl.prepare(agent, model, save_replay_buffer=True)
            assert agent.checkpoint(str(tmp_path)) == bool(ends)
            if ends:
                assert summary(model)[0] == ends[0][0]
            ends.append(summary(model.learn(steps)))
    assert [end[1] for end in ends] == [96, 136] and ends[1][2] > ends[0][2]
    assert model.replay_buffer.size() * ENVIRONMENTS == 136
    assert model._team._progress.dropped_episodes == ENVIRONMENTS


def test_the_episodes_of_one_agent_are_no_part_of_the_shared_state() -> None:
    """A checkpoint of several agents could not be read if it were different in their parts."""
    from stretto.rl.sb3.progress import LearningProgress

    model = make("DQN")
    progress = LearningProgress(model, {})
    before = progress.state_dict()
    model._episode_num += 1
    assert progress.state_dict() == before


def test_a_run_continues_with_another_number_of_environments_in_each_agent(tmp_path: Path) -> None:
    """As after a change of the number of agents, who share them out."""
    for parts, steps in ((1, 64), (2, 128)):
        with join(environ={}) as agent:
            model = make("A2C", parts)
            rl.prepare(agent, model)
            assert agent.checkpoint(str(tmp_path)) == (parts == 2)
            assert model.learn(steps).num_timesteps == steps


@pytest.mark.parametrize(("size", "environments"), [(8, 2), (16, 1), (2, 1)])
def test_a_replay_buffer_of_another_size_is_refused(size: int, environments: int) -> None:
    """Rows that were never written would be trained, or one transition several times."""
    from gymnasium.spaces import Discrete
    from stable_baselines3.common.buffers import ReplayBuffer

    from stretto.rl.sb3.experience import Experience

    buffer = ReplayBuffer(4, Discrete(2), Discrete(2))
    for _ in range(4):
        buffer.add(np.zeros(1), np.zeros(1), np.zeros(1), np.zeros(1), np.zeros(1), [{}])
    other = ReplayBuffer(size, Discrete(2), Discrete(2), n_envs=environments)
    with pytest.raises(Disagreement, match="the replay buffer of the run has observations of shape"):
        Experience(lambda: other).load_state_dict(Experience(lambda: buffer).state_dict())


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


def run_example(agent: Agent) -> Any:
    import stretto

    stretto.join = lambda: agent  # type: ignore[assignment]  (the agent of this process has joined already)
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "train_cartpole.py"))
    return [example["main"](["--updates", "3"]) > 0, agent.steps, agent.digest()]


def test_the_example_with_a_plain_loop_runs_with_two_agents() -> None:
    first, second = agents(2, run_example)
    assert first == second and first[:2] == [True, 3]
