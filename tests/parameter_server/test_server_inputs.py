"""Invalid uses of the parameter server are rejected with a message, when a strategy is parsed or prepared."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from support.dying_agents import BATCH, data, model
from support.processes import agents
from torch import nn
from torch.nn import functional
from torch.optim import LBFGS, SGD, Adafactor, Rprop
from torch.utils.data import IterableDataset

from stretto.agent.agent import Agent
from stretto.core.registry import parse
from stretto.errors import Disagreement, NetworkError, PeerLost, UsageError
from stretto.membership import Coordinator
from stretto.membership import join as entering

SECRET = "between ourselves"
SERVED = ["asp", "ssp(2)", "bsp"]


@pytest.mark.parametrize("name", ["asp", "ssp", "bsp"])
@pytest.mark.parametrize(
    ("argument", "said"),
    [
        ("codec=lowrank", "codec.*lowrank.*int8"),
        ("pull=lowrank", "lowrank.*int8"),
        ("replicas=-1", "replicas is the number of copies of each partition: 2 survives"),
        ("slot=1.5", "slot is the size of a partition in bytes, such as 1048576; 0 chooses"),
        ("codec=int7", "int7"),
    ],
)
def test_invalid_arguments_are_rejected_with_valid_ones(name: str, argument: str, said: str) -> None:
    with pytest.raises(Exception, match=said):
        parse(f"{name}({argument})", "strategy")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("ssp(-1)", "staleness is a number of steps: 0 or more, such as 4, or none"),
        ("ssp(1.5)", "staleness is a number of steps"),
        ("ssp(0, damped=true)", "with staleness 0 no gradient is delayed; leave damped out"),
        ("ssp(0, compensate=0.1)", "with staleness 0 no gradient is delayed; leave compensate out"),
        ("asp(compensate=-1.0)", "compensate must be 0 or above; 0.04 is usual"),
        (
            "ssp(0, schedule=per_layer({head: 4}))",
            "all parameters are exchanged at every step: omit schedule, or use ssp",
        ),
        (
            "asp(schedule=every(4))",
            r"at every step; use schedule=per_layer\({'head.\*': 4}\) to push some",
        ),
        ("asp(schedule=per_layer({head: 0}))", "0 is not a number of steps"),
    ],
)
def test_an_invalid_staleness_limit_is_rejected(text: str, said: str) -> None:
    with pytest.raises(UsageError, match=said):
        parse(text, "strategy")


class Stream(IterableDataset[Any]):
    def __iter__(self) -> Any:
        return iter([(torch.zeros(12), 0)] * 8)


def lbfgs(agent: Agent, strategy: str) -> None:
    net = model()
    agent.prepare(net, LBFGS(net.parameters()), strategy=strategy)


def rprop(agent: Agent, strategy: str) -> None:
    net = model()
    agent.prepare(net, Rprop(net.parameters()), strategy=strategy)


def adafactor(agent: Agent, strategy: str) -> None:
    net = model()
    agent.prepare(net, Adafactor(net.parameters()), strategy=strategy)


class Mine(SGD):
    """An optimizer with an unknown step."""


def my_own(agent: Agent, strategy: str) -> None:
    net = model()
    agent.prepare(net, Mine(net.parameters(), lr=0.1), strategy=strategy)


def two_optimizers(agent: Agent, strategy: str) -> None:
    net = model()
    first, *others = net.parameters()
    agent.prepare(net, SGD([first], lr=0.1), SGD(others, lr=0.1), strategy=strategy)


def none(agent: Agent, strategy: str) -> None:
    agent.prepare(model(), strategy=strategy)


def prepared_twice(agent: Agent, strategy: str) -> None:
    for _ in range(2):
        net = model()
        agent.prepare(net, SGD(net.parameters(), lr=0.1), strategy=strategy)


def a_stream(agent: Agent, strategy: str) -> None:
    net = model()
    agent.prepare(net, SGD(net.parameters(), lr=0.1), strategy=strategy)
    agent.shard(Stream(), BATCH)


def balanced(agent: Agent, strategy: str) -> None:
    net = model()
    agent.prepare(net, SGD(net.parameters(), lr=0.1), strategy=strategy)
    agent.shard(data(), BATCH, balance=True)


def an_option_of_a_group(agent: Agent, strategy: str) -> None:
    net = model()
    first, *others = net.parameters()
    groups: Any = [{"params": [first], "nesterov": True, "momentum": 0.9}, {"params": others}]
    agent.prepare(net, SGD(groups, lr=0.1), strategy=strategy)


def sparse_with_momentum(agent: Agent, strategy: str) -> None:
    net = nn.Sequential(nn.Embedding(10, 4, sparse=True), nn.Flatten(), nn.Linear(4, 2))
    net, optimizer = agent.prepare(net, SGD(net.parameters(), lr=0.1, momentum=0.9), strategy=strategy)
    for x, y in agent.shard((torch.arange(10)[:, None], torch.zeros(10, dtype=torch.int64)), 2):
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()


REFUSED: dict[str, tuple[Callable[..., None], str]] = {
    "LBFGS": (lbfgs, r"cannot use torch.optim.*LBFGS.*use SGD, Adam, .*allreduce\(\)"),
    "Rprop": (rprop, "cannot use torch.optim.*Rprop.*use SGD"),
    "Adafactor": (adafactor, "cannot use torch.optim.*Adafactor.*use SGD"),
    "an optimizer of one's own": (my_own, "cannot use .*Mine.*use SGD"),
    "two optimizers": (two_optimizers, "2 optimizers; servers step with one: .*a param group for each of its parts"),
    "no optimizer": (none, "0 optimizers; servers step with one"),
    "prepared twice": (prepared_twice, "prepared once: give prepare.. all at once"),
    "a stream": (
        a_stream,
        "Stream is an iterable dataset, and .* use a map-style",
    ),
    "balance": (balanced, "leave balance out"),
    "an option of one group": (an_option_of_a_group, "param group 1 has nesterov=False and group 0 has True"),
    "momentum of a table": (
        sparse_with_momentum,
        "cannot step an embedding table with momentum=0.9.*a param group with momentum",
    ),
}


@pytest.mark.sampled(4)
@pytest.mark.network
@pytest.mark.parametrize("what", REFUSED)
def test_all_agents_get_an_error_message(what: str) -> None:
    """All agents fail, and none waits for another."""
    tried, said = REFUSED[what]
    strategy = SERVED[len(what) % 3]
    ends = agents(2, tried, strategy, keep_errors=True)
    assert all(isinstance(end, UsageError | PeerLost) for end in ends), ends
    assert any(isinstance(end, UsageError) and re.search(said, str(end)) for end in ends), ends


def others_model(agent: Agent, strategy: str, what: str) -> None:
    net = model(17 if agent.rank and what == "model" else 16)
    lr, momentum = 0.1, 0.9 if agent.rank and what == "numbers" else 0.0
    parameters: Any = net.parameters()
    if agent.rank and what == "groups":
        first, *rest = net.parameters()
        parameters = [{"params": [first]}, {"params": rest}]
    optimizer = SGD(parameters, lr=lr, momentum=momentum)
    if agent.rank and what == "optimizer":
        optimizer = torch.optim.Adam(net.parameters(), lr=0.1)
    agent.prepare(net, optimizer, strategy=strategy if not (agent.rank and what == "strategy") else "allreduce")


@pytest.mark.network
@pytest.mark.parametrize("what", ["model", "groups", "optimizer", "strategy"])
def test_agents_with_different_models_are_told_which_differ(what: str) -> None:
    ends = agents(2, others_model, "asp", what, keep_errors=True)
    assert all(isinstance(end, Disagreement) for end in ends), ends


def test_a_missing_server_is_named_with_the_command_to_start_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """As if a cluster file named an address at which no server was started."""
    monkeypatch.setattr(entering, "_QUIET_SECONDS", 0.0)
    said = threading.Event()
    words: list[str] = []

    def say(message: object) -> None:
        words.append(str(message))
        said.set()

    def come(coordinator: Coordinator) -> None:
        at = coordinator.address
        with pytest.raises(NetworkError, match="while server 0 had not joined; start again"):
            entering.join_run(
                at, SECRET, 0, 1, addresses=(at,), control_addresses=(at,), host="here", pid=os.getpid(), log=say
            )

    with ThreadPoolExecutor(1) as pool:
        with Coordinator(1, SECRET, "127.0.0.1", num_servers=1) as coordinator:
            waiting = pool.submit(come, coordinator)
            assert said.wait(20)
        waiting.result(20)
    assert "agent 0 waits for server 0 to join" in words[0] and "start them with stretto server" in words[0]
