"""``auto`` counts the time in which exchanges keep the training from a core."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest
import torch
from support.dying_agents import BATCH, data, model
from support.processes import agents
from torch.nn import functional

from stretto.agent.peers import Connected
from stretto.autotune import pace, shared_cores
from stretto.core.linux import seconds_without_core
from stretto.transport.report import Report


def test_the_delays_of_all_threads_count_and_a_kernel_without_the_counter_has_none(tmp_path):
    assert seconds_without_core(tmp_path) == 0
    for thread, text in enumerate(["7 1500000000 3", "9 500000000 1", None]):
        (folder := tmp_path / f"proc/self/task/{thread}").mkdir(parents=True)
        if text:
            (folder / "schedstat").write_text(text)
    assert seconds_without_core(tmp_path) == 2.0


@pytest.mark.parametrize(
    ("without_core", "communicator", "expected"),
    [(3.0, 4.0, 3.0), (0.0, 4.0, 0.0), (9.0, 1.0, 1.0), (-5.0, 1.0, 0.0)],
    ids=["shared core", "spare core", "other programs", "a thread has ended"],
)
def test_only_delays_that_the_communicator_can_have_caused_count(without_core, communicator, expected, monkeypatch):
    monkeypatch.setattr(shared_cores, "seconds_without_core", lambda: step * without_core)
    peers = SimpleNamespace(is_connected=True, statistics=lambda: Report(communicator_cpu=step * communicator))
    cores = shared_cores.SharedCores(peers)
    for step in range(5, 9):  # noqa: B007
        cores.on_step()
    assert cores.seconds_per_step() == expected


def train(agent, has_spare_core):
    """A step seems to take 100 s, with hardly any waiting. In each one, the communicator seems to compute for 30 s."""
    measure, steps = pace.PaceMeter.pace, [0]
    pace.PaceMeter.pace = lambda *args: measure(*args)._replace(work=100.0, waits=(0.01,))
    pace.PaceMeter.is_review_due = property(lambda meter: meter._steps > 0 and steps[0] < 4)
    Connected.statistics = lambda _: Report(communicator_cpu=30.0 * steps[0])
    shared_cores.seconds_without_core = lambda: 0.0 if has_spare_core else 30.0 * steps[0]
    net = model()
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy="auto")
    for steps[0], (x, y, _) in zip(count(1), agent.shard(data(), BATCH, epochs=9)):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        if steps[0] == 6:
            break
    agent.synchronize()
    return str(agent.strategy)


@pytest.mark.network
@pytest.mark.parametrize("has_spare_core", [False, pytest.param(True, marks=pytest.mark.proof)])
def test_agents_that_hardly_wait_keep_allreduce_only_with_a_spare_core(has_spare_core):
    first, second = agents(2, train, has_spare_core)
    assert first == second and (first == "allreduce") == has_spare_core
