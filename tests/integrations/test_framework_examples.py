"""The examples for Hugging Face, Lightning and Accelerate run with two agents, one of which dies and comes back."""

from __future__ import annotations

import importlib.util
import os
import time
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent
from support.processes import running
from torch.optim.optimizer import register_optimizer_step_post_hook

import stretto
from stretto.agent.agent import Agent

pytestmark = [pytest.mark.network, pytest.mark.slow]
DATA = Path(os.environ.get("STRETTO_DATA", Path(__file__).parents[3] / "shared" / "data"))


def run_example(agent: Agent, life: int, name: str, arguments: list[str]) -> Any:
    """Run the example as this agent. The second agent dies after its fifth step, and the first one waits for it."""

    def after_step(*args: Any) -> None:
        if agent.steps == 5 and agent.label == 1 and not life:
            kill_this_agent()
        communicator = agent._components.communicator
        while agent.size == 1 and communicator is not None and not communicator.agent_waiting_to_join:
            agent.event_log.event("alone")
            time.sleep(0.05)

    warnings.filterwarnings("ignore")
    register_optimizer_step_post_hook(after_step)
    stretto.join = lambda: agent  # type: ignore[assignment]  (the agent of this process has joined already)
    return load(name).main(arguments)


def load(name: str) -> Any:
    file = Path(__file__).parents[2] / "examples" / f"{name}.py"
    spec = importlib.util.spec_from_file_location(name, file)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize(
    ("name", "library", "data", "options", "metric", "least"),
    [
        pytest.param(
            *("finetune_banking", "transformers", "banking77"),
            *(["--samples", "5000", "--epochs", "2"], "eval_accuracy", 0.05),
            marks=pytest.mark.proof,
        ),
        pytest.param(
            *("train_fashion_lightning", "lightning", "fashion-mnist", ["--samples", "4000"], "accuracy", 0.6),
            marks=pytest.mark.proof,
        ),
        ("train_fashion_accelerate", "accelerate", "fashion-mnist", ["--samples", "4000"], "accuracy", 0.6),
    ],
)
def test_an_example_learns_although_an_agent_dies(
    name: str, library: str, data: str, options: list[str], metric: str, least: float, tmp_path: Path
) -> None:
    pytest.importorskip(library)
    if not (DATA / data).is_dir():
        pytest.skip(f"$STRETTO_DATA names no directory with {data}")
    load(name)  # (import the library once, rather than in each agent)
    output = [] if name.endswith("accelerate") else ["--output", str(tmp_path / "model")]
    arguments = ["--data", str(DATA / data), *options, *output]
    torch.set_num_threads(1)
    with running(2, run_example, name, arguments, folder=tmp_path) as run:
        run.processes[0].wait("alone")
        run.start(1)
        first, died, again = run.results(deadline=400)  # (a whole training, beside the other tests)
    assert died == KILLED and isinstance(first, dict) and isinstance(again, dict), (first, again)
    assert first[metric] == again[metric] > least
