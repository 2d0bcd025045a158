"""``init_process_group("stretto")`` starts from the variables of Stretto's launchers."""

from __future__ import annotations

import os
import threading
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.processes import agents, identity

from stretto.agent.agent import Agent
from stretto.integrations.torch_backend.runtime import FutureCompleter

pytestmark = pytest.mark.network


def sum_twice() -> list[float]:
    """Return the sums in a group, and in one that is created after it."""
    results = []
    for _ in range(2):
        dist.init_process_group("stretto")
        x = torch.tensor([dist.get_rank() + 1.0])
        dist.all_reduce(x)
        results.append(float(x))
        dist.destroy_process_group()
    return results


def start_by_variables(agent: Agent, coordinator: str, folder: str) -> list[Any]:
    """Start groups as ``stretto run`` describes them on one machine, and as it does on several."""
    os.environ |= identity(coordinator, agent.rank, agent.size)
    several = sum_twice()
    os.environ["STRETTO_STATE"] = folder
    return [several, sum_twice(), os.environ["RANK"], os.environ["WORLD_SIZE"]]


def test_a_group_starts_from_the_variables_of_a_run(tmp_path: Any) -> None:
    coordinator = f"127.0.0.1:{os.getpid() % 20000 + 1}"  # (not contacted: the ports follow from the text)
    found = agents(2, start_by_variables, coordinator, str(tmp_path))
    assert [sums for *sums, _, _ in found] == [[[3.0, 3.0]] * 2] * 2
    assert [variables for _, _, *variables in found] == [["0", "2"], ["1", "2"]], "frameworks look for them"
    assert os.listdir(tmp_path) == ["torch.distributed"]


def test_a_process_waits_at_its_end_for_threads_in_the_code_of_pytorch() -> None:
    completer, goes_on, order = FutureCompleter(), threading.Event(), list[str]()
    future: torch.futures.Future[Any] = torch.futures.Future()

    def callback(_: Any) -> None:
        goes_on.wait()
        order.append("the callback has ended")

    future.add_done_callback(callback)
    completer.complete(future, None)
    future.wait()  # (it has its value, and the thread is still in the callback)
    threading.Timer(0.05, goes_on.set).start()
    completer.wait_at_exit(os.getpid())
    order.append("the process ends")
    assert order == ["the callback has ended", "the process ends"]
