"""An agent that was restarted, as a real process: who it is, and what happens if its script goes wrong."""

from __future__ import annotations

import os
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from support.dying_agents import KILLED, every_link, wait_for_members
from support.processes import Died, running
from torch import nn

from stretto.agent.agent import Agent
from stretto.errors import ScriptFailed, TurnedAway
from stretto.launch.local import run_agents
from stretto.membership.messages import Participant, View
from stretto.membership.next_view import waiting_place

network = pytest.mark.network


def view_of(*labels):
    members = tuple(Participant(1 + label, label, "here", 0, (), ()) for label in labels)
    return View(2, members, (), 1, (), 0, "", 0.0, 1.0)


@pytest.mark.parametrize(
    ("members", "ranks"),
    [
        ((0, 1), {2: 2}),
        ((0, 2), {1: 2}),
        ((2,), {0: 2, 1: 1}),
        ((3, 1), {0: 3, 2: 2}),
        ((0, 1, 2), {3: 3, 4: 4}),
    ],
)
def test_an_agent_that_waits_has_the_rank_of_its_label_unless_a_member_has_it(members, ranks):
    assert {label: waiting_place(view_of(*members), label).rank for label in ranks} == ranks


def train(agent: Agent, life: int, folder: str, mistake: str):
    """Train until the restarted agent has made some steps, or has ended."""
    name, identity = agent.first(f"run of {os.getpid()}"), (agent.rank, agent.size)
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    agent.prepare(model, optimizer)
    steps = 0
    for x in agent.shard(torch.ones(12, 1), 2, epochs=100_000):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped")
        steps += life
        if (mistake, steps) in (("hangs", 1), ("hangs later", 3)):
            time.sleep(600)
        if (mistake, steps) == ("differs", 1):
            agent.gather(None)
        if agent.mean(float(steps > 3 or Path(folder, "stop").exists())):
            break
        time.sleep(0.02)
    return {"name": name, "identity": identity, "digest": agent.digest()}


def run_with_restart(folder, link, mistake):
    environ = {"STRETTO_PATIENCE": "1"} if "hangs" in mistake else {}
    with running(2, train, str(folder), mistake, folder=folder, link=link, environ=environ) as run:
        run.processes[1].wait("stepped")
        run.processes[1].signal(signal.SIGKILL)
        wait_for_members(run, 0)
        run.start(1).wait("healed")
        if mistake:
            run.processes[0].wait("view", after=3, labels=[0])
            (folder / "stop").touch()
        first, killed, restarted = run.results()
    assert killed == KILLED
    return first, restarted


@network
def test_a_restarted_agent_has_its_rank_and_gets_the_text_of_the_first_agent(tmp_path):
    first, restarted = run_with_restart(tmp_path, "tcp", "")
    assert restarted == first | {"identity": [1, 2]}


@network
@pytest.mark.sampled(1)
@every_link
def test_a_newcomer_that_differs_ends_alone(link, tmp_path):
    first, restarted = run_with_restart(tmp_path, link, "differs")
    assert first["identity"] == [0, 2] and isinstance(restarted, TurnedAway)
    assert "agent 0 is in agent.mean(), and agent 1 in agent.gather()" in str(restarted)


@network
@pytest.mark.sampled(1)
@every_link
@pytest.mark.parametrize(("mistake", "error"), [("hangs", TurnedAway), ("hangs later", ScriptFailed)])
def test_a_newcomer_that_hangs_ends_alone_and_says_where(mistake, error, link, tmp_path, capfd):
    first, restarted = run_with_restart(tmp_path, link, mistake)
    assert first["identity"] == [0, 2] and restarted == Died(code=error.exit_code)
    assert "time.sleep(600)" in capfd.readouterr().err


SCRIPT = """
import os, pathlib, sys, time, torch, stretto
folder, mistake = pathlib.Path(sys.argv[1]), sys.argv[2]
agent, model = stretto.join(), torch.nn.Linear(1, 1)
model.tally = torch.nn.Parameter(torch.zeros(40))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
agent.prepare(model, optimizer)
is_restarted, steps = agent.is_waiting, 0
for x in agent.shard(torch.arange(40), 1):
    (-model.tally[x].mean()).backward()
    optimizer.step()
    optimizer.zero_grad()
    steps += 1
    if agent.label == 0 and not is_restarted and steps == 2:
        os.kill(os.getpid(), 9)
    if is_restarted and steps == (3 if mistake == "raises later" else 1):
        (folder / "failed").touch()
        exec({"differs": "agent.barrier()", "hangs": "time.sleep(600)"}.get(mistake, "raise OSError('no')"))
    if not is_restarted and agent.size == 1 and steps > 2 and not (folder / "failed").exists():
        while not agent._components.peers.agent_waiting_to_join:
            time.sleep(0.05)
if agent.rank == 0:
    (folder / "model").write_text(str(int((model.tally > 0).sum())))
"""


def keep_the_rank(agent: Agent, life: int):
    is_first = agent.rank == 0
    if is_first:
        agent.event_log.event("stepped")
        time.sleep(600)
    agent.barrier()
    agent._departure.at_exit()


@network
def test_a_script_that_misses_that_its_agent_has_got_rank_0_gets_a_warning(tmp_path, capfd):
    with running(2, keep_the_rank, folder=tmp_path) as run:
        run.processes[0].wait("stepped")
        run.processes[0].signal(signal.SIGKILL)
        assert run.results() == [KILLED, None]
    assert "agent 1 took over rank 0" in capfd.readouterr().err


@pytest.mark.proof
@pytest.mark.parametrize("mistake", ["raises", "raises later", "hangs", "differs"])
def test_a_run_whose_restarted_agent_goes_wrong_saves_the_right_model_and_succeeds(mistake, tmp_path):
    (script := tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, str(script), str(tmp_path), mistake]
    assert run_agents(command, 2, environ={"STRETTO_PATIENCE": "2"}, on_line=print) == 0
    assert (tmp_path / "failed").exists() and (tmp_path / "model").read_text() == "40"
