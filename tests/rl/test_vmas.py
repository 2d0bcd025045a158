"""Actors of the worlds of VMAS, which several processes can hold together."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support.processes import agents

from stretto.agent.agent import Agent
from stretto.agent.join import join
from stretto.errors import UsageError

pytest.importorskip("pettingzoo", reason="the extra rl is not installed")

from gymnasium import spaces

from stretto.rl.shared_world import SharedWorld
from stretto.rl.vmas_worlds import VmasWorlds

WORLDS = 3


class Walk:
    """What ``vmas.make_env()`` returns for two actors who walk along a line; it ends where one has come far enough."""

    num_envs, terminated_truncated = WORLDS, False

    def __init__(self, action: Any = None) -> None:
        self.agents = [SimpleNamespace(name="left"), SimpleNamespace(name="right")]
        self.action_space = [action or spaces.Discrete(3)] * 2
        self.observation_space = [spaces.Box(-9, 9, (2,))] * 2

    def reset(self, seed: int | None = None) -> list[torch.Tensor]:
        self._at = torch.rand(2, WORLDS, generator=torch.Generator().manual_seed(seed or 0))
        return self._observe()

    def step(self, actions: list[torch.Tensor]) -> tuple[Any, ...]:
        self._at = self._at + torch.stack(actions).reshape(2, WORLDS, -1).sum(-1)
        return self._observe(), list(self._at), (self._at > 5).any(0), [{"far": self._at[i] > 3} for i in range(2)]

    def _observe(self) -> list[torch.Tensor]:
        return [self._at.T.clone(), self._at.flip(0).T.clone()]


def play(agent: Agent) -> list[Any]:
    """Each actor goes to the right with a speed that differs between the worlds. Only its own agent decides that."""
    world = SharedWorld(agent, VmasWorlds(Walk()))
    world.reset(seed=4)
    steps = []
    while world.agents:
        actions = {actor: [0, 1, 2] if actor in world.own else [2, 2, 0] for actor in world.agents}
        seen, rewards, ends, _, infos = world.step(actions)
        steps.append([seen["left"].tolist(), rewards["right"].tolist(), infos["left"]["ended"].tolist(), ends["left"]])
        if len(steps) == 4:
            break
    return [steps, world.possible_agents]


@pytest.mark.network
def test_two_processes_play_in_worlds_of_vmas_what_one_process_plays() -> None:
    with join(environ={}) as agent:
        expected = play(agent)
    assert agents(2, play) == [expected, expected]
    assert expected[0][2][2:] == [[False, False, True], False]


def test_a_world_that_has_ended_stays_so_and_gives_no_rewards_until_the_reset() -> None:
    """The actors of the first world go back after its end, so VMAS says that it has not ended."""
    world = VmasWorlds(Walk())
    for _ in range(2):
        world.reset(seed=0)
        steps = [world.step(dict.fromkeys(world.agents, move)) for move in ([6, 0, 0], [-4, 6, 0], [0, -4, 6])]
        assert [step[4]["left"]["ended"].tolist() for step in steps] == np.tri(3, dtype=bool).tolist()
        assert [(step[1]["left"] > 0).tolist() for step in steps] == np.tri(3, dtype=bool).T.tolist()
        assert [step[2]["left"] for step in steps] == [False, False, True] and not world.agents


def test_worlds_that_report_time_limits_separately_are_refused() -> None:
    walk = Walk()
    walk.terminated_truncated = True
    with pytest.raises(UsageError, match="terminated_truncated=True is not supported"):
        VmasWorlds(walk)


@pytest.mark.parametrize(
    ("action", "shape"),
    [(spaces.Box(-1, 1, (2,)), (WORLDS, 2)), (spaces.MultiDiscrete([3, 5]), (WORLDS, 2)), (spaces.Discrete(9), (3,))],
)
def test_actions_have_a_row_for_each_world(action: Any, shape: tuple[int, ...]) -> None:
    world = VmasWorlds(Walk(action))
    assert world.action_space("left").shape == shape
    world.reset(seed=0)
    world.step({actor: world.action_space(actor).sample() for actor in world.agents})


def test_observations_by_name_are_refused() -> None:
    walk = Walk()
    walk.observation_space = [spaces.Dict({"at": spaces.Box(-9, 9, (2,))})] * 2
    with pytest.raises(UsageError, match=r"VmasWorlds: the space Dict\(.* is not supported"):
        VmasWorlds(walk)
