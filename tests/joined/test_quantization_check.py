"""The check of quantization finds the true ratio of a batch's noise to the error, from real gradients."""

from types import SimpleNamespace

import pytest
import torch

from stretto.hooks.messages.gradients import Gradients, SummandMeasures
from stretto.hooks.script.gradients.measures import measure_summand
from stretto.hooks.script.gradients.parameters import TrainedParameters
from stretto.joined.machine.script import RunningScript
from stretto.joined.protocol.run_state import RunState
from stretto.joined.protocol.sharing import AllReduceState, QuantizationCheck
from stretto.joined.protocol.sync.quantization_check import judge

SHAPE = (300, 700)
ERROR_OF_4_BITS = 0.108**2
"""The relative variance for normally distributed values."""


def check(shares, signal, dtype=torch.float32, before=None):
    """The gradient of the whole batch has noise with a variance of 1 in each element, beside ``signal``."""
    generator = torch.Generator().manual_seed(0)
    true = signal * torch.randn(SHAPE, generator=generator)
    offers = {}
    for machine, share in enumerate(shares):
        p = torch.nn.Parameter(torch.zeros(SHAPE, dtype=dtype))
        gradient = (true + torch.randn(SHAPE, generator=generator) / share**0.5).to(dtype)
        p.grad = gradient.clone()
        random_state = torch.get_rng_state()
        measures = measure_summand(TrainedParameters([torch.optim.SGD([p])]), share)
        assert torch.equal(p.grad, gradient) and torch.equal(torch.get_rng_state(), random_state)
        offers[machine] = Gradients(global_step=5, sizes=(), fraction=share, measures=measures)
    return judge(RunState(all_reduce=AllReduceState(check=before or QuantizationCheck())), offers).all_reduce.check


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("shares", [(0.5, 0.5), (0.8, 0.2), (0.25,) * 4])
@pytest.mark.parametrize("signal", [0.0, 5.0])
def test_the_margin_is_the_noise_over_the_error_of_all_quantizations(shares, signal, dtype):
    summands = 1 + signal**2 * sum(share**2 for share in shares)
    total = (1 + signal**2) * (len(shares) > 2)
    assert check(shares, signal, dtype).margins[4] == pytest.approx(
        1 / (ERROR_OF_4_BITS * (summands + total)), rel=0.25
    )


@pytest.mark.parametrize(("signal", "bits"), [(1.0, 4), (10.0, 8), (300.0, 32)])
def test_the_less_noise_a_gradient_has_the_more_bits_it_needs(signal, bits):
    assert check((0.5, 0.5), signal).bits == bits


@pytest.mark.parametrize(("first", "second", "bits"), [(0.0, 10.0, 8), (0.0, 300.0, 32), (300.0, 0.0, 4)])
def test_one_check_is_enough_if_the_noise_has_changed_much(first, second, bits):
    assert check((0.5, 0.5), second, before=check((0.5, 0.5), first)).bits == bits


@pytest.mark.parametrize(("are_sharded", "bits"), [(False, 4), (True, 8)])
def test_the_check_covers_the_shards_of_all_ranks(are_sharded, bits):
    """Only the shard of rank 1 has a large error."""

    def offer(sign):
        ranks = [
            Gradients(global_step=5, sizes=((2,),), fraction=0.5, content=rank * are_sharded, measures=measures)
            for rank, measures in enumerate(SummandMeasures(1e-4, error, (sign,)) for error in (1e-3, 1.0))
        ]
        return RunningScript.gradients.fget(SimpleNamespace(_ranks=SimpleNamespace(gradients=ranks)))

    assert judge(RunState(), {0: offer(1.0), 1: offer(-1.0)}).all_reduce.check.bits == bits
