"""The machines notice unequal inputs, but not the other noise that unlike GPUs draw from one seed."""

from types import SimpleNamespace

import pytest
import torch

from stretto.hooks.calls.call import Call
from stretto.hooks.calls.tracked import Lineage, sum_up
from stretto.hooks.messages.offers import have_same_inputs


def agree(*batches, sources=("", "")):
    sums = (sum_up([Lineage([], Call(torch.relu, (x,), {}).sum_up_inputs())]) for x in batches)
    return have_same_inputs(
        {machine: SimpleNamespace(inputs=(one,), noise_source=sources[machine]) for machine, one in enumerate(sums)}
    )


@pytest.mark.parametrize("shape", [(32, 3, 32, 32), (2, 3, 512, 512), (50_000,)])
def test_noise_may_differ_only_beyond_its_first_elements_and_only_as_noise_does(shape):
    one, other = torch.randn(2, *shape, generator=torch.Generator().manual_seed(0))
    assert not agree(one, other)
    other.view(-1)[:10_240] = one.view(-1)[:10_240]
    assert agree(one, other)
    other.view(-1)[10_240:] *= 1.2
    assert not agree(one, other)


def test_tokens_count_to_their_end():
    tokens = torch.arange(50_000)
    assert not agree(tokens, tokens.where(tokens < 49_980, 0))


def test_images_with_a_constant_border_count_to_their_end():
    volumes = torch.rand(2, 4, 128, 128, generator=torch.Generator().manual_seed(0))
    volumes[:, 0] = 0
    assert not agree(volumes[0], volumes[1] * 1.01)


def test_loops_that_draw_on_their_gpus_are_compared_only_among_gpus_of_one_model():
    timesteps = torch.tensor([[3, 900], [512, 40]])
    assert agree(*timesteps, sources=("T4", "A100")) and not agree(*timesteps, sources=("T4", "T4"))
