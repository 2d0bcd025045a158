"""Arithmetic in place and in chunks gives the bits of the plain formulas."""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Sequence

import pytest
import torch
from torch import Tensor

from stretto.core import arithmetic
from stretto.strategies.adaptive_outer import Adaptive
from stretto.strategies.outer_optimizers import Nesterov

LARGE = 300_007
"""One thread takes this many elements in several chunks."""
SHAPES = [(), (0, 2), (3,), (37, 5), (1031,)]


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    yield
    torch.set_num_threads(before)


def bits(x: Tensor) -> bytes:
    return x.nan_to_num(1.5).view(torch.uint8).numpy().tobytes()


def values(*shape: int) -> Tensor:
    """Return numbers of very different magnitudes, with zeros of both signs."""
    x = torch.randn(shape) * torch.randn(shape).mul(4).exp()
    return x * (torch.rand(shape) > 0.1)


def joined(tensors: Sequence[Tensor]) -> Tensor:
    return torch.cat([x.view(-1) for x in tensors])


@pytest.mark.parametrize("last", [1.0, math.inf, math.nan])
def test_subtracting_fills_one_vector_and_finds_what_is_not_finite(last: float) -> None:
    starts = [values(*s) for s in SHAPES]
    weights = [values(*s) for s in SHAPES]
    weights[-1][-1] = last
    out = torch.empty_like(joined(starts))
    assert arithmetic.subtract(out, starts, weights) == math.isfinite(last)
    assert bits(out) == bits(joined(starts) - joined(weights))


@pytest.mark.parametrize("shapes", [SHAPES, [*SHAPES, (LARGE,)]], ids=["small", "large"])
@pytest.mark.parametrize("copies", [False, True])
@pytest.mark.parametrize(("lr", "momentum"), [(0.7, 0.9), (0.3, 0.0), (1.0, 0.0)])
def test_outer_steps_in_place_have_the_bits_of_the_outer_optimizer(
    lr: float, momentum: float, copies: bool, shapes: list[tuple[int, ...]]
) -> None:
    shared = [values(*s) for s in shapes]
    weights = [torch.empty(s) for s in shapes] if copies else []
    expected = joined(shared)
    state = None
    velocity = torch.full_like(expected, -0.0) if momentum else None
    for mean in values(2, len(expected)):
        step, state = Nesterov(lr, momentum).update(mean, state)
        expected -= step
        assert arithmetic.outer_step(mean, shared, weights, lr=lr, momentum=momentum, velocity=velocity)
    assert bits(joined(weights or shared)) == bits(expected)
    assert velocity is None or bits(velocity) == bits(state)


def test_an_outer_step_finds_a_mean_that_is_not_finite() -> None:
    assert not arithmetic.outer_step(torch.tensor([math.inf]), [torch.zeros(1)])


def test_autograd_notices_that_an_outer_step_has_changed_weights() -> None:
    weight = torch.nn.Parameter(torch.ones(3))
    loss = weight.square().sum()
    with torch.no_grad():
        arithmetic.outer_step(torch.ones(3), [torch.ones(3)], [weight])
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16], ids=str)
def test_momentum_that_is_added_in_chunks_has_the_bits_of_its_formula(dtype: torch.dtype) -> None:
    mean, velocity = values(2, LARGE).to(dtype)
    step, after = arithmetic.add_momentum(mean, velocity, 0.9, 0.3)
    assert bits(after) == bits(velocity * 0.9 + mean)
    assert bits(step) == bits(after * 0.3 + mean)


def test_dot_products_are_summed_in_the_order_of_the_elements() -> None:
    x, y = values(2, 1000)
    expected = [0.0, 0.0, 0.0]
    for a, b in zip(x.tolist(), y.tolist(), strict=True):
        expected = [expected[0] + a * a, expected[1] + a * b, expected[2] + b * b]
    assert arithmetic.dot_products(x, y) == expected


@pytest.mark.parametrize(("numel", "expected"), [(5, 1266963342), (100_003, 696392334)])
def test_adaptive_steps_have_the_bits_that_saved_runs_had(numel: int, expected: int) -> None:
    state = None
    steps = []
    for seed in 1, 2, 2, 3, 4:
        mean = (torch.arange(numel) * pow(7919, seed, 1013) % 1013 - 500).float() / 3
        step, state = Adaptive().update(mean, state, agents=5)
        steps.append(step)
    assert zlib.crc32(bits(torch.cat([*steps, state["velocity"]]))) == expected
