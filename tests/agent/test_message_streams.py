"""Agents that train on messages as they arrive: each message exactly once, whoever dies."""

from __future__ import annotations

import itertools
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent
from support.processes import agents, running
from torch import nn

from stretto.agent.agent import Agent

NUMBERS = 20_000
"""The number of messages that a model can count."""


def train(
    agent: Agent, life: int, path: str, idle_timeout: float, dies_at: int = -1, strategy: str = "allreduce"
) -> dict[str, Any]:
    """Train a model with one weight for each message, which moves if and only if the message is trained.

    The first agent is killed at step ``dies_at`` of its first life.
    """
    model = nn.EmbeddingBag(NUMBERS, 1, mode="sum", dtype=torch.float64)
    nn.init.zeros_(model.weight)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 1.0), strategy=strategy)
    stream = agent.stream(
        path, 4, parse=lambda line: torch.tensor([int(line)]), max_wait=0.05, idle_timeout=idle_timeout
    )
    for x in stream:
        if (agent.label, life, agent.steps) == (0, 0, dies_at):
            kill_this_agent()
        loss = model(x).mean()
        stream.evaluate(loss)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped", step=agent.steps)
    return {
        "trained": model.weight.flatten().nonzero().flatten().tolist(),
        "committed": stream.ledger.trained,
        "malformed": stream.counts.malformed,
        "digest": agent.digest(),
        "agents": agent.size,
    }


def check_each_once(results: list[dict[str, Any]], count: int) -> None:
    """Every message has moved its weight, and as many were committed as there are: so none was trained twice."""
    assert results[0]["trained"] == list(range(count))
    assert results[0]["committed"] == count
    assert all(result == results[0] for result in results)


@pytest.mark.slow
@pytest.mark.network
def test_each_message_is_trained_once_though_the_agent_that_reads_them_is_killed_and_returns(tmp_path: Path) -> None:
    path, numbers, returned = tmp_path / "messages", itertools.count(), Event()

    def write(lines: int) -> None:
        with path.open("a") as file:
            file.writelines(f"{n}\n" for n in itertools.islice(numbers, lines))

    def write_until_returned() -> None:
        while not returned.wait(0.02):
            write(1)
        write(50)

    write(100)
    writer = Thread(target=write_until_returned)
    # The first agent, which reads the file, is killed in its fifth step.
    with running(2, train, str(path), 3.0, 5, folder=tmp_path) as run:
        writer.start()
        try:
            run.processes[1].wait("stepped", step=8)
            run.start(0).wait("healed")
        finally:
            returned.set()
            writer.join()
        killed, *ends = run.results()
    assert killed == KILLED
    check_each_once(ends, next(numbers))
    assert ends[0]["agents"] == 2


@pytest.mark.network
def test_agents_that_train_locally_train_each_message_once_and_leave_out_malformed_ones(tmp_path: Path) -> None:
    path = tmp_path / "messages"
    path.write_text("".join(f"{n}\n" for n in range(30)) + "not a number\n" + "30\n")
    results = agents(2, train, 0, str(path), 0.3, -1, "diloco(every=3)")
    check_each_once(results, 31)
    assert results[0]["malformed"] == 1


def test_a_run_that_resumes_from_a_checkpoint_continues_with_the_next_message(tmp_path: Path) -> None:
    path, trained = tmp_path / "messages", []
    path.write_text("".join(f"{n}\n" for n in range(50)))
    for _ in range(3):
        agent = Agent()
        model = nn.Linear(1, 1)
        model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 1e-4))
        stream = agent.stream(path, 4, parse=lambda line: torch.tensor([float(line)]), max_wait=0.05, idle_timeout=0.2)
        agent.checkpoint(str(tmp_path / "checkpoints"), every=1000)
        for step, x in enumerate(stream):
            model(x).mean().backward()
            optimizer.step()
            trained += x.flatten().tolist()
            if step == 4:
                break
        agent.leave()
    assert trained == list(range(50))
