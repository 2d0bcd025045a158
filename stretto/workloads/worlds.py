"""The reinforcement learning tasks of ``stretto train``: an environment, and PPO settings that learn it quickly.

:mod:`~stretto.workloads.policy_job` trains them. Their packages are optional, and are imported only when an environment
is created.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from torch import nn

from stretto.checkpoint import CheckpointStorage
from stretto.workloads.saved_model import saved_states


@dataclass(frozen=True, slots=True)
class World:
    """An environment and the recipe that trains a policy in it.

    The sizes are totals for the run. The agents divide them, so that together they train like one process.

    Attributes:
        create: takes a number of copies and a ``render_mode``, and returns a ``VecEnv`` of Stable-Baselines3. It raises
            ``ImportError`` if a package of the extra ``rl`` is missing.
        copies: the number of copies of the environment. Each agent gets at least one.
        steps: the length of the training in environment steps. With several actors, each one's step counts.
        rollout: the steps in each copy between two updates, which PPO calls ``n_steps``.
        minibatches: the number of minibatches into which an update divides its rollout.
        settings: further arguments of PPO. A schedule gets the share of the training that remains, from 1 down to 0.
    """

    create: Callable[[int, str | None], Any]
    copies: int
    steps: int
    rollout: int
    minibatches: int
    settings: Mapping[str, Any]


def create_cartpole(copies: int, render_mode: str | None) -> Any:
    """Return copies of Gymnasium's CartPole, in which a cart must balance a pole."""
    from stable_baselines3.common.env_util import make_vec_env  # noqa: PLC0415

    return make_vec_env("CartPole-v1", n_envs=copies, env_kwargs={"render_mode": render_mode})


def create_spread(copies: int, render_mode: str | None) -> Any:
    """Return copies of MPE's Simple Spread, in which three actors must cover three landmarks without colliding.

    The actors share one policy. Each is one environment of the result, which therefore has ``3 * copies``.
    """
    from mpe2 import simple_spread_v4  # noqa: PLC0415
    from pettingzoo.utils.conversions import aec_to_parallel  # noqa: PLC0415
    from stable_baselines3.common.vec_env import VecMonitor  # noqa: PLC0415

    from stretto.rl import ActorEnvironments  # noqa: PLC0415

    # parallel_env() would check the order of all calls, which takes a third of the time.
    worlds = [aec_to_parallel(simple_spread_v4.raw_env(render_mode=render_mode)) for _ in range(copies)]
    return VecMonitor(ActorEnvironments(worlds))


_CARTPOLE: Final = World(
    create_cartpole,
    copies=16,
    steps=60_000,
    rollout=16,
    minibatches=1,
    settings={
        "n_epochs": 8,
        "gae_lambda": 0.8,
        "gamma": 0.98,
        "learning_rate": lambda remaining: 3e-3 * remaining,
        "clip_range": lambda remaining: 0.2 * remaining,
    },
)
_SPREAD: Final = World(
    create_spread,
    copies=32,
    steps=160_000,
    rollout=25,
    minibatches=8,
    settings={
        "n_epochs": 5,
        "gae_lambda": 0.9,
        "gamma": 0.95,
        "ent_coef": 0.01,
        "learning_rate": lambda remaining: 3e-3 * remaining,
        "policy_kwargs": {"net_arch": [128, 128], "activation_fn": nn.ReLU},
    },
)
WORLDS: Final = {"cartpole": _CARTPOLE, "spread": _SPREAD}
"""The recipes of new runs, by the name of the workload."""

_TEN_EPOCHS: Final = {
    "cartpole": replace(
        _CARTPOLE,
        settings={**_CARTPOLE.settings, "n_epochs": 10, "learning_rate": lambda remaining: 1e-3 * remaining},
    ),
    "spread": replace(
        _SPREAD,
        copies=16,
        steps=72_000,
        minibatches=4,
        settings={
            **_SPREAD.settings,
            "n_epochs": 10,
            "gamma": 0.9,
            "ent_coef": 0.0,
            "learning_rate": lambda remaining: 1.5e-3 * remaining,
        },
    ),
}
"""The recipes of saved runs with ``n_epochs=10``. A checkpoint does not name its recipe, but has that setting."""


def choose_world(name: str, place: str | None) -> World:
    """Return the recipe for a run of the workload ``name``. A saved run continues with the one that it began with.

    Args:
        place: the folder or URL of the run's checkpoints, if it has one.

    Raises:
        DataError: ``place`` cannot be read.
    """
    recipes = _TEN_EPOCHS if place and _saved_epochs(place) == "10" else WORLDS
    return recipes[name]


def _saved_epochs(place: str) -> str | None:
    """Return PPO's ``n_epochs`` as the newest checkpoint has it, as text; None if there is no checkpoint."""
    checkpoint, _ = CheckpointStorage(place).search(verify=False)
    states = saved_states(checkpoint) if checkpoint is not None else []
    return next((state["settings"].get("n_epochs") for state in states if "settings" in state), None)
