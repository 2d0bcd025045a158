"""What a rank tells the other machines about its gradients."""

from unittest.mock import patch

import pytest
import torch
from support.offering_rank import OfferingRank
from torch import nn

from stretto.core import native
from stretto.hooks.script.gradients.compiled_bucket import CompiledBucket
from stretto.hooks.script.gradients.layout import find_layout
from stretto.hooks.shared.checksum import Checksums


@pytest.fixture
def rank(monkeypatch):
    """It has several buckets."""
    monkeypatch.setattr("stretto.hooks.shared.tiles._MIN_BUCKET_NUMEL", 4096)
    find_layout.cache_clear()
    torch.manual_seed(0)
    yield OfferingRank([nn.Parameter(torch.randn(90, 70)) for _ in range(4)])
    find_layout.cache_clear()


def test_an_early_offer_tells_how_long_a_step_takes(rank):
    for _ in range(3):
        rank.step(seconds=80.0)
    rank.now += 500.0
    rank.step(seconds=80.0)
    assert [offer.seconds for offer in rank.offers if offer.is_early] == [80.0, 500.0]


def test_the_offers_tell_frozen_layers_of_one_shape_apart(rank):
    for frozen in (0, 0, 0, 1):
        for position, p in enumerate(rank.weights):
            p.requires_grad_(position != frozen)
        rank.step()
    *_, before, early, final = rank.offers
    assert early.is_early and before.tiles == final.tiles and before.positions != early.positions == final.positions


each_edit = pytest.mark.parametrize(
    "edit",
    [lambda x: x.mul_(-1), lambda x: x[-1].zero_(), lambda x: x[:2, 1].neg_(), lambda x: x.copy_(x.flip(0))],
    ids=["signs", "a tiny row", "two signs", "order"],
)


def checksum_all(tensors, kernels):
    checksums = Checksums(kernels)
    checksums.add(tensors)
    return checksums.read()


@each_edit
def test_the_compiled_checksum_sees_each_edit_and_the_order_of_the_tensors(edit):
    if (kernels := native.library()) is None:
        pytest.skip(f"the kernels are not in use: {native.why_unused()}")
    a, b = torch.randn(2, 90, 70, generator=torch.Generator().manual_seed(0))
    before = checksum_all([a, b], kernels)
    assert checksum_all([a.clone(), b], kernels) == before != checksum_all([b, a], kernels)
    edit(a)
    assert checksum_all([a, b], kernels) != before


@each_edit
def test_any_write_through_data_after_an_early_send_counts(rank, edit):
    p = rank.weights[-1]
    p.data[-1] *= 1e-8
    assert [rank.step().is_sent for _ in range(3)] == [False, False, True]
    assert not rank.step(edit=lambda: edit(p.grad.data)).is_sent
    edit(wanted := p.detach().clone())
    assert p.grad.equal(wanted)


def test_the_offers_tell_the_usual_number_of_backward_passes_of_recent_steps(rank):
    all_reduces = [rank.step(passes=passes).all_reduces for passes in (1, 1, 9, 1, 1, 1, 1, 1, 4, 4, 4, 4)]
    assert all_reduces == [1] * 11 + [4]


@pytest.mark.parametrize("is_edited", [False, True])
def test_a_granted_sum_copies_its_buckets_inside_the_pass_and_again_if_they_change(rank, is_edited):
    if native.library() is None:
        pytest.skip(f"the kernels are not in use: {native.why_unused()}")
    local = OfferingRank(rank.weights, is_local=True)
    local._controller.all_reduce.is_accumulating = False
    for _ in range(2):
        usual = local.step()
    early = []

    def edit():
        early.append(write.call_count)
        for p in local.weights if is_edited else ():
            p.grad.mul_(2)

    with patch.object(
        CompiledBucket, "write_exactly", autospec=True, side_effect=CompiledBucket.write_exactly
    ) as write:
        offer = local.step(edit=edit)
    buckets = len(offer.tiles[0])
    assert early == [buckets - 1] and write.call_count - early[0] == (buckets if is_edited else 1)
    assert offer.norm == pytest.approx(usual.norm * (1 + is_edited))
