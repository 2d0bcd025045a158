"""If a process dies, its agent's step is in all parts of the model or in none, and the agent returns as a whole."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import pytest
import torch
from support.split_agents import run_split, whole
from torch import nn

from stretto.agent.agent import Agent
from stretto.errors import TurnedAway
from stretto.parallel.replica.rounds import WholeRounds

SAMPLES, EPOCHS = 48, 3


def die_in_exchange(number: int, marker: Path) -> None:
    """Die in this exchange of the process, when that of the other part has had the time to end."""
    begin, calls = WholeRounds._begin, iter(range(1, 1 << 30))

    def begin_or_die(*args: Any, **kwargs: Any) -> Any:
        if next(calls) == number:
            marker.touch()
            time.sleep(1)
            os.kill(os.getpid(), signal.SIGKILL)
        return begin(*args, **kwargs)

    WholeRounds._begin = begin_or_die


def count_samples(agent: Agent, strategy: str, victim: list[int], place: str) -> dict[str, Any]:
    """Each process has a row of the weight, with a column for each sample. It grows when that sample is trained."""
    died, returned = Path(place, "died"), Path(place, "returned")
    was_restarted = died.exists()
    if [agent.label, agent.team.rank] == victim and not was_restarted:
        die_in_exchange(3, died)
    model = nn.Linear(SAMPLES, 2, bias=False)
    nn.init.zeros_(model.weight)
    model = agent.parallelize(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    agent.prepare(model, optimizer, strategy=strategy)
    loader, means = agent.shard(torch.eye(SAMPLES), 2), []
    for epoch in agent.epochs(EPOCHS) if strategy == "delayed" else range(EPOCHS):
        for x in loader:
            (-model(x).sum(1).mean()).backward()
            optimizer.step()
            optimizer.zero_grad()
            if was_restarted and not agent.is_waiting:
                returned.touch()
            if died.exists() and not returned.exists():
                time.sleep(0.5)
        means.append(agent.mean(float(epoch)))
    rows = whole(model.weight).tolist()
    return {"rows": rows, "agents": agent.size, "restarted": was_restarted, "steps": agent.steps, "mean": means[-1]}


@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize(
    ("replica", "strategy", "victim"),
    [
        ("tensor=2", "allreduce", [1, 1]),
        pytest.param("sharded=2", "allreduce(codec=fp16)", [0, 0], marks=pytest.mark.proof),
        pytest.param("sharded=2", "diloco(2, 1.0, 0.0)", [0, 1], marks=pytest.mark.proof),
        pytest.param("tensor=2", "eager_diloco(2, outer_lr=1.0, outer_momentum=0.0)", [1, 0], marks=pytest.mark.proof),
        pytest.param("tensor=2", "delayed", [1, 1], marks=pytest.mark.proof),
    ],
    ids=str,
)
def test_all_parts_have_the_same_samples_and_the_agent_returns(
    replica: str, strategy: str, victim: list[int], tmp_path: Path
) -> None:
    run = run_split(tmp_path, 2, replica, count_samples, strategy, victim, str(tmp_path))
    assert [result.pop("restarted") for result in run.results] == [victim[0] == 0] * 2 + [victim[0] == 1] * 2, (
        run.output
    )
    first, *others = run.results
    assert all(other == first for other in others) and first["agents"] == 2
    assert first["rows"][0] == pytest.approx(first["rows"][1], rel=1e-3)
    assert min(first["rows"][0]) > 0.2 * EPOCHS  # (a sample has a weight of 1/4, or of 1/2 while an agent is away)


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
@pytest.mark.parametrize(
    ("replica", "strategy", "victim"), [("tensor=2", "allreduce", [1, 1]), ("sharded=2", "diloco(2, 1.0, 0.0)", [0, 0])]
)
def test_the_same_holds_if_the_launcher_has_started_all_processes(
    replica: str, strategy: str, victim: list[int], tmp_path: Path
) -> None:
    run = run_split(tmp_path, 4, replica, count_samples, strategy, victim, str(tmp_path), spread=True)
    assert sum(result.pop("restarted") for result in run.results) == 2, run.output
    first, *others = run.results
    assert others == [first] * 3 and first["agents"] == 2
    assert first["rows"][0] == pytest.approx(first["rows"][1], rel=1e-3)


def die_with_servers(agent: Agent, place: str) -> int:
    died, returned = Path(place, "died"), Path(place, "returned")
    model = agent.parallelize(nn.Linear(SAMPLES, 2))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        agent.prepare(model, optimizer, strategy="asp")
    except TurnedAway:
        returned.touch()
        raise
    for x in agent.shard(torch.eye(SAMPLES), 2, epochs=EPOCHS):
        if [agent.label, agent.team.rank] == [1, 1]:
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        model(x).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if not returned.exists():
            time.sleep(0.5)
    return agent.size


@pytest.mark.proof
@pytest.mark.slow
@pytest.mark.network
def test_with_parameter_servers_the_agent_is_turned_away_and_the_others_finish(tmp_path: Path) -> None:
    run = run_split(tmp_path, 2, "tensor=2", die_with_servers, str(tmp_path))
    assert run.results == [1, 1], run.output
    warning, refusal = map(run.output.index, ("that dies cannot join again", "cannot join again with parameter"))
    assert warning < run.output.index("agent 1 was killed") < refusal
