"""``outer=steady``, the outer optimizer of ``stretto join``."""

import pytest
import torch

from stretto.core.registry import parse
from stretto.strategies.isotropic_outer import Isotropic
from stretto.strategies.steady_outer import Steady


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def gains_along(signals, outer):
    state, gains = None, []
    for seed, signal in enumerate(signals, 100):
        mean = (signal + noise(64, 256, seed=seed)).flatten()
        step, state = outer.update(mean, state, parameters=[signal])
        gains.append(float(step @ signal.flatten() / signal.square().sum()))
    return gains


def test_a_persistent_signal_of_low_rank_moves_at_least_as_far_as_in_a_plain_mean():
    signals = [noise(64, 1) @ noise(1, 256)] * 8
    assert max(gains_along(signals, Isotropic())) < 0.5 and min(gains_along(signals, Steady())) > 1


def test_a_large_direction_that_alternates_is_cut():
    signal = noise(64, 1) @ noise(1, 256)
    assert max(gains_along([signal, -signal] * 4, Steady())[1:]) < 0.5


@pytest.mark.parametrize("agents", [2, 4, 64])
@pytest.mark.parametrize("text", ["steady", "steady(false)"])
def test_agents_that_reach_the_optimum_in_each_interval_converge(text, agents):
    weights, state = noise(16 * 32), None
    for _ in range(40):
        step, state = parse(text, "outer").update(weights, state, agents=agents, parameters=[torch.empty(16, 32)])
        weights = weights - step
    assert weights.norm() < 1e-2


def test_an_update_changes_neither_its_arguments_nor_masked_weights():
    mean, shapes = noise(136).relu(), [torch.empty(8, 16), torch.empty(8)]
    _, state = Steady().update(mean, None, parameters=shapes)
    first, second = (Steady().update(mean, state, parameters=shapes)[0] for _ in range(2))
    assert torch.equal(first, second) and not first[mean == 0].any()


def test_tensors_of_one_shape_get_the_same_bits_together_as_alone():
    torch.manual_seed(0)
    parameters = [torch.empty(shape) for shape in 3 * [(4, 9), (7,), (140, 67)]]
    state, states = None, [None] * len(parameters)
    for _ in range(4):
        means = [(torch.randn(p.numel()) + index % 2) * index for index, p in enumerate(parameters)]
        step, state = Steady().update(torch.cat(means), state, parameters=parameters)
        alone = [Steady().update(x, own, parameters=[p]) for x, own, p in zip(means, states, parameters, strict=True)]
        steps, states = zip(*alone, strict=True)
        assert step.equal(torch.cat(steps))


def test_the_one_row_of_a_table_that_learns_moves_at_least_as_far_as_in_a_plain_mean():
    state, row = None, noise(64)
    for seed in range(8):
        mean = torch.zeros(2000, 64)
        mean[:30], mean[-1] = 0.1 * (noise(30, 64, seed=seed + 2) - noise(30, 64, seed=seed + 1)), row
        step, state = Steady().update(mean.flatten(), state, parameters=[mean])
        assert step[-64:] @ row >= 0.999 * row @ row


def test_a_block_of_rows_of_such_a_table_is_not_equalized_either():
    mean = torch.zeros(128, 768)
    mean[-3:], mean[-1] = 0.1 * noise(3, 768), noise(768, seed=1)
    steps = [Steady(equalizes).update(mean.flatten(), None, parameters=[mean])[0] for equalizes in (True, False)]
    assert torch.equal(*steps)
