"""Agents that train with Stable-Baselines3 go on when one of them dies, and take it back."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
from small_models import ENVIRONMENTS, make, summary
from support.dying_agents import KILLED, kill_this_agent
from support.processes import running

from stretto import rl
from stretto.agent.agent import Agent

pytestmark = [
    pytest.mark.network,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("stable_baselines3"),
]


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


@pytest.mark.sampled(1)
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
