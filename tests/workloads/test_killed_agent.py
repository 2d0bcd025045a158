"""The default models of text, ner and forecast train with two agents, of which one is killed and returns."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import kill_this_agent
from support.processes import running

from stretto import workloads
from stretto.agent.agent import Agent
from stretto.workloads import saved_model
from stretto.workloads.base import Data
from stretto.workloads.train import train

pytestmark = [pytest.mark.network, pytest.mark.proof]

SENTENCES = "Ann B-PER\nLee I-PER\nsleeps O\n\nin O\nRome B-LOC\n\n" * 10
HOURS = "".join(f"{datetime(2024, 1, 1) + timedelta(hours=i)},{i % 24 + i % 5}\n" for i in range(672))
FILES = {
    "text": {"train.csv": "text,label\n" + "".join(f"my card {'a' * i},card\nrate {i},rate\n" for i in range(12))},
    "ner": {"train.conll": SENTENCES, "dev.conll": SENTENCES, "test.conll": SENTENCES},
    "forecast": {"train.csv": "time,load\n" + HOURS},
}


def learn(agent: Agent, life: int, name: str, data: Data, model: Path) -> dict[str, Any]:
    usual = workloads.get(name)

    def loss(output: Any, targets: torch.Tensor) -> torch.Tensor:
        if torch.is_grad_enabled() and (agent.label, life, agent.steps) == (0, 0, 5):
            kill_this_agent()
        time.sleep(0.5 * (agent.size == 1))  # leaves the other agent time to return
        return usual.loss(output, targets)

    workload, batch_size = replace(usual, load=lambda _: data, loss=loss), len(data.train[1]) // 7
    end = train(agent, workload, usual.default_model, epochs=8, batch_size=batch_size, saved_model=model)
    return {key: getattr(end, key) for key in ("agents", "digest", "proof", "accuracy", "metrics")}


@pytest.mark.parametrize("name", FILES)
def test_an_agent_that_returns_ends_with_the_same_model(tmp_path: Path, name: str) -> None:
    (folder := tmp_path / "data").mkdir()
    for file, content in FILES[name].items():
        (folder / file).write_text(content)
    data, model = workloads.get(name).load(folder), tmp_path / "model.safetensors"
    with running(2, learn, name, data, model, folder=tmp_path, environ={"STRETTO_MIN_AGENTS": "1"}) as run:
        run.processes[1].wait("view", labels=[1])
        run.start(0)
        _, stayed, returned = run.results()
    assert stayed == returned and stayed["agents"] == 2
    assert "each exactly once in each of 8 epochs" in stayed["proof"]
    weights = saved_model.read(model).weights
    assert all(torch.equal(weights[key], fitted) for key, fitted in data.weights.items())
