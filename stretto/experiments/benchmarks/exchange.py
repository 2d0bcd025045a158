"""``stretto bench exchange``: one exchange of DiLoCo, with Stretto and written by hand on Gloo.

Only one small parameter is trained between two exchanges, so that the time is that of the exchange.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn

from stretto.agent import Agent
from stretto.errors import StrettoError
from stretto.experiments.benchmarks import large_models
from stretto.experiments.benchmarks.contenders import Gloo
from stretto.experiments.benchmarks.processes import BenchmarkGroup, free_port, run_group
from stretto.experiments.benchmarks.tables import Section, compared
from stretto.experiments.benchmarks.timing import rows, take_turns

BY_HAND: Final = "by hand (Gloo)"
STRATEGIES: Final = {"diloco": "diloco(1)", "diloco, int4": "diloco(1, codec=int4)"}
ROUNDS: Final = 20


def run(command: str, log: Callable[[str], None]) -> Section:
    """Runs the benchmark with two agents over tcp.

    Raises:
        ScriptFailed: a process failed, or the contenders' weights differ.
    """
    (seconds,) = run_group(2, run_process, {"port": free_port()}, runs=tuple(STRATEGIES))
    found = rows(2, "gpt-82m", seconds, (BY_HAND,))
    log(", ".join(f"{row.contender} {row.ms.median:.0f} ms" for row in found))
    about = (
        "Milliseconds of one exchange over tcp: pseudo-gradient, all-reduce, outer step, and the copy into the model. "
        "The version by hand has one asynchronous all-reduce for each parameter, and fused SGD."
    )
    return compared("Exchange of DiLoCo", command, about, found, (BY_HAND,))


def run_process(group: BenchmarkGroup, options: dict[str, Any]) -> None:
    """Runs in each process. Agents fork their communicators, so they are created before Gloo starts its threads."""
    agents = {name: group.agent(name, "tcp") for name in STRATEGIES}
    gloo = Gloo(group, options["port"])
    torch.manual_seed(0)
    by_hand = large_models.gpt_82m()
    models = {name: copy.deepcopy(by_hand) for name in agents}
    turns = {name: _with_stretto(agent, models[name], STRATEGIES[name]) for name, agent in agents.items()}
    seconds = take_turns(group, {BY_HAND: _by_hand(by_hand, group.rank, group.size), **turns}, ROUNDS)
    if not torch.allclose(_trained(models["diloco"]), _trained(by_hand), rtol=1e-4):
        raise StrettoError(f"in process {group.rank} the weights differ from those of DiLoCo by hand")
    group.report(seconds)
    for agent in agents.values():
        agent.leave()
    gloo.close()


def _trained(model: nn.Module) -> nn.Parameter:
    return [*model.parameters()][-1]


def _step(model: nn.Module, optimizer: torch.optim.Optimizer, rank: int) -> None:
    (_trained(model).sum() * rank).backward()
    optimizer.step()
    optimizer.zero_grad()


def _with_stretto(agent: Agent, model: nn.Module, strategy: str) -> Callable[[], None]:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    agent.prepare(model, optimizer, strategy=strategy)
    return partial(_step, model, optimizer, agent.rank)


def _by_hand(model: nn.Module, rank: int, size: int) -> Callable[[], None]:
    pairs = [(p.detach().clone(), p.detach()) for p in model.parameters()]
    outer = torch.optim.SGD([shared for shared, _ in pairs], lr=0.7, momentum=0.9, nesterov=True, fused=True)

    def turn() -> None:
        _trained(model).detach().sub_(0.01 * rank)
        works = []
        for shared, own in pairs:
            shared.grad = (shared - own).div_(size)
            works.append(dist.all_reduce(shared.grad, async_op=True))
        for work in works:
            work.wait()
        outer.step()
        for shared, own in pairs:
            own.copy_(shared)

    return turn
