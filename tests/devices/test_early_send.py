"""One rank sends the buckets of its device during the backward pass."""

import pytest
import torch
from support.devices import DEVICE, in_fork, standin_only
from support.offering_rank import OfferingRank
from torch import nn

from stretto.hooks.shared import tiles


def warm_rank(bits, count=6):
    tiles._MIN_BUCKET_NUMEL = 4096
    torch.manual_seed(0)
    shapes = [(90, 70), (70,), (70, 90)] * (count // 3)
    rank = OfferingRank([nn.Parameter(torch.randn(shape).to(DEVICE)) for shape in shapes], bits)
    rank.step()
    rank.step()
    return rank


def gradients_of(rank):
    return torch.cat([p.grad.cpu().flatten() for p in rank.weights])


@pytest.mark.parametrize("bits", [32, 4])
@in_fork
def test_early_buckets_have_the_bits_of_late_ones_and_are_sent_again_after_an_edit(bits):
    rank = warm_rank(bits)
    late = gradients_of(rank)
    offer = rank.step()
    assert offer.overlap and len(offer.tiles[0]) > 2 and gradients_of(rank).equal(late)
    assert not rank.step(edit=lambda: [p.grad.data.neg_() for p in rank.weights]).overlap
    assert gradients_of(rank).equal(-late)


@standin_only
@in_fork
def test_an_early_send_waits_a_few_times_for_each_bucket_and_not_for_each_tensor():
    from support import standin

    rank = warm_rank(4, count=150)
    rank.step()
    with standin.count() as counts:
        offer = rank.step()
    assert offer.overlap and counts.calls["wait"] <= 3 * len(offer.tiles[0]) + 2, counts.places
