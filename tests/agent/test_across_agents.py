"""Losses over the samples of all agents, by ``agent.gather()`` and ``SyncBatchNorm``, train as in one process."""

from __future__ import annotations

import copy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support import loops
from support.dying_agents import KILLED, check_equal_ends, kill_this_agent, wait_for_batches, wait_for_members
from support.loops import Encoder, contrastive_loss, distance
from support.processes import agents, running
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from stretto.agent.agent import Agent
from stretto.agent.components import AgentComponents
from stretto.errors import Disagreement, UsageError

pytestmark = pytest.mark.network


def train_in_small_buckets(agent: Agent, *args: Any) -> float:
    agent._components.synchronizers._bucket_bytes = AgentComponents.bucket_bytes >> 18
    return loops.train_across(agent, "allreduce", *args)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("link", ["tcp", "shm"])
@pytest.mark.parametrize(("samples", "drop_last"), [(29, False), (5, False), (21, True)])
def test_uneven_and_missing_batches_count_as_in_one_process(samples: int, drop_last: bool, link: str) -> None:
    assert max(agents(3, train_in_small_buckets, samples, drop_last, link=link)) < 1e-10


def own_rows_against_all(net: nn.Module, x: Tensor, agent: Agent | None) -> Tensor:
    """Each agent computes the loss of its own samples, as OpenCLIP can."""
    z = net(x)
    parts, rank = (agent.gather(z), agent.rank) if agent else ([z], 0)
    targets = torch.arange(len(z)) + sum(map(len, parts[:rank]))
    return nn.functional.cross_entropy(z @ torch.cat(parts).T, targets)


def covariance(net: nn.Module, x: Tensor, agent: Agent | None) -> Tensor:
    z = net(x)
    moments = {"squares": z.T @ z / len(z)}
    return (agent.mean(moments, weight=agent.weight) if agent else moments)["squares"].cos().sum()


def ratios(net: nn.Module, x: Tensor, agent: Agent | None) -> Tensor:
    z = net(x).sigmoid()
    if agent is None:
        return z.square().sum() / x.sum() + z[:, 0].mean().cos()
    return agent.sum(z.square().sum()) / agent.sum(x.sum()) + agent.mean(z[:, 0].mean(), weight=len(x)).cos()


def recomputed(net: nn.Module, x: Tensor, agent: Agent | None) -> Tensor:
    return checkpoint(net, x, use_reentrant=False).cos().mean()


def penalty_on_gradients(net: nn.Module, x: Tensor, agent: Agent | None) -> Tensor:
    loss = net(x).cos().mean()
    gradients = torch.autograd.grad(loss, list(net.parameters()), create_graph=True)
    gradients = agent.mean(gradients, weight=agent.weight) if agent else gradients
    return loss + sum(g.square().sum() for g in gradients)


def own_rows_against_keys(net: nn.Module, x: Tensor, agent: Agent | None, for_loss: bool | None = True) -> Tensor:
    """The keys have no gradients, as in MoCo v3."""
    z = net(x)
    with torch.no_grad():
        parts, rank = (agent.gather(z.sin(), for_loss=for_loss), agent.rank) if agent else ([z.sin()], 0)
    targets = torch.arange(len(z)) + sum(map(len, parts[:rank]))
    return nn.functional.cross_entropy(z @ torch.cat(parts).T, targets)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("for_loss", [True, None, False])
def test_repeated_keys_without_gradients_are_left_out_on_request_or_get_a_warning(for_loss, capfd) -> None:
    loss = partial(own_rows_against_keys, for_loss=for_loss)
    assert (max(agents(3, loops.train_across, "allreduce", 21, True, loss)) < 1e-10) == bool(for_loss)
    assert ("for_loss=True" in capfd.readouterr().err) == (for_loss is None)


def train_with_each_loss(agent: Agent) -> list[float]:
    losses = own_rows_against_all, covariance, ratios, recomputed, penalty_on_gradients
    return [
        loops.train_across(agent, "allreduce", *data, loss) for loss in losses for data in ((13, False), (13, True))
    ]


@pytest.mark.proof
def test_other_losses_over_all_samples_train_as_in_one_process() -> None:
    for errors in agents(2, train_with_each_loss):
        assert max(errors) < 1e-10, errors


def gather_other_things(agent: Agent) -> Any:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
    lengths, holds = [], []
    for x in agent.shard(torch.ones(3, 1), 1):
        lengths.append([len(part) for size in (5, 1)[: agent.steps + 1] for part in agent.gather(torch.ones(size))])
        holds.append(agent._state.synchronizer.sends_after_backward())
        (loss := net(x).sum()).backward()
        optimizer.step()
        agent.mean(loss)
    return lengths, holds


def test_a_script_that_trains_on_no_gathered_tensor_keeps_its_rows_and_its_overlap() -> None:
    assert agents(2, gather_other_things) == [[[[5, 5], [5, 5, 1, 1]], [False, False]]] * 2


def log_the_mean_loss(agent: Agent, strategy: str) -> list[float]:
    net = nn.Linear(1, 1)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), strategy=strategy)
    history = []
    for x in agent.shard(torch.arange(8.0)[:, None] / 8, 2):
        loss = nn.functional.mse_loss(net(x), x)
        before = agent.mean(loss)
        if before < 100:
            loss.backward()
            optimizer.step()
        history.append(agent.mean(loss))
        assert type(history[-1]) is float and f"{before:.3f}" == f"{history[-1]:.3f}"
    return history


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["diloco(2)", "auto"])
def test_the_mean_of_a_loss_can_be_logged_with_any_strategy(strategy: str) -> None:
    first, second = agents(2, log_the_mean_loss, strategy)
    assert first == second


def call_alone(agent: Agent, local: bool) -> Any:
    net = agent.prepare(Encoder())
    if agent.rank == 0:
        with agent.local() if local else torch.no_grad():
            net(torch.rand(4, 3, dtype=torch.float64))
    agent.barrier()


def test_one_agent_alone_can_call_sync_batch_norm_only_locally() -> None:
    agents(2, call_alone, True)
    with pytest.raises(Disagreement, match=r"SyncBatchNorm.*model\.eval\(\)"):
        agents(2, call_alone, False)


def differentiate_gradients(agent: Agent) -> None:
    net = agent.prepare(nn.Linear(2, 1))
    net(torch.rand(3, 2)).square().mean().backward(create_graph=True)
    assert all(torch.equal(other, net.weight.grad) for other in agent.gather(net.weight.grad.detach()))
    net.weight.grad.square().sum().backward()


def test_a_mean_gradient_refuses_to_be_differentiated() -> None:
    with pytest.raises(UsageError, match=r"create_graph=True.*torch\.autograd\.grad"):
        agents(2, differentiate_gradients)


def train_until_stopped(agent: Agent, life: int, stop: str, moment: str) -> dict[str, Any]:
    """Two losses from one forward pass: an agent that returns joins between their backward passes."""
    net = Encoder()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    agent.prepare(net, optimizer)
    loader = agent.shard(loops.values().double(), 4, epochs=100_000)
    dies = agent.label == 1 and not life
    for x in loader:
        if dies and agent.steps == 3 and moment == "forward":
            kill_this_agent()
        first, second = (contrastive_loss(net, part, agent) for part in (x, x + 1))
        if dies and agent.steps == 3:
            kill_this_agent()
        optimizer.zero_grad()
        first.backward()
        second.backward()
        optimizer.step()
        agent.event_log.event("stepped")
        if agent.mean(float(Path(stop).exists())) > 0:
            break
    assert distance(net, copy.deepcopy(net)) == 0  # (finite)
    return {"digest": agent.digest(), "ledger": loader.proof(), "labels": list(agent.members.labels)}


@pytest.mark.proof
@pytest.mark.parametrize("link", ["tcp", "shm"])
@pytest.mark.parametrize("moment", ["forward", "backward"])
def test_an_agent_may_die_and_return_between_the_passes(moment: str, link: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_until_stopped, str(stop), moment, link=link, folder=tmp_path) as started:
        wait_for_members(started, 0, 2)
        started.start(1)
        wait_for_batches(started, 3, 3)
        stop.touch()
        first, killed, *others = started.results()
    assert killed == KILLED
    check_equal_ends([first, *others], [0, 1, 2])


def gather_views(agent: Agent) -> bool:
    x = torch.arange(6.0).view(3, 2)
    views = [x[:1, 1], x[:, 1], x[:0, 1], x.T, x[0, 0].expand(1), x[0, 1].expand(3), torch.view_as_complex(x).conj()]
    return all(torch.equal(part, view) for view in views for part in agent.gather(view))


def test_any_view_of_a_tensor_can_be_gathered() -> None:
    assert agents(2, gather_views) == [True, True]
