"""Local training strategies equal each other, a plain reference loop, or the simulator."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
import torch
from support import local_trainings
from support.dying_agents import nearly_equal
from support.processes import agents
from support.trainings import BATCH, data, model, weights
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from stretto.agent.prepare.validation import uses_native_allreduce
from stretto.collectives.graphs import Ring, spectral_gap
from stretto.core import Link
from stretto.core.registry import parse
from stretto.data import Shard
from stretto.strategies.outer_optimizers import Nesterov
from stretto.training.local.synchronizer import LocalTrainingSynchronizer
from stretto.transport import addresses
from stretto.transport.simulated import Simulator

pytestmark = pytest.mark.network
SIZE, EPOCHS = 3, 2

type Lives = list[dict[str, Any]]


def on_processes(strategy: str, momentum: float = 0.9) -> Lives:
    return agents(SIZE, local_trainings.train_agent, strategy, momentum, EPOCHS)


def in_the_simulator(strategy: str, momentum: float = 0.9) -> Lives:
    return local_trainings.train_simulated_agents(Simulator(SIZE, hosts=(0,) * SIZE), strategy, momentum, EPOCHS)


everywhere = pytest.mark.parametrize("play", [on_processes, in_the_simulator], ids=["tcp", "sim"])


def same(one: Lives, other: Lives) -> bool:
    """Return True if all agents have the same bits after every step."""
    return [life["digests"] for life in one] == [life["digests"] for life in other]


def near(one: Lives, other: Lives, within: float = 1e-6) -> bool:
    return all(nearly_equal(a["weights"], b["weights"], within) for a, b in zip(one, other, strict=True))


# 1. Compared with each other and with a reference


@pytest.mark.sampled(1, among="sim")
@everywhere
def test_streaming_diloco_with_one_fragment_and_no_overlap_equals_diloco(play: Callable[..., Lives]) -> None:
    diloco = play("diloco(4, topology=ring)")
    for mix in ("", ", 0.0"):
        assert same(play(f"streaming_diloco(4, 1, 0{mix}, topology=ring)"), diloco)


@pytest.mark.sampled(1, among="sim")
@everywhere
def test_diloco_without_outer_momentum_at_every_step_equals_local_sgd(play: Callable[..., Lives]) -> None:
    assert same(play("diloco(1, 1.0, 0.0, topology=ring)"), play("local_sgd(1, topology=ring)"))


@pytest.mark.sampled(1, among="sim")
@everywhere
def test_sparse_loco_that_sends_everything_equals_diloco_without_momentum(play: Callable[..., Lives]) -> None:
    assert near(play("sparse_loco(4, 1.0, 0.7, values=fp16, topology=ring)"), play("diloco(4, 0.7, 0.0)"), 1e-4)


@pytest.mark.sampled(1, among="sim")
@everywhere
def test_gossip_on_the_complete_graph_equals_local_sgd_and_all_reduce(play: Callable[..., Lives]) -> None:
    lives = play("gossip_sgd(complete, settle=4)", 0.0)
    assert near(lives, play("local_sgd(1, topology=ring)", 0.0))
    assert near(lives, on_processes("allreduce", 0.0))


def test_demo_that_sends_all_coefficients_equals_all_reduce() -> None:
    assert near(on_processes("demo(1.0, 1.0)"), on_processes("allreduce"))


@pytest.mark.proof
def test_hierarchical_local_sgd_with_one_agent_per_machine_equals_local_sgd(monkeypatch: pytest.MonkeyPatch) -> None:
    """Up to rounding: agents that are alone on their machine still compute their pseudo-gradient."""
    hierarchical, local = "hierarchical_local_sgd(2, 6)", "local_sgd(6)"
    one, other = (
        local_trainings.train_simulated_agents(Simulator(SIZE), text, 0.9, EPOCHS) for text in (hierarchical, local)
    )
    assert near(one, other)
    monkeypatch.setattr(addresses, "machine_id", lambda: f"a machine for {os.getpid()}")
    assert near(lives := on_processes(hierarchical), on_processes(local))
    assert lives[0]["hosts"] == [0, 1, 2]


type Weights = list[Tensor]
"""The flat weights of each agent."""


def reference(every: int, synchronise: Callable[[Weights, bool, bool], Weights]) -> list[list[float]]:
    """Train all agents in one loop and return their final weights.

    ``synchronise(weights, is_last, is_due)`` is called after every ``every`` batches and after the last one. It returns
    the weights from which agents continue.
    """
    nets = [model(local_trainings.WIDTH) for _ in range(SIZE)]
    optimizers = [local_trainings.sgd(net, 0.9) for net in nets]
    shares = [1.0] * SIZE
    shards = [
        Shard(data(), BATCH, epochs=EPOCHS, seed=3, rank=rank, size=SIZE, on_batch=partial(shares.__setitem__, rank))
        for rank in range(SIZE)
    ]
    for step, batches in enumerate(zip(*shards, strict=True), 1):
        for net, optimizer, (x, y), share in zip(nets, optimizers, batches, shares, strict=True):
            (share * functional.cross_entropy(net(x), y)).backward()
            optimizer.step()
            optimizer.zero_grad()
        if step % every == 0 or shards[0].is_last_batch:
            found = synchronise([flat(net) for net in nets], shards[0].is_last_batch, step % every == 0)
            for net, x in zip(nets, found, strict=True):
                vector_to_parameters(x.clone(), net.parameters())
    return [weights(net) for net in nets]


def beginning() -> Tensor:
    return flat(model(local_trainings.WIDTH))


def flat(net: nn.Module) -> Tensor:
    return parameters_to_vector(net.parameters()).detach()


def mean(xs: Weights) -> Tensor:
    return torch.stack(xs).mean(0)


@pytest.mark.sampled(1)
@everywhere
@pytest.mark.parametrize("guess", [0.0, 1.0])
def test_eager_diloco_applies_outer_steps_one_round_late_with_an_estimate_until_then(
    play: Callable[..., Lives], guess: float
) -> None:
    anchor, outer, state = beginning(), Nesterov(0.25, 0.9), None
    since, late = [anchor] * SIZE, torch.zeros_like(anchor)

    def synchronise(xs: Weights, last: bool, _: bool) -> Weights:
        nonlocal anchor, state, since, late
        drifts = [a - x for a, x in zip(since, xs, strict=True)]
        move, state = outer.update(late, state)
        late = mean(drifts)
        anchor = anchor - move - (late if last else 0.0)  # at the end all take the mean, without an outer step
        ahead = [outer.update(drift * guess / SIZE, state)[0] if guess and not last else 0.0 for drift in drifts]
        since = [anchor - step for step in ahead]
        return since

    found = [life["weights"] for life in play(f"eager_diloco(3, {guess})")]
    assert all(nearly_equal(a, b, 1e-6) for a, b in zip(found, reference(3, synchronise), strict=True))


@pytest.mark.sampled(1)
@everywhere
def test_easgd_moves_agents_and_centre_towards_their_previous_positions(play: Callable[..., Lives]) -> None:
    """With both rates at one, agents and centre exchange places, and all agents are equal after that."""
    for alpha, beta in ((0.3, 0.9), (1.0, 1.0)):
        centre = beginning()

        def synchronise(xs: Weights, last: bool, due: bool) -> Weights:
            nonlocal centre
            before, centre = centre, centre + (beta if due else 1.0) * (mean(xs) - centre)  # noqa: B023
            return [centre if last else x + alpha * (before - x) for x in xs]  # noqa: B023

        found = [life["weights"] for life in play(f"easgd(3, {alpha}, {beta})")]
        assert all(nearly_equal(a, b, 1e-6) for a, b in zip(found, reference(3, synchronise), strict=True))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settle", [4, 100])
def test_gossip_without_gradients_converges_at_the_rate_of_the_spectral_gap(settle: int) -> None:
    """Synchronizing the record of samples has no influence."""
    size, steps, strategy = 8, 40, parse(f"gossip_sgd(ring, settle={settle})", "strategy")

    async def live(link: Link) -> list[Tensor]:
        net = model(4).double()
        _, loose = local_trainings.make_synchronizer(link, strategy, net)
        assert isinstance(loose, LocalTrainingSynchronizer)
        vector_to_parameters(flat(net) + link.rank**2, net.parameters())
        found = [flat(net)]
        for _ in range(steps):
            await loose.on_optimizer_step()
            found.append(flat(net))
        await loose.synchronize()
        return found

    distances = []
    for at in zip(*Simulator(size).run(live), strict=True):
        stacked = torch.stack(at)
        distances.append(float((stacked - stacked.mean(0)).norm()))
        assert torch.allclose(stacked.mean(0), flat(model(4).double()) + 17.5, atol=1e-6)
    shrunk = (distances[-1] / distances[steps // 2]) ** (2 / steps)
    assert shrunk == pytest.approx(1 - spectral_gap(Ring(), size), rel=0.1)


# 2. Compared with the simulator


@pytest.mark.sampled(3)
@pytest.mark.parametrize("link", ["tcp", "shm"])
@pytest.mark.parametrize(
    "strategy",
    [
        "local_sgd(4, topology=ring)",
        "local_sgd(4, topology=ring, codec=int8)",
        "post_local_sgd(3, 4, topology=ring)",
        "diloco(5, topology=ring)",
        "diloco(5, topology=ring, codec=feedback(topk(0.1)))",
        "sparse_loco(4, 0.1, topology=ring)",
        "streaming_diloco(6, 3, overlap=0, topology=ring)",
        "streaming_diloco(6, 3, overlap=2, topology=ring)",
        "streaming_diloco(6, 3, overlap=2, mix=0.5, topology=ring)",
        "streaming_diloco(6, 3, overlap=2, topology=ring, codec=int8)",
        "eager_diloco(3, topology=ring)",
        "easgd(3, topology=ring)",
        "hierarchical_local_sgd(2, 6, topology=ring)",
        "gossip_sgd(ring, settle=4)",
        "gossip_sgd(matching, 2, settle=4, codec=int8(stochastic=true))",
        "push_sum(random_push, settle=4)",
        "noloco(3, settle=4)",
        "noloco(3, settle=4, codec=int8)",
        "delayed(allreduce(topology=ring))",
        "delayed(allreduce(topology=ring, codec=feedback(int4)))",
    ],
)
def test_real_processes_have_the_same_weights_as_the_simulator_after_every_step(strategy: str, link: str) -> None:
    """Also if agents have different weights, and with random choices."""
    lives = agents(3, local_trainings.train_agent, strategy, 0.9, EPOCHS, link=link)
    world = local_trainings.simulator_like(
        lives, native=link == "shm" and uses_native_allreduce(parse(strategy, "strategy"))
    )
    assert lives == local_trainings.train_simulated_agents(world, strategy, 0.9, EPOCHS)
    assert len(set(lives[0]["digests"])) > 12
