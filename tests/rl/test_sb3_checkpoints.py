"""Trainings with Stable-Baselines3 are saved and resumed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from small_models import ENVIRONMENTS, make, summary
from support.processes import agents

from stretto import rl
from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import Disagreement

pytestmark = [
    pytest.mark.network,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("stable_baselines3"),
]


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
