"""``stretto train cartpole``, its example, and how returns are shown."""

from __future__ import annotations

import json
import runpy
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from support.processes import agents
from support.written_logs import event, run

from stretto.agent.agent import Agent
from stretto.cli import _event_logs
from stretto.cli.train import train
from stretto.cli.watch import _summary
from stretto.errors import StrettoError, UsageError
from stretto.monitoring import Run
from stretto.monitoring.export import prometheus_text
from stretto.workloads.worlds import create_cartpole


def test_returns_are_shown_over_the_steps_of_all_environments() -> None:
    shown = Run("a run")
    for one in run(losses=False):
        shown.add_event(one)
    for second in range(1, 6):
        shown.add_event(event("return", 0, second, environment_steps=10_000 * second, mean=20.0 * second, episodes=3))
    snapshot = shown.snapshot()
    assert [steps for _, steps, _ in snapshot.returns] == [10_000 * second for second in range(1, 6)]
    assert snapshot.returns[-1][2] == 100 and snapshot.trained == 50_000
    assert "return 100" in _summary(snapshot) and "environment steps/s" in _summary(snapshot)
    assert "stretto_return 100.0" in prometheus_text(snapshot)


def test_the_speed_includes_both_acting_and_updating() -> None:
    """Agents make 1,000 steps in two seconds, and then update the policy for 18."""
    shown = Run("a run")
    for update in range(10):
        for second in range(3):
            steps = 1000 * update + 500 * second
            shown.add_event(event("return", 0, 20 * update + second, environment_steps=steps, mean=1.0, episodes=1))
    assert shown.snapshot().speed == pytest.approx(50, rel=0.15)


def test_options_for_training_data_are_refused() -> None:
    pytest.importorskip("stable_baselines3")
    result = CliRunner().invoke(train, ["cartpole", "--epochs", "3"])
    assert isinstance(result.exception, UsageError)
    assert str(result.exception).startswith("--epochs is for workloads with training data")


def test_a_film_needs_a_world_and_a_place(tmp_path: Path) -> None:
    pytest.importorskip("stable_baselines3")
    for arguments, message in (
        (["digits", "--render", "a.gif"], "digits has no world: take cartpole or spread"),
        (["spread", "--render", "a.mp4"], "give a name that ends in .gif"),
        (["spread", "--render", str(tmp_path / "no" / "a.gif")], "does not exist"),
    ):
        result = CliRunner().invoke(train, arguments)
        assert isinstance(result.exception, StrettoError) and message in str(result.exception)


@pytest.mark.proof
def test_four_agents_learn_to_balance_the_pole_and_a_resumed_run_counts_only_its_own_steps(tmp_path: Path) -> None:
    pytest.importorskip("stable_baselines3")
    arguments = ["cartpole", "--json", str(tmp_path / "result.json"), "--checkpoint", str(tmp_path / "saved")]
    result = CliRunner().invoke(train, arguments, catch_exceptions=False)
    found = json.loads((tmp_path / "result.json").read_text())
    assert result.exit_code == 0 and found["mean_return"] > 400 and len(set(found["digests"])) == 1
    assert found["resumed_steps"] == 0
    from stable_baselines3 import PPO
    from stable_baselines3.common.evaluation import evaluate_policy

    saved = PPO.load(_event_logs.find_model("cartpole"))
    assert evaluate_policy(saved, create_cartpole(4, None), n_eval_episodes=4)[0] > 400
    resumed = CliRunner().invoke(train, arguments, catch_exceptions=False)
    assert "\n0 environment steps in" in resumed.output


@pytest.mark.proof
def test_agents_in_one_spread_run_end_with_equal_weights_and_a_film(tmp_path: Path) -> None:
    from PIL import Image

    places = [str(tmp_path / name) for name in ("result.json", "spread.gif")]
    arguments = ["spread", "--json", places[0], "--render", places[1]]
    assert CliRunner().invoke(train, arguments, catch_exceptions=False).exit_code == 0
    found = json.loads(Path(places[0]).read_text())
    assert len(found["digests"]) == 4 and len(set(found["digests"])) == 1
    with Image.open(places[1]) as film:
        assert film.n_frames > 50 and film.width > 100


def run_example(agent: Agent) -> Any:
    import stretto

    stretto.join = lambda: agent  # type: ignore[assignment]  (the agent of this process has joined already)
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "train_cartpole.py"))
    return [example["main"](["--updates", "3"]) > 0, agent.steps, agent.digest()]


@pytest.mark.network
@pytest.mark.slow
def test_the_example_with_a_plain_loop_runs_with_two_agents() -> None:
    pytest.importorskip("gymnasium")
    first, second = agents(2, run_example)
    assert first == second and first[:2] == [True, 3]
