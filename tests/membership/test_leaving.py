"""When an agent leaves or fails, the others continue with equal weights."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent
from support.for_each import for_each
from support.launched_scripts import wait_until
from support.nets import every_link, random_tensor
from support.processes import Died, agents, running
from torch import nn

from stretto.agent.agent import Agent
from stretto.communicator.client import Communicator
from stretto.communicator.session import shutdown
from stretto.communicator.session.rounds import Operation
from stretto.errors import PeerLost
from stretto.membership import client
from stretto.membership.control_channel import process_state
from stretto.transport.shared_memory import SharedMemory, SharedMemoryAllReduce

pytestmark = pytest.mark.network


def leave(agent: Agent) -> None:
    agent.leave()


def raise_(agent: Agent) -> None:
    raise ValueError("an agent's script is wrong")


def kill_trainer(agent: Agent) -> None:
    os.kill(os.getpid(), signal.SIGKILL)


def kill_communicator(agent: Agent) -> None:
    assert agent._components.communicator is not None
    os.kill(agent._components.communicator.pid, signal.SIGKILL)


WAYS_TO_END = {
    "leaves": leave,
    "raises": raise_,
    "is killed": kill_trainer,
    "its communicator is killed": kill_communicator,
}


def stop_at(agent: Agent, label: int, step: int, how: str) -> tuple[str, str, list[int]]:
    """Trains. At ``step``, agent ``label`` ends in the given way."""
    net = nn.Linear(300, 300)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.01))
    for i in range(40):
        if (agent.label, i) == (label, step):
            WAYS_TO_END[how](agent)
            if how == "leaves":
                return "left", "", []
        net(random_tensor(2, 300, seed=i)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return "finished", agent.digest(), list(agent.members.labels)


@pytest.mark.sampled(1)
@every_link
@pytest.mark.parametrize("how", WAYS_TO_END)
@pytest.mark.parametrize("label", [0, 1])
def test_when_an_agent_ends_the_others_continue_with_equal_weights(label: int, how: str, link: str) -> None:
    ends = agents(3, stop_at, label, 5, how, link=link, keep_errors=True)
    gone = ends.pop(label)
    if link == "c10d":
        assert all(isinstance(e, PeerLost) and "with link c10d no agent may be lost" in str(e) for e in ends), ends
    else:
        assert ends[0] == ends[1], ends
        assert ends[0][0] == "finished" and ends[0][2] == sorted({0, 1, 2} - {label})
    match how:
        case "leaves":
            assert gone[0] == "left"
        case "raises":
            assert "script is wrong" in str(gone)
        case "is killed":
            assert gone == Died(signal=signal.SIGKILL)
        case _:
            assert isinstance(gone, Exception) and "communicator" in str(gone)


@for_each("how", ["raises", "is killed"])
def test_an_agent_has_ended_even_if_a_child_process_is_still_running(how: str, tmp_path: Path) -> None:
    """Workers of a data loader are such processes: they inherit all file descriptors."""
    finished = tmp_path / how

    def once(agent: Agent) -> float:
        if agent.label == 1:
            if os.fork() == 0:
                while not finished.exists():
                    time.sleep(0.01)
                os._exit(0)
            WAYS_TO_END[how](agent)
        mean = agent.mean(float(agent.label))
        finished.touch()
        return mean

    ends = agents(3, once, keep_errors=True)
    assert ends[::2] == [1.0, 1.0] and isinstance(ends[1], Exception | Died)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("noticed", ["at once", "later"])
def test_the_first_agent_can_be_killed_while_the_others_map_its_memory(
    noticed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its communicator notices that later if a child process of the agent, such as a data loader's, is still running.

    Until then it answers the others.
    """
    begun, waits, test = tmp_path / "begun", tmp_path / "waits", os.getpid()
    open_, start_round = SharedMemory.open, Communicator._start_round

    def killing(pid: int, fd: int, nbytes: int, *, keep_descriptor: bool = False) -> SharedMemory:
        if os.getppid() == test and not begun.exists():
            begun.touch()
            while noticed == "later" and not waits.exists():
                time.sleep(0.001)
            os.kill(pid, signal.SIGKILL)
            while process_state(pid) not in "ZX":
                time.sleep(0.001)
        return open_(pid, fd, nbytes, keep_descriptor=keep_descriptor)

    def waiting(communicator: Communicator, operation: Operation, x: torch.Tensor, call: str, **fields: Any) -> int:
        number = start_round(communicator, operation, x, call, **fields)
        if communicator._all_reduce_memory is not None and x.numel() == 8 and not waits.exists():
            agent = os.getpid()
            if os.fork() == 0:
                while os.getppid() == agent:
                    time.sleep(0.01)
                time.sleep(0.3)
                os._exit(0)
            waits.touch()
        return number

    monkeypatch.setattr(SharedMemory, "open", killing)
    if noticed == "later":
        monkeypatch.setattr(Communicator, "_start_round", waiting)
    assert agents(3, lambda agent: agent.mean(float(agent.label)), link="shm", keep_errors=True) == [KILLED, 1.5, 1.5]


def fails_in(thread: str, monkeypatch: pytest.MonkeyPatch, now: Path) -> None:
    """Lets a thread of agent 1's communicator raise an unexpected error once the file exists."""

    def fail_now() -> None:
        if now.exists() and now.read_text() == str(os.getppid()):
            raise ValueError("an unexpected error")

    def state(pid: int) -> str:
        fail_now()
        return "R"

    def add_up(board: SharedMemoryAllReduce, number: int) -> None:
        fail_now()
        reduce(board, number)

    reduce = SharedMemoryAllReduce._reduce
    if thread == "membership":
        monkeypatch.setattr(client, "process_state", state)
    else:
        monkeypatch.setattr(SharedMemoryAllReduce, "_reduce", add_up)


@pytest.mark.parametrize(("thread", "link"), [("membership", "tcp"), ("all-reduce in shared memory", "shm")])
def test_an_unexpected_error_in_a_thread_of_the_communicator_ends_the_agent_with_a_message(
    thread: str, link: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = tmp_path / "now"
    fails_in(thread, monkeypatch, now)

    def train(agent: Agent) -> list[int]:
        net = nn.Linear(300, 300)
        net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 0.01))
        while len(agent.members.labels) == 3:
            net(random_tensor(2, 300, seed=0)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if agent.label == 1:
                now.write_text(str(os.getpid()))
        return list(agent.members.labels)

    ends = agents(3, train, link=link, keep_errors=True)
    assert ends[::2] == [[0, 2]] * 2
    assert f"agent 1 stops because its {thread} thread failed (ValueError: an unexpected error)" in str(ends[1])


@pytest.mark.sampled(1)
@every_link
def test_agents_continue_without_one_that_left_before_the_first_exchange(link: str) -> None:
    def once(agent: Agent) -> tuple[str, float]:
        return ("left", 0.0) if agent.label == 0 else ("continued", agent.mean(float(agent.label)))

    ends = agents(3, once, link=link, keep_errors=True)
    assert ends[0] == ["left", 0.0]
    if link == "c10d":
        assert all(isinstance(e, PeerLost) for e in ends[1:]), ends
    else:
        assert ends[1:] == [["continued", 1.5]] * 2


@pytest.mark.sampled(1)
@every_link
def test_agents_can_leave_one_after_the_other(link: str) -> None:
    """The last exchange is over, and they end at different times."""

    def once(agent: Agent) -> float:
        mean = agent.mean(float(agent.rank))
        time.sleep(0.1 * agent.rank)
        return mean

    assert agents(4, once, link=link) == [1.5] * 4


@pytest.mark.slow
def test_the_last_agent_continues_if_the_leading_one_leaves_during_its_long_step(tmp_path: Path) -> None:
    """The coordinator has failed, so the last agent needs the vote of the other, which has ended by then."""

    def train(agent: Agent, life: int) -> float:
        first = agent.members.number
        agent.event_log.event("joined")
        while not agent.mean(float(agent.members.number > first)):
            pass
        if agent.label == 0:
            (tmp_path / "pid").write_text(str(agent._components.communicator.pid))
            (tmp_path / "pid").rename(tmp_path / "leader")
            agent.leave()
            return 0.0
        wait_until((tmp_path / "leader").exists)
        wait_until(lambda: not psutil.pid_exists(int((tmp_path / "leader").read_text())))
        return agent.mean(1.0)

    with running(2, train, folder=tmp_path) as run:
        for process in run.processes:
            process.wait("joined")
        run.kill_coordinator()
        assert run.results() == [0.0, 1.0]


def test_an_agent_that_has_finished_can_end_without_a_majority(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The others are killed before they leave. That needs a new view, but the majority of the votes is lost."""
    monkeypatch.setattr(shutdown, "NO_VIEW_PATIENCE", 1.0)

    def once(agent: Agent) -> float:
        mean = agent.mean(float(agent.rank))
        if agent.label != 1:
            while not (tmp_path / "finished").exists():
                time.sleep(0.005)
            kill_this_agent()
        (tmp_path / "finished").touch()
        return mean

    assert agents(3, once, keep_errors=True) == [KILLED, 1.0, KILLED]
