"""The communicator carries out requests, reports errors, and ends with its training process."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable

import psutil
import pytest
import torch
from support.processes import agents
from torch import Tensor

from stretto.agent.agent import Agent
from stretto.communicator import Communicator
from stretto.communicator.client import SCRATCH
from stretto.communicator.messages import RequestSnapshot
from stretto.core.signals import SENT_TO_ALL
from stretto.errors import Disagreement, NetworkError, UsageError

pytestmark = pytest.mark.network
every_link = pytest.mark.parametrize("link", ["tcp", "shm", "c10d"])


def communicator_of(agent: Agent) -> Communicator:
    assert agent._components.communicator is not None
    return agent._components.communicator


def awaits_buckets_in_reverse(agent: Agent) -> list[float]:
    """Start twenty buckets of a round, and wait for them from the last to the first."""
    communicator = communicator_of(agent)
    communicator.configure_group(0, "allreduce(topology=tree)")
    memory = communicator.allocate(20 * 4000).view(torch.float32).view(20, 1000)
    waits = []
    for i, x in enumerate(memory):
        x.fill_(i * (agent.rank + 1))
        waits.append(communicator.all_reduce(0, x, x, index=i, count=20))
    for wait in reversed(waits):
        wait()
    return [x.unique().item() for x in memory]


@pytest.mark.sampled(1)
@every_link
def test_buckets_can_be_awaited_in_any_order(link: str) -> None:
    assert agents(3, awaits_buckets_in_reverse, link=link) == [[2.0 * i for i in range(20)]] * 3


def uses_private_memory(agent: Agent) -> None:
    x = torch.zeros(10)
    communicator_of(agent).all_reduce(7, x, x)


def test_a_tensor_outside_shared_memory_raises_an_error() -> None:
    ends = agents(2, uses_private_memory, keep_errors=True)
    assert all(isinstance(e, UsageError) and "allocate" in str(e) for e in ends)


def compares_long_texts(agent: Agent, differs: bool) -> None:
    text = "x" * (SCRATCH + 1000) + ("odd" if differs and agent.rank == 1 else "all")
    agent._components.peers.check_equal("a long text", text)


def test_texts_longer_than_the_scratch_memory_are_compared_completely() -> None:
    agents(2, compares_long_texts, False)
    ends = agents(2, compares_long_texts, True, keep_errors=True)
    assert all(isinstance(e, Disagreement) and "a long text" in str(e) for e in ends)


def averages_many_megabytes(agent: Agent) -> bool:
    values = torch.arange(7_000_001.0) % 1001
    tensors = [values * (1 + 2 * agent.rank), values[:5].double() * (1 + 2 * agent.rank)]
    agent._components.peers.average_tensors(tensors)
    return all(torch.equal(x.float(), 2 * values[: len(x)]) for x in tensors)


@every_link
def test_tensors_that_need_several_large_rounds_get_their_mean(link: str) -> None:
    assert agents(2, averages_many_megabytes, link=link) == [True, True]


def loses_an_agent_among_large_rounds(agent: Agent) -> list[float]:
    means = list[float]()
    while agent.size == 3 or means[-1] != 1.5:
        x = torch.full((4_000_000,), 3.0 * agent.label)
        if agent.label == 2 and len(means) == 1:
            threading.Timer(0.02, os.kill, (os.getpid(), signal.SIGKILL)).start()
        agent._components.peers.average_tensors([x])
        assert x.min() == x.max()
        means.append(x[0].item())
    return means


def test_a_lost_agent_is_in_all_of_a_large_round_or_in_none_of_it() -> None:
    first, second, _ = agents(3, loses_an_agent_among_large_rounds, keep_errors=True)
    assert first == second and set(first) == {3.0, 1.5}


def counts_bytes(agent: Agent) -> tuple[int, int, int]:
    before = agent.report()
    agent.mean(0.0)  # nobody sends before all have looked
    communicator = communicator_of(agent)
    x = communicator.allocate(400_000).view(torch.float32)
    communicator.configure_group(0, "allreduce(topology=ring)")
    communicator.all_reduce(0, x, x)()
    after = agent.report()
    agent.mean(0.0)
    return after.bytes_sent - before.bytes_sent, after.bytes_received - before.bytes_received, after.connections


@pytest.mark.sampled(1)
@every_link
def test_sent_and_received_bytes_are_counted(link: str) -> None:
    """A ring of two sends half of the tensor each way, twice."""
    for sent, received, connections in agents(2, counts_bytes, link=link):
        assert 400_000 < sent < 402_000 and 400_000 < received < 402_000
        assert connections == 1


def signals_the_process_group(agent: Agent) -> tuple[list[int], float]:
    """Send signals to the whole process group, as a scheduler does.

    The script gets each signal once, and can still exchange.
    """
    received: list[int] = []
    for number in SENT_TO_ALL:
        signal.signal(number, lambda number, _: received.append(number))
        os.killpg(0, number)
    return sorted(received), agent.mean(float(agent.rank))


def test_only_the_script_handles_signals_to_the_process_group() -> None:
    assert agents(2, signals_the_process_group) == [[sorted(SENT_TO_ALL), 0.5]] * 2


def loses_its_communicator(agent: Agent) -> int:
    """Exchange until the other agent is left with its own value."""
    if agent.rank == 1:
        os.kill(communicator_of(agent).pid, signal.SIGKILL)
        with pytest.raises(NetworkError, match=r"communicator process of agent 1 was killed by SIGKILL: .* memory\?"):
            while True:
                agent.mean(1.0)
        os.kill(os.getpid(), signal.SIGKILL)
    while agent.mean(0.0):
        pass
    return agent.size


@pytest.mark.parametrize("link", ["tcp", "shm"])
def test_an_agent_whose_communicator_was_killed_ends_as_one_that_lost_the_others(link: str) -> None:
    """So ``stretto run`` starts it again."""
    assert agents(2, loses_its_communicator, link=link, keep_errors=True)[0] == 1


def leaves_twice(agent: Agent) -> tuple[bool, int]:
    agent.mean(0.0)
    pid = communicator_of(agent).pid
    agent.leave()
    agent.leave()
    return psutil.pid_exists(pid), len(psutil.Process().children())


@pytest.mark.sampled(1)
@every_link
def test_leaving_ends_the_communicator_and_can_be_repeated(link: str) -> None:
    assert agents(2, leaves_twice, link=link) == [[False, 0]] * 2


def exchanges_while_python_is_busy(agent: Agent) -> float:
    """A thread of the training process that always runs Python does not delay the communicator."""
    stop = False

    def busy() -> None:
        while not stop:
            sum(range(1000))

    thread = threading.Thread(target=busy)
    thread.start()
    mean = 0.0
    for _ in range(5):
        mean = agent.mean(float(agent.rank))
    stop = True
    thread.join()
    return mean


def test_exchanges_continue_while_python_is_busy() -> None:
    assert agents(2, exchanges_while_python_is_busy) == [0.5, 0.5]


class GrowingState:
    """Has a state that grows, as that of a ledger does."""

    def __init__(self) -> None:
        self.nbytes = 1 << 20

    def snapshot(self, allocate: Callable[[int], Tensor]) -> Tensor:
        self.nbytes += 1 << 18
        return allocate(self.nbytes)[: self.nbytes]


def shared_memory_of(pid: int) -> list[int]:
    """Return how many file descriptors of shared memory process ``pid`` has, and their size in MiB."""
    names = [f"/proc/{pid}/fd/{fd}" for fd in os.listdir(f"/proc/{pid}/fd")]
    ours = [name for name in names if os.path.exists(name) and "memfd:stretto" in os.readlink(name)]
    return [len(ours), sum(os.stat(name).st_size for name in ours) >> 20]


def changes_members_often(agent: Agent) -> list[list[list[int]]]:
    """Start new worlds and send the state to agents that join; return what is mapped after three times and ten more."""
    communicator, found = communicator_of(agent), []
    communicator.set_state_provider(GrowingState())  # type: ignore[arg-type]
    for times in (3, 10):
        for _ in range(times):
            assert communicator.enter_world(agent.members, agent.rank) is None
            communicator._connection._handle(RequestSnapshot())
        communicator.statistics()  # the communicator has done what was ordered before
        found.append([shared_memory_of(os.getpid()), shared_memory_of(communicator.pid)])
    agent.mean(0.0)
    return found


def test_member_changes_leak_no_memory_and_no_file_descriptors() -> None:
    for before, after in agents(2, changes_members_often, link="shm"):
        for (count, size), (later, grown) in zip(before, after, strict=True):
            assert later == count and grown <= size + 8


def exceeds_powers_of_two(agent: Agent) -> None:
    """Do rounds around every power of two that could be a limit, as after years of training."""
    communicator = communicator_of(agent)
    x = communicator.allocate(400_000).view(torch.float32)
    mean = communicator.allocate(400_000).view(torch.float32)
    communicator.configure_group(0, "allreduce", native=communicator.needs_separate_output)
    for bits in (24, 25, 31, 32, 40, 48):
        communicator.finish_round((1 << bits) - 3)
        for step in range(5):
            x.fill_(agent.rank + step)
            communicator.all_reduce(0, x, mean)()
            assert mean.unique().item() == 0.5 + step
            assert agent.mean(float(agent.rank)) == 0.5


@pytest.mark.sampled(1)
@pytest.mark.parametrize("link", ["tcp", "shm"])
def test_round_numbers_may_exceed_any_power_of_two(link: str) -> None:
    agents(2, exceeds_powers_of_two, link=link)
