"""Every strategy trains, resumes and takes agents back on a device as on the CPU."""

from __future__ import annotations

import io
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from support import loops
from support.devices import CPU, DEVICE, assert_like_cpu, several_devices, standin_only
from support.dying_agents import KILLED, kill_this_agent, wait_for_joining_agent
from support.processes import agents, running
from torch import Tensor, nn
from torch.nn import functional

from stretto.agent.agent import Agent
from stretto.errors import UsageError

pytestmark = pytest.mark.network

REPEATABLE = [
    "allreduce",
    "allreduce(codec=int8)",
    "allreduce(codec=feedback(topk(0.1)))",
    "allreduce(codec=feedback(lowrank(2)))",
    "delayed",
    "demo",
    "local_sgd(4)",
    "diloco(4, codec=int4)",
    "diloco(4, outer=isotropic, codec=int4)",
    "streaming_diloco(8, 4, 2)",
    "eager_diloco(4)",
    "sparse_loco(4)",
    "hierarchical_local_sgd(2, 4)",
    "gossip_sgd",
    "push_sum",
    "noloco(1)",
    "easgd(4)",
    "bsp",
]
"""Strategies whose result does not depend on which agent is faster."""
ALL = [*REPEATABLE, "decoupled_diloco(4)", "async_gossip", "async_easgd(1)", "auto", "asp", "delayed_nesterov(4)"]


def network(device: str, *middle: nn.Module) -> nn.Module:
    with torch.device(CPU):
        layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.Tanh(), nn.Flatten(), *middle, nn.Linear(16, 8)
        return nn.Sequential(*layers, nn.Linear(8, 3)).to(device)


def samples() -> tuple[Tensor, Tensor]:
    return torch.randn(96, 1, 4, 4, device=CPU), torch.randint(3, (96,), device=CPU)


def weights(model: nn.Module) -> list[float]:
    return torch.cat([x.detach().cpu().flatten().double() for x in model.state_dict().values()]).tolist()


def step(model: nn.Module, optimizer: torch.optim.Optimizer, batch: Any, device: str) -> Tensor:
    loss = functional.cross_entropy(model(batch[0].to(device)), batch[1].to(device))
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return loss


def prepared(agent: Agent, device: str, strategy: str, *middle: nn.Module) -> Any:
    model = network(device, *middle)
    if strategy != "bsp":  # (servers make parameters on the CPU contiguous, which changes the rounding)
        model[-1].weight.data = model[-1].weight.data.t().contiguous().t()
    return agent.prepare(model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.9), strategy=strategy)


def train(agent: Agent, device: str, strategy: str, after: Callable[[Agent, int], object] | None = None) -> list[float]:
    model, optimizer = prepared(agent, device, strategy)
    for number, batch in enumerate(agent.shard(samples(), 4, epochs=2, seed=0), 1):
        agent.observe(step(model, optimizer, batch, device))
        if after is not None:
            after(agent, number)
    agent.synchronize()
    return weights(model)


def with_default_device(agent: Agent, device: str, *arguments: Any) -> list[float]:
    torch.set_default_device(device)
    return train(agent, device, *arguments)


@pytest.mark.sampled(3, among="^(allreduce|streaming.*|bsp)$")
@pytest.mark.parametrize("strategy", ALL)
def test_a_strategy_trains_as_on_the_cpu_also_with_a_default_device(strategy: str) -> None:
    found = agents(2, with_default_device, DEVICE, strategy, link="shm")
    assert found[0] == found[1] and torch.tensor(found[0]).isfinite().all()
    if strategy in REPEATABLE:
        assert_like_cpu(found[0], agents(2, train, CPU, strategy, link="shm")[0])


def run_loop(agent: Agent, device: str, name: str, *arguments: Any) -> Any:
    values = loops.values().to(device)
    loops.values = lambda: values
    torch.set_default_device(device)
    return getattr(loops, name)(agent, *arguments)


@standin_only
@pytest.mark.proof
@pytest.mark.parametrize("loop", ["train_plainly", "train_mixed"])
@pytest.mark.parametrize("strategy", ["allreduce", "delayed", "diloco(4)", "eager_diloco(4)", "gossip_sgd", "bsp"])
def test_loops_with_mixed_dtypes_scalers_and_several_losses_give_the_bits_of_the_cpu(strategy: str, loop: str) -> None:
    arguments = loop, strategy, loop == "train_plainly" or strategy != "bsp"  # (servers have one optimizer)
    assert repr(agents(2, run_loop, DEVICE, *arguments)) == repr(agents(2, run_loop, CPU, *arguments))


@pytest.mark.proof
def test_strategies_change_as_on_the_cpu() -> None:
    plan = {2: "diloco(2, codec=feedback(topk(0.1)))", 6: "delayed", 10: "gossip_sgd", 14: "bsp", 18: "allreduce"}

    def switch(agent: Agent, number: int) -> None:
        if number in plan:
            agent.switch(plan[number])

    found = agents(2, with_default_device, DEVICE, "allreduce(codec=feedback(topk(0.1)))", switch)
    assert found[0] == found[1] and torch.tensor(found[0]).isfinite().all()


def train_and_save(agent: Agent, strategy: str, folder: str, stop: int) -> list[Any]:
    """Save soon after step 6, and end at step ``stop`` without another checkpoint. The GPU draws the dropout."""
    torch.set_default_device(DEVICE)
    model, optimizer = prepared(agent, DEVICE, strategy, nn.Dropout(0.2))
    loader = agent.shard(samples(), 4, epochs=4, seed=0)
    resumed = agent.checkpoint(folder, every=loops.NEVER_DUE)
    for number, batch in enumerate(loader, 1):
        step(model, optimizer, batch, DEVICE)
        if number == 6 and not resumed:
            agent._components.checkpointer._saver._last_time -= 2 * loops.NEVER_DUE
        if number == stop:
            while len(list(Path(folder).glob("*/step-*/part-*.json"))) < 2:
                time.sleep(0.01)
            kill_this_agent()
    return [resumed, weights(model)]


@pytest.mark.sampled(1, among="eager")
@pytest.mark.parametrize("strategy", REPEATABLE)
def test_a_run_resumes_exactly_and_with_another_number_of_agents(strategy: str, tmp_path: Path) -> None:
    (_, whole), _ = agents(2, train_and_save, strategy, str(tmp_path / "whole"), 0)
    if strategy == "bsp":  # (timing decides whether step 7 or 8 is saved, and saving averages the buffers)
        shutil.copytree(tmp_path / "whole", tmp_path / "two", ignore=shutil.ignore_patterns("step-*48-of-2"))
        assert len([*tmp_path.glob("two/*/step-*")]) == 1
    else:
        agents(2, train_and_save, strategy, str(tmp_path / "two"), 44, keep_errors=True, min_agents=1)
    shutil.copytree(tmp_path / "two", tmp_path / "three")
    assert agents(2, train_and_save, strategy, str(tmp_path / "two"), 0)[0] == [True, whole]
    first, *others = agents(3, train_and_save, strategy, str(tmp_path / "three"), 0, min_agents=1)
    assert first[0] and others == [first] * 2


def die_and_return(agent: Agent, life: int, strategy: str) -> list[Any]:
    def after(agent: Agent, number: int) -> None:
        if agent.label == 0 and not life and number == 3:
            kill_this_agent()
        if agent.label == 1 and number == 9:
            wait_for_joining_agent(agent)

    return [with_default_device(agent, DEVICE, strategy, after), agent.local_rank, agent.device.index]


@several_devices
@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ALL)
def test_an_agent_returns_to_its_own_gpu_and_gets_the_weights(strategy: str, tmp_path: Path) -> None:
    with running(2, die_and_return, strategy, folder=tmp_path, environ={"STRETTO_MIN_AGENTS": "1"}) as run:
        run.processes[1].wait("waits")
        run.start(0)
        dead, survivor, returned = run.results()
    assert dead == KILLED and survivor[1:] == [1, 1] and returned == [survivor[0], 0, 0]


def load_with_map_location(agent: Agent, device: str, strategy: str) -> list[float]:
    def reload(agent: Agent, number: int) -> None:
        if number == 8:
            agent.synchronize()
            torch.save(agent.state_dict(), file := io.BytesIO())
            agent.load_state_dict(torch.load(io.BytesIO(file.getvalue()), map_location=device))

    return train(agent, device, strategy, reload)


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["diloco(4)", "delayed", "local_sgd(4)"])
def test_the_state_of_an_agent_may_be_loaded_onto_the_device(strategy: str) -> None:
    assert_like_cpu(*(agents(2, load_with_map_location, device, strategy)[0] for device in (DEVICE, CPU)))


def move_after_prepare(agent: Agent, device: str, strategy: str) -> list[float]:
    model, optimizer = prepared(agent, CPU, strategy)
    for batch in agent.shard(samples(), 4):
        step(model.to(device), optimizer, batch, device)
    return weights(model)


@pytest.mark.proof
@pytest.mark.parametrize("strategy", ["allreduce", "diloco(4)", "bsp"])
def test_a_model_may_move_after_prepare(strategy: str) -> None:
    assert_like_cpu(*(agents(2, move_after_prepare, device, strategy)[0] for device in (DEVICE, CPU)))


def train_towers(agent: Agent, places: list[str]) -> list[float]:
    towers = nn.ModuleList(nn.Sequential(*(nn.Linear(600, 600) for _ in range(4))).to(place) for place in places)
    _, optimizer = agent.prepare(towers, torch.optim.SGD(towers.parameters(), 0.01))
    for (x,) in agent.shard((torch.randn(32, 600),), 4):
        sum(t(x.to(place)).square().mean().to(places[0]) for t, place in zip(towers, places, strict=True)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return [x for tower in towers for layer in tower for x in layer.bias.tolist()]


@several_devices
@pytest.mark.proof
def test_a_model_on_two_devices_trains_as_on_the_cpu() -> None:
    assert_like_cpu(*(agents(2, train_towers, places)[0] for places in ([f"{DEVICE}:0", f"{DEVICE}:1"], [CPU] * 2)))


def run_out_of_memory(agent: Agent, device: str) -> list[Any]:
    model = nn.Sequential(nn.Linear(8, 1100), nn.Linear(1100, 1100), nn.Linear(1100, 1)).to(device)
    model, optimizer = agent.prepare(model, torch.optim.SGD(model.parameters(), 1e-3))
    threads = set()

    def fail(_: Tensor) -> None:
        threads.add(threading.current_thread().name)
        raise torch.OutOfMemoryError

    for number, (x,) in enumerate(agent.shard((torch.randn(32, 8),), 4)):
        hidden = model[0](x.to(device))
        if number == 1 and agent.label == 1:
            hidden.register_hook(fail)
        optimizer.zero_grad()
        try:
            model[1:](hidden).square().mean().backward()
        except torch.OutOfMemoryError:
            continue
        optimizer.step()
    return [model[1].bias.tolist(), sorted(threads)]


def test_a_batch_may_be_left_out_when_backward_runs_out_of_memory() -> None:
    (first, _), (second, threads) = agents(2, run_out_of_memory, DEVICE)
    assert first == second and threads == ["MainThread"]


def wait_with_a_signal(agent: Agent, note: str) -> None:
    """Agent 1 comes to the exchange only when the signal handler of agent 0, which waits for it there, has run."""
    model, optimizer = prepared(agent, DEVICE, "allreduce")
    signal.signal(signal.SIGALRM, lambda *_: Path(note).touch())
    if agent.label == 0:
        model[0].weight.register_hook(lambda _: signal.setitimer(signal.ITIMER_REAL, 0.1) and None)
    while agent.label == 1 and not Path(note).exists():
        time.sleep(0.01)
    step(model, optimizer, samples(), DEVICE)


@pytest.mark.proof
def test_signals_are_handled_while_backward_waits_for_the_others(tmp_path: Path) -> None:
    assert agents(2, wait_with_a_signal, str(tmp_path / "handled")) == [None, None]


def prepare_sparse(agent: Agent) -> None:
    model = nn.Embedding(4, 2, sparse=True).to(DEVICE)
    agent.prepare(model, torch.optim.SGD(model.parameters(), 0.1), strategy="asp")


@pytest.mark.proof
def test_servers_refuse_a_table_with_sparse_gradients_on_a_device() -> None:
    with pytest.raises(UsageError, match="leave that layer on the CPU"):
        agents(2, prepare_sparse)
