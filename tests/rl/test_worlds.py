"""The worlds of ``stretto train``, and actors as environments of Stable-Baselines3."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("stable_baselines3")
from PIL import Image
from stable_baselines3 import PPO

from stretto import rl
from stretto.agent.join import join
from stretto.errors import UsageError
from stretto.rl import ActorEnvironments
from stretto.workloads.film import write_film
from stretto.workloads.worlds import WORLDS, choose_world


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("name", list(WORLDS))
def test_a_film_shows_the_world(name: str, tmp_path: Path) -> None:
    environments = WORLDS[name].create(1, "rgb_array")
    write_film(
        PPO("MlpPolicy", environments, device="cpu", seed=0), environments, str(tmp_path / "film.gif"), frames=20
    )
    with Image.open(tmp_path / "film.gif") as film:
        assert film.n_frames > 1 and film.convert("RGB").getcolors(1 << 20) != [(film.width * film.height, (0, 0, 0))]


@pytest.mark.parametrize(("name", "epochs"), [("spread", 5), ("spread", 10), ("cartpole", 8), ("cartpole", 10)])
def test_a_saved_run_continues_with_its_own_settings(name: str, epochs: int, tmp_path: Path) -> None:
    from small_environments import environments

    with join(environ={}) as agent:
        model = PPO("MlpPolicy", environments(1), n_steps=4, batch_size=4, n_epochs=epochs, device="cpu")
        rl.prepare(agent, model)
        agent.checkpoint(str(tmp_path))
        model.learn(4)
    assert choose_world(name, str(tmp_path)).settings["n_epochs"] == epochs
    assert choose_world(name, None) is WORLDS[name]


@pytest.mark.slow
def test_each_actor_of_each_world_is_an_environment() -> None:
    from mpe2 import simple_spread_v4

    worlds = [simple_spread_v4.parallel_env(max_cycles=3) for _ in range(2)]
    environments, alone = ActorEnvironments(worlds), simple_spread_v4.parallel_env(max_cycles=3)
    environments.seed(5)
    seen, (expected, _) = environments.reset(), alone.reset(seed=5)
    assert seen.shape == (6, 18) and np.array_equal(seen[:3], np.stack(list(expected.values())))
    for step in range(3):
        actions = np.arange(6) % 5
        seen, rewards, ends, infos = environments.step(actions)
        expected, earned, *_ = alone.step(dict(zip(alone.agents, actions[:3], strict=True)))
        assert rewards[:3].tolist() == pytest.approx(list(earned.values()))
        assert ends.tolist() == [step == 2] * 6
    last = [info["terminal_observation"] for info in infos[:3]]
    assert np.array_equal(last, np.stack(list(expected.values()))) and not np.array_equal(last, seen[:3])
    assert all(info["TimeLimit.truncated"] for info in infos)


def test_actors_that_differ_cannot_share_a_policy() -> None:
    from mpe2 import simple_tag_v4

    with pytest.raises(UsageError, match="so they cannot share a policy"):
        ActorEnvironments([simple_tag_v4.parallel_env()])
