"""What a rank sends during its backward pass, and what it tells the other machines about its gradients."""

import pytest
import torch
from support.offering_rank import OfferingRank
from torch import nn
from torch.utils.checkpoint import checkpoint

from stretto.hooks.script.gradients.layout import find_layout
from stretto.hooks.script.gradients.transfer import Transfer


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr("stretto.hooks.shared.tiles._MIN_BUCKET_NUMEL", 4096)
    find_layout.cache_clear()
    torch.manual_seed(0)
    yield
    find_layout.cache_clear()


@pytest.fixture
def rank():
    """It has a bucket for each weight."""
    return OfferingRank([nn.Parameter(torch.randn(90, 70)) for _ in range(4)])


def test_the_offers_tell_frozen_layers_of_one_shape_apart(rank):
    for frozen in (0, 0, 0, 1):
        for position, p in enumerate(rank.weights):
            p.requires_grad_(position != frozen)
        rank.step()
    *_, before, first, again = rank.offers
    assert before.sizes == first.sizes and before.positions != first.positions
    assert first.held is None and again.held is not None


@pytest.mark.parametrize("bits", [32, 4])
@pytest.mark.parametrize(
    "edit",
    [
        lambda x: x.mul_(-1),
        lambda x: x[-1].zero_(),
        lambda x: x[:2, 1].neg_(),
        lambda x: x[:2, :2].neg_(),
        lambda x: x[-1, -1].neg_(),
        lambda x: x.copy_(x.flip(0)),
    ],
    ids=["signs", "a tiny row", "two signs", "four signs", "the last sign", "order"],
)
def test_any_write_through_data_after_an_early_send_counts(rank, edit, bits):
    rank = OfferingRank(rank.weights, bits)
    p = rank.weights[-1]
    p.data[-1] *= 1e-8
    assert [rank.step().is_sent for _ in range(3)] == [False, False, True]
    assert not rank.step(edit=lambda: edit(p.grad.data)).is_sent
    edit(wanted := p.detach().clone())
    assert rank.written == [0, 1, 2, 3] * 2
    assert (p.grad - wanted).norm() <= (bits == 4) * 0.2 * wanted.norm()


def test_an_error_inside_an_early_send_reaches_the_script_and_nothing_of_that_transfer_counts(rank, monkeypatch):
    rank.step()
    rank.step()

    def fail(transfer):
        if transfer.written:
            raise TimeoutError

    with monkeypatch.context() as patch, pytest.raises(TimeoutError):
        patch.setattr(Transfer, "flush", fail)
        rank.step()
    rank.end_backward()
    offers = len(rank.offers)
    rank.step()
    assert rank.offers[offers].held is None and all(torch.equal(p.grad, p) for p in rank.weights)


def test_a_round_between_the_pass_and_its_all_reduce_loses_no_bucket(rank):
    for _ in range(3):
        rank.step()
    rank.step(edit=rank.sync)
    assert all(p.grad.equal(p) for p in rank.weights)


@pytest.mark.parametrize("twist", ["", "unused last layer", "first layer in the last group", "reentrant"])
def test_the_buckets_leave_in_the_order_of_the_backward_pass(twist):
    first, *layers = (nn.Linear(70, 70) for _ in range(8))
    trained = [*layers, first] if twist == "first layer in the last group" else [first, *layers]
    trained += [nn.Linear(70, 70)] * (twist == "unused last layer")
    rank = OfferingRank([p for layer in trained for p in layer.parameters()])
    early = []

    def compute_loss():
        x = first(torch.ones(1, 70))
        x.register_hook(lambda _: early.append(len(rank.written)))
        for layer in layers:
            x = checkpoint(layer, x, use_reentrant=True) if twist == "reentrant" else layer(x)
        return x.sum()

    offer = [rank.step(compute_loss=compute_loss) for _ in range(3)][-1]
    assert offer.is_sent and early[-1] >= rank.buckets - 2 > 4
    assert rank.written == list(range(rank.buckets))


def test_a_pass_that_changes_its_order_gives_the_right_gradients_and_is_watched_anew(rank):
    def backward_in(weights):
        return lambda: sum(p.square().sum() for p in weights) / 2

    for _ in range(3):
        rank.step(compute_loss=backward_in(rank.weights))
    are_sent = []
    for _ in range(10):
        are_sent.append(rank.step(compute_loss=backward_in(rank.weights[::-1])).is_sent)
        assert all(p.grad.equal(p) for p in rank.weights)
    assert are_sent == [False] * 9 + [True]


def test_the_offers_tell_the_usual_number_of_backward_passes_of_recent_steps(rank):
    all_reduces = [rank.step(passes=passes).all_reduces for passes in (1, 1, 9, 1, 1, 1, 1, 1, 4, 4, 4, 4)]
    assert all_reduces == [1] * 11 + [4]
