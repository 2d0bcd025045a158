"""``outer=isotropic``: its step, and that agents with unlike arithmetic get the same bits."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from support.dying_agents import KILLED, kill_this_agent, wait_for_batches, wait_for_members
from support.processes import agents, running
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import TensorDataset

from stretto import streaming_diloco
from stretto.agent.agent import Agent
from stretto.agent.prepare import synchronizers
from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.strategies import isotropic_outer, singular_values
from stretto.strategies.adaptive_outer import Adaptive
from stretto.strategies.isotropic_outer import Isotropic

DILOCO = "diloco(2, outer=isotropic, codec=int4)"
STEADY = "diloco(2, outer=steady, codec=int4)"
STREAMING = "streaming_diloco(4, 2, 2, outer=isotropic, codec=int4)"
aten = torch.ops.aten


def proof(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.proof)


def noise(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def equalize(matrix: Tensor) -> Tensor:
    return singular_values.equalize(matrix[None])[0]


class OtherArithmetic(TorchDispatchMode):
    """Adds in another order, fuses operations, rounds roots down, and multiplies float32 matrices in bfloat16."""

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, is_float = kwargs or {}, bool(args) and getattr(args[0], "dtype", None) == torch.float32
        if function.overloadpacket in (aten.mm, aten.bmm):
            x, y = (factor.bfloat16().float() if is_float else factor for factor in args)
            product = x[..., 1::2].flip(-1) @ y[..., 1::2, :].flip(-2) + x[..., ::2] @ y[..., ::2, :]
            return kwargs["out"].copy_(product) if "out" in kwargs else product
        if function is aten.sum.dim_IntList:
            return function(args[0].flip(args[1]), *args[1:], **kwargs)
        if function is aten.sqrt_.default and not is_float:
            return function(*args).nextafter_(torch.zeros_like(args[0]))
        if is_float and function in (aten.add.Tensor, aten.add_.Tensor) and "alpha" in kwargs:
            exact = (args[0].double() + args[1].double() * kwargs["alpha"]).float()
            return args[0].copy_(exact) if function is aten.add_.Tensor else exact
        return function(*args, **kwargs)


MATRICES = {
    "noise": lambda: noise(48, 200),
    "tall": lambda: noise(300, 7).T,
    "most rows": lambda: noise(128, 300) + 3 * noise(128, 1) * noise(1, 300),
    "constant": lambda: torch.ones(16, 16384),
    "signs of rank one": lambda: noise(64, 1).sign() * noise(1, 999).sign(),
    "rows of all sizes": lambda: noise(40, 90) * torch.logspace(-44, 0, 40)[:, None],
    "one element": lambda: functional.pad(torch.ones(1, 1), (3, 3, 2, 2)),
    "tiny": lambda: noise(9, 9) * 1e-12,
    "huge": lambda: noise(9, 9) * 1e37,
    "zero": lambda: torch.zeros(5, 5),
}


@pytest.mark.parametrize("name", MATRICES)
def test_other_arithmetic_and_autocast_equalize_a_matrix_to_the_same_bits(name: str) -> None:
    matrix = MATRICES[name]()
    with OtherArithmetic(), torch.autocast("cpu"):
        other = equalize(matrix)
    assert torch.equal(other, equalize(matrix)) and other.double().norm() <= 1.01 * matrix.double().norm()


def test_the_other_arithmetic_changes_ordinary_products_also_of_bfloat16_values() -> None:
    x = noise(48, 200).bfloat16().float()
    with OtherArithmetic():
        other = x @ x.T
    assert not torch.equal(other, x @ x.T)


@pytest.mark.proof
def test_kernels_for_other_processors_get_the_same_bits_from_the_largest_block() -> None:
    script = """if True:
        import hashlib, torch
        from stretto.strategies.singular_values import MAX_ROWS, equalize
        torch.manual_seed(0)
        x = torch.randint(-9999, 9999, (1, MAX_ROWS, 16384)) * 0.1 + torch.randint(999, (16384,))
        print(*(hashlib.sha256(y.numpy().tobytes()).hexdigest() for y in (equalize(x), x @ x.mT)))
    """
    old = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "OMP_NUM_THREADS": "2"}
    own, other = (
        subprocess.check_output([sys.executable, "-c", script], env=os.environ | x).split() for x in ({}, old)
    )
    assert own[0] == other[0]
    if own[1] == other[1]:
        pytest.skip("the settings do not change ordinary products on this machine")


def test_singular_values_become_their_mean_and_the_directions_stay() -> None:
    u, v = torch.linalg.qr(noise(20, 20))[0], torch.linalg.qr(noise(50, 20))[0]
    values = torch.linspace(1, 6, 20)
    expected = values.mean() * u @ v.T
    assert (equalize(u * values @ v.T) - expected).norm() < 0.05 * expected.norm()


def test_a_matrix_of_rank_one_hardly_changes() -> None:
    matrix = noise(30, 1) * noise(1, 70)
    assert (equalize(matrix) - matrix).norm() < 0.1 * matrix.norm()


def steps(means: list[Tensor], *shapes: tuple[int, ...]) -> list[Tensor]:
    found, state = [], None
    for mean in means:
        step, state = Isotropic().update(mean, state, agents=4, parameters=[torch.empty(shape) for shape in shapes])
        found.append(step)
    return found


def test_agreeing_matrices_take_a_long_step_and_one_that_points_back_takes_a_plain_one() -> None:
    mean = torch.eye(4).flatten()
    *_, ahead, back = steps([*[mean] * 30, -mean], (4, 4))
    assert torch.allclose(ahead, 1.5 / (1 - 0.6) * mean, rtol=0.01) and torch.allclose(back, -mean, rtol=0.01)


@pytest.mark.parametrize("rows", [2, 32])
def test_agents_that_reach_the_optimum_in_each_interval_converge(rows: int) -> None:
    weights, state = noise(rows * 64), None
    for _ in range(16):
        step, state = Isotropic().update(weights, state, parameters=[torch.empty(rows, 64)])
        weights = weights - step
    assert weights.norm() < 1e-3 * noise(rows * 64).norm()


@pytest.mark.parametrize("shapes", [[(60,)], [(), (1, 29), (0, 5), (30, 1, 1)], [(20,), (5, 8), (40,)]])
def test_vectors_take_the_step_of_adaptive(shapes: list[tuple[int, ...]]) -> None:
    is_vector = torch.cat([torch.full(shape, shape != (5, 8)).flatten() for shape in shapes])
    means, state = list(noise(6, len(is_vector))), None
    for mean, step in zip(means, steps(means, *shapes), strict=True):
        expected, state = Adaptive().update(mean[is_vector], state, agents=4)
        assert torch.equal(step[is_vector], expected)


@pytest.mark.parametrize(("shape", "matrix"), [((16, 8, 3, 3), (16, 72)), ((2, 12, 32), (24, 32)), ((1, 9, 7), (9, 7))])
def test_a_tensor_counts_as_its_squarest_matrix(shape: tuple[int, ...], matrix: tuple[int, int]) -> None:
    mean = noise(*shape).flatten()
    assert torch.equal(steps([mean], shape)[0], steps([mean], matrix)[0])


def test_each_block_of_a_large_matrix_is_equalized(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(isotropic_outer, "MAX_ROWS", 4)
    monkeypatch.setattr(isotropic_outer, "_MAX_COLUMNS", 32)
    (step,) = steps([noise(64 * 11)], (64, 11))
    for blocks in step.view(2, 32, 11).split(4, dim=2):
        values = torch.linalg.svdvals(blocks)
        assert (values[:, 0] < 1.1 * values[:, -1]).all()


def test_a_block_gets_the_same_bits_in_a_stack_and_in_any_layout() -> None:
    blocks = noise(3, 40, 20).mT * torch.tensor([1.0, 0.0, 1e6]).view(3, 1, 1)
    assert torch.equal(singular_values.equalize(blocks), torch.stack([equalize(x.contiguous()) for x in blocks]))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_frozen_layers_and_masked_weights_do_not_move(dtype: torch.dtype) -> None:
    moves = torch.cat([torch.zeros(64), torch.ones(8, 8).tril(-1).flatten(), torch.zeros(8)]).to(dtype)
    for step in steps(list(noise(4, 136).to(dtype) * moves), (8, 8), (8, 8), (8,)):
        assert step.dtype == dtype and not step[moves == 0].any() and step[moves != 0].count_nonzero() > 20


@pytest.mark.parametrize("rows", [65, 1000])
def test_the_weight_decay_of_unused_rows_is_not_raised(rows: int) -> None:
    mean = 0.01 * noise(rows, 128)
    mean[:8] = noise(8, 128, seed=1).sign()
    (step,) = steps([mean.flatten()], (rows, 128))
    assert torch.allclose(step.view_as(mean)[8:], 1.25 * 1.3 * mean[8:])


def test_fewer_than_four_agents_take_shorter_steps() -> None:
    def last_step(agents: int) -> float:
        state = None
        for _ in range(20):
            step, state = Isotropic().update(torch.eye(2).flatten(), state, 1.0, agents, [torch.empty(2, 2)])
        return float(step[0])

    assert [last_step(agents) for agents in (1, 2, 3, 4, 16)] == pytest.approx([1.79, 1.79, 2.5, 3.75, 3.75], rel=0.01)


def test_a_matrix_that_is_frozen_later_stops_at_once() -> None:
    assert not steps([noise(64), noise(64), torch.zeros(64)], (8, 8))[-1].any()


def test_an_update_changes_neither_the_mean_nor_the_state() -> None:
    mean, state = noise(20), Isotropic().state_from_momentum(noise(20, seed=1))
    Isotropic().update(mean, state, parameters=[torch.empty(4, 4), torch.empty(4)])
    assert torch.equal(mean, noise(20)) and torch.equal(Isotropic().momentum_of(state), noise(20, seed=1))


def test_streaming_diloco_takes_an_outer_optimizer_in_place_of_its_rates() -> None:
    assert str(parse(STREAMING, "strategy")) == STREAMING and parse(STREAMING, "strategy").outer == Isotropic()
    with pytest.raises(UsageError, match="streaming_diloco: outer=isotropic does not use outer_lr"):
        streaming_diloco(outer="isotropic", outer_lr=1.0)


def prepared(agent: Agent, strategy: str, dtype: torch.dtype = torch.float32) -> Any:
    torch.manual_seed(0)
    layers = nn.Conv2d(2, 6, 3), nn.Tanh(), nn.Flatten(), nn.Linear(24, 40), nn.Tanh(), nn.Linear(40, 3)
    net = nn.Sequential(*layers).to(dtype=dtype, memory_format=torch.channels_last)
    images = noise(96, 2, 4, 4)
    data = TensorDataset(images.to(dtype), images[:, 0, 0, :3].argmax(1))
    return *agent.prepare(net, torch.optim.Adam(net.parameters(), 0.01), strategy=strategy), data


def train(
    agent: Agent, strategy: str, dtype: torch.dtype = torch.float32, folder: str = "", stop: int = 0
) -> tuple[str, float]:
    """Agent 1 has other arithmetic. Returns the digest of the weights, and the loss."""
    net, optimizer, data = prepared(agent, strategy, dtype)
    shard = agent.shard(data, 8, epochs=6, seed=3)
    if folder:
        agent.checkpoint(folder, every=7)
    with OtherArithmetic() if agent.label == 1 else nullcontext():
        for x, y in shard:
            functional.cross_entropy(net(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            if shard.batches_drawn == stop:
                break
    return agent.digest(), functional.cross_entropy(net(data.tensors[0]), data.tensors[1]).item()


@pytest.mark.network
@pytest.mark.parametrize(
    ("strategy", "dtype", "is_streamed"),
    [
        (DILOCO, torch.float32, False),
        proof(STREAMING, torch.float32, False),
        proof(DILOCO, torch.float32, True),
        proof(STEADY, torch.float32, True),
        proof(DILOCO, torch.bfloat16, False),
        proof(STREAMING, torch.bfloat16, True),
    ],
)
def test_agents_with_unlike_arithmetic_learn_and_end_with_the_same_bits(
    strategy: str, dtype: torch.dtype, is_streamed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", int(is_streamed))
    first, second = agents(2, train, strategy, dtype)
    assert first == second and first[1] < 0.5  # (it begins at 1.1)


def move(agent: Agent) -> list[float]:
    net = nn.Linear(2, 2, bias=False)
    nn.init.zeros_(net.weight)
    net, optimizer = agent.prepare(net, torch.optim.SGD(net.parameters(), 1.0), strategy="diloco(1, outer=isotropic)")
    (net.weight.diagonal() * torch.tensor([3.0, 1.0])).sum().backward()
    optimizer.step()
    return net.weight.flatten().tolist()


@pytest.mark.network
def test_the_outer_step_of_agents_knows_the_shapes_of_parameters() -> None:
    assert agents(2, move) == [pytest.approx([-3.25, 0, 0, -3.25], abs=0.2)] * 2


@pytest.mark.network
@pytest.mark.proof
@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("strategy", [DILOCO, STREAMING, STEADY])
def test_resuming_is_exact(strategy: str, is_streamed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(synchronizers, "MIN_ROUND_BYTES", int(is_streamed))
    agents(2, train, strategy, torch.float32, str(tmp_path), 17)
    assert list(tmp_path.glob("*/step-*"))
    assert agents(2, train, strategy, torch.float32, str(tmp_path)) == agents(2, train, strategy)


def train_and_die(agent: Agent, life: int, strategy: str, stop: str) -> str:
    """Trains until the file ``stop`` exists. Agent 1 dies once."""
    net, optimizer, data = prepared(agent, strategy)
    shard = agent.shard(data, 8, epochs=100_000, seed=3)
    for x, y in shard:
        if (agent.label, life, shard.batches_drawn) == (1, 0, 11):
            kill_this_agent()
        functional.cross_entropy(net(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        agent.event_log.event("stepped")
        if agent.mean(float(Path(stop).exists())) > 0:
            break
    agent.synchronize()
    return agent.digest()


@pytest.mark.network
@pytest.mark.proof
@pytest.mark.parametrize("strategy", [DILOCO, STREAMING, STEADY])
def test_an_agent_that_rejoins_makes_the_same_outer_steps(strategy: str, tmp_path: Path) -> None:
    stop = tmp_path / "stop"
    with running(3, train_and_die, strategy, str(stop), folder=tmp_path) as run:
        wait_for_members(run, 0, 2)
        run.start(1).wait("healed")
        wait_for_batches(run, 3, 12)
        stop.touch()
        stayed, killed, other, returned = run.results()
    assert killed == KILLED and returned == stayed == other
