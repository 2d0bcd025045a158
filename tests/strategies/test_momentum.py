"""Momentum of outer optimizers, also with pseudo-gradients that arrive one by one, and in the residual of codecs."""

from __future__ import annotations

import heapq
import math
from functools import cache
from typing import Any, Final

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from stretto import workloads
from stretto.checkpoint import state_tree
from stretto.core import OuterOptimizer, Strategy
from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.parameter_server import OptimizerSpec, Partition, PartitionEntry, PartitionStore, Push, ServerOptions
from stretto.strategies import allreduce, demo, diloco, sparse_loco
from stretto.strategies.outer_optimizers import DelayedNesterov, Nesterov


def pseudo_gradients(count: int) -> list[Tensor]:
    draw = torch.Generator().manual_seed(1)
    return [torch.randn(20, generator=draw) for _ in range(count)]


def steps(
    outer: OuterOptimizer, given: list[Tensor], remembered: Any = None, part: float = 1.0
) -> tuple[list[Tensor], Any]:
    found = []
    for drift in given:
        step, remembered = outer.update(drift, remembered, part)
        found.append(step)
    return found, remembered


# Outer optimizers


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_delayed_nesterov_with_one_agent_equals_nesterov(momentum: float) -> None:
    delayed, _ = steps(DelayedNesterov(0.7, momentum), pseudo_gradients(5))
    plain, _ = steps(Nesterov(0.7, momentum), pseudo_gradients(5))
    assert torch.equal(torch.stack(delayed), torch.stack(plain))


@pytest.mark.parametrize("agents", [1, 2, 3, 4, 6, 12])
def test_delayed_nesterov_steps_of_all_agents_equal_one_nesterov_step_with_their_mean(agents: int) -> None:
    given = pseudo_gradients(12)
    delayed, _ = steps(DelayedNesterov(0.7, 0.9), given, part=1 / agents)
    plain, _ = steps(Nesterov(0.7, 0.9), list(torch.stack(given).view(-1, agents, 20).mean(1)))
    torch.testing.assert_close(torch.stack(delayed).view(-1, agents, 20).sum(1), torch.stack(plain))


def test_delayed_nesterov_rounds_end_correctly_when_the_number_of_agents_changes() -> None:
    """Two of three agents, then five instead of the third."""
    outer, given = DelayedNesterov(1.0, 0.5), pseudo_gradients(7)
    first, kept = steps(outer, given[:2], part=1 / 3)
    then, _ = steps(outer, given[2:], kept, part=1 / 15)
    mean = (given[0] + given[1]) / 3 + sum(given[2:], torch.zeros(20)) / 15
    torch.testing.assert_close(sum(first + then, torch.zeros(20)), mean * 1.5)


@pytest.mark.parametrize("outer", [Nesterov(), DelayedNesterov()], ids=str)
@pytest.mark.parametrize("before", range(5))
def test_outer_optimizer_states_can_be_saved_and_are_never_modified(outer: OuterOptimizer, before: int) -> None:
    first, then = pseudo_gradients(before), pseudo_gradients(9)[before:]
    _, kept = steps(outer, first, outer.init(torch.zeros(20)), 1 / 3)
    saved = state_tree.flatten(kept)
    whole, _ = steps(outer, then, kept, 1 / 3)
    again, _ = steps(outer, then, state_tree.unflatten(saved.metadata, saved.tensors), 1 / 3)
    assert torch.equal(torch.stack(whole), torch.stack(again))
    assert torch.equal(torch.stack(whole), torch.stack(steps(outer, then, kept, 1 / 3)[0]))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("nesterov(0)", "lr must be above 0; 0.7 is usual"),
        ("nesterov(1e999)", "lr must be above 0; 0.7 is usual"),
        ("nesterov(0.7, 1.0)", "momentum must be from 0 to below 1; 0.9 is usual"),
        ("delayed_nesterov(-1)", "lr must be above 0; 0.7 is usual"),
        ("delayed_nesterov(momentum=-0.1)", "momentum must be from 0 to below 1; 0.9 is usual"),
    ],
)
def test_invalid_outer_optimizers_raise_usage_errors_with_a_suggestion(text: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        parse(text, "outer")


# Asynchronous local SGD (arXiv 2401.09135)

AGENTS, ROUNDS, LOCAL, WIDTH = 4, 30, 10, 32
PACES = (1.0, 1.3, 1.7, 2.9)
"""Seconds that each agent takes for its local steps."""
RATES: Final = (0.05, 0.1, 0.2, 0.28, 0.4, 0.7, 1.0)
SHAPES = ((WIDTH, 64), (WIDTH,), (10, WIDTH), (10,))


@cache
def digits() -> tuple[Tensor, Tensor]:
    x, y = workloads.get("digits").load(None).train
    return x.flatten(1), y


def losses(weights: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Return the loss of each row of ``weights``, which are the parameters of one model."""
    pieces = weights.split([math.prod(shape) for shape in SHAPES], 1)
    a, b, c, d = (piece.view(-1, *shape) for piece, shape in zip(pieces, SHAPES, strict=True))
    hidden = torch.tanh(x @ a.mT + b[:, None])
    return functional.cross_entropy((hidden @ c.mT + d[:, None]).mT, y.expand(len(weights), -1), reduction="none").mean(
        1
    )


class Worker:
    """An agent with a quarter of the digits: of all classes, or with ``apart`` only of some."""

    def __init__(self, rank: int, *, apart: bool) -> None:
        x, y = digits()
        mine = y.argsort(stable=True).chunk(AGENTS)[rank] if apart else torch.arange(rank, len(y), AGENTS)
        self.x, self.y, self.draw = x[mine], y[mine], torch.Generator().manual_seed(rank)

    def drift(self, taken: Tensor) -> Tensor:
        """Return the pseudo-gradients of its local steps, starting from each row of ``taken``."""
        own = taken.clone()
        for _ in range(LOCAL):
            i = torch.randint(len(self.y), (32,), generator=self.draw)
            (gradient,) = torch.autograd.grad(losses(own.requires_grad_(), self.x[i], self.y[i]).sum(), own)
            own = own.detach() - 0.1 * gradient
        return taken - own


def begin() -> Tensor:
    return 0.1 * torch.randn(sum(map(math.prod, SHAPES)), generator=torch.Generator().manual_seed(0))


def synchronous(outers: list[OuterOptimizer], workers: list[Worker]) -> list[float]:
    """Return the final loss with each outer optimizer."""
    weights, remembered = begin().repeat(len(outers), 1), [None] * len(outers)
    for _ in range(ROUNDS):
        means = torch.stack([w.drift(weights) for w in workers]).mean(0)
        found = [outer.update(*one) for outer, *one in zip(outers, means, remembered, strict=True)]
        weights, remembered = weights - torch.stack([step for step, _ in found]), [kept for _, kept in found]
    return losses(weights, *digits()).tolist()


def asynchronous(outers: list[OuterOptimizer], workers: list[Worker]) -> list[float]:
    """Apply the same number of pseudo-gradients on a server, each when its agent has finished, to weights that others
    changed.
    """
    slot = Partition(0, 0, 0, len(begin()), "float32", (PartitionEntry(0, 0, len(begin())),))
    window = torch.ones(1, dtype=torch.float64)
    servers = [
        PartitionStore(slot, ServerOptions(), OptimizerSpec.from_outer_optimizer(outer), begin()) for outer in outers
    ]
    for server in servers:
        server.set_members(tuple(range(AGENTS)))
    clock = [(pace, rank, 1, 0, begin().repeat(len(outers), 1)) for rank, pace in enumerate(PACES)]
    for _ in range(ROUNDS * AGENTS):
        now, rank, number, have, taken = heapq.heappop(clock)
        for server, drift in zip(servers, workers[rank].drift(taken), strict=True):
            server.push(Push(rank, number, have, 1.0, window), drift)
        weights = torch.stack([server.values for server in servers])
        heapq.heappush(clock, (now + PACES[rank], rank, number + 1, servers[0].version, weights))
    return losses(torch.stack([server.values for server in servers]), *digits()).tolist()


@cache
def at_rates(way: str, *, apart: bool) -> dict[float, float]:
    """Return the final loss for each outer learning rate."""
    workers = [Worker(rank, apart=apart) for rank in range(AGENTS)]
    match way:
        case "synchronous":
            found = synchronous([Nesterov(rate, 0.9) for rate in RATES], workers)
        case "naive":
            found = asynchronous([Nesterov(rate, 0.9) for rate in RATES], workers)
        case _:
            found = asynchronous([DelayedNesterov(rate, 0.9) for rate in RATES], workers)
    return dict(zip(RATES, found, strict=True))


def best(way: str, *, apart: bool) -> float:
    return min(found for found in at_rates(way, apart=apart).values() if math.isfinite(found))


same_worker = pytest.mark.xdist_group("momentum")  # (for the cache of at_rates)
every_deal = pytest.mark.parametrize(
    "apart", [False, pytest.param(True, marks=pytest.mark.proof)], ids=["alike", "apart"]
)


@pytest.mark.proof
@same_worker
@pytest.mark.slow
@every_deal
def test_asynchronous_local_sgd_with_plain_nesterov_is_worse_than_synchronous(apart: bool) -> None:
    """Liu et al. 2024 (arXiv 2401.09135), with digits instead of mixtures of Gaussians.

    Four agents and one server partition. The slowest agent takes three times as long as the fastest. Both variants use
    the same number of local steps, and the best of seven outer learning rates. If all agents have similar digits, the
    loss is 0.045 synchronously and 0.142 with plain Nesterov; if each has its own classes, 0.067 and 0.272.
    """
    assert best("naive", apart=apart) > 2 * best("synchronous", apart=apart)


@pytest.mark.proof
@same_worker
@pytest.mark.slow
@every_deal
def test_plain_nesterov_diverges_at_the_best_synchronous_learning_rate(apart: bool) -> None:
    """The losses are 35 and 6, while random guessing has 2.3."""
    rates = at_rates("synchronous", apart=apart)
    assert not at_rates("naive", apart=apart)[min(rates, key=rates.__getitem__)] < 2 * math.log(10)


@same_worker
@pytest.mark.slow
@pytest.mark.parametrize(
    ("apart", "times"),
    [(False, 1.5), pytest.param(True, 2.5, marks=pytest.mark.proof)],
    ids=["alike", "apart"],
)
def test_delayed_nesterov_is_almost_as_good_as_synchronous_training(apart: bool, times: float) -> None:
    """The loss is 0.052 with similar digits, 1.15 times that of synchronous training, and 0.121 with different classes,
    1.8 times that.

    The best learning rate is the same as for synchronous training.
    """
    synchronous, delayed = at_rates("synchronous", apart=apart), at_rates("delayed", apart=apart)
    assert best("delayed", apart=apart) < times * best("synchronous", apart=apart)
    assert best("delayed", apart=apart) < best("naive", apart=apart) / 1.5
    assert min(delayed, key=delayed.__getitem__) == min(synchronous, key=synchronous.__getitem__)


# Momentum in the residual


def test_demo_equals_all_reduce_with_error_feedback() -> None:
    assert demo() == allreduce(codec="feedback(dct_topk(0.0625), decay=0.999)")
    assert demo(0.9, 0.1, block=32, topology="ring") == allreduce(
        codec="feedback(dct_topk(0.1, block=32), decay=0.9)", topology="ring"
    )


def test_sparse_loco_equals_diloco_with_error_feedback() -> None:
    assert sparse_loco() == diloco(32, 1.0, 0.0, codec="feedback(topk(0.03)+int2, decay=0.95)")
    assert sparse_loco(8, 0.1, 0.7, decay=0.9, values="int4", topology="tree") == diloco(
        8, 0.7, 0.0, codec="feedback(topk(0.1)+int4, decay=0.9)", topology="tree"
    )


@pytest.mark.parametrize("text", ["demo", "demo(0.99, topology=ring)", "sparse_loco", "sparse_loco(8, values=int4)"])
def test_strategies_composed_of_others_keep_their_own_text(text: str) -> None:
    made: Strategy = parse(text, "strategy")
    assert str(made) == text


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("demo(1.5)", "decay must be above 0 and at most 1"),
        ("demo(fraction=0)", "fraction"),
        ("demo(block=0)", "block"),
        ("demo(topology=native)", "use topology=auto"),
        ("sparse_loco(0)", "every"),
        ("sparse_loco(outer_lr=0)", "the outer lr must be above 0; .* 1.0 without"),
        ("sparse_loco(decay=0)", "decay must be above 0 and at most 1"),
        ("sparse_loco(values=ternary)", "may be larger than the tensor"),
    ],
)
def test_invalid_arguments_raise_usage_errors(text: str, words: str) -> None:
    with pytest.raises(UsageError, match=words):
        parse(text, "strategy")


def test_adamw_with_zero_betas_moves_by_the_sign_as_in_the_paper_of_demo() -> None:
    """The optimizer in the docstring of ``demo`` is that of the paper, with decoupled weight decay."""
    weights = torch.nn.Parameter(torch.ones(5, dtype=torch.float64))
    optimizer = torch.optim.AdamW([weights], lr=0.01, betas=(0.0, 0.0), eps=1e-15, weight_decay=0.5)
    for gradient in (torch.tensor([3.0, -1e-6, 0.0, 2e-3, -40.0]), torch.tensor([0.0, 1e-6, -1.0, 7.0, 1e-9])):
        before = weights.detach().clone()
        weights.grad = gradient.double()
        optimizer.step()
        torch.testing.assert_close(weights.detach(), before * (1 - 0.01 * 0.5) - 0.01 * gradient.double().sign())
