"""One rank sends the buckets of its device during the backward pass."""

import threading
from unittest.mock import patch

import pytest
import torch
from support.devices import DEVICE, in_fork, standin_only
from support.offering_rank import OfferingRank
from torch import nn

from stretto.hooks.script.gradients.tiled import TiledGradients
from stretto.hooks.shared import tiles


def warm_rank(bits, count=6, is_local=False):
    tiles._MIN_BUCKET_NUMEL = 4096
    torch.manual_seed(0)
    shapes = [(90, 70), (70,), (70, 90)] * (count // 3)
    rank = OfferingRank([nn.Parameter(torch.randn(shape).to(DEVICE)) for shape in shapes], bits, is_local)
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
    assert offer.is_sent and len(offer.tiles[0]) > 2 and gradients_of(rank).equal(late)
    assert not rank.step(edit=lambda: [p.grad.data.neg_() for p in rank.weights]).is_sent
    assert gradients_of(rank).equal(-late)


@pytest.mark.parametrize("event", ["", "edit", "round"])
@in_fork
def test_with_a_grant_the_buckets_leave_unasked_and_again_if_they_are_out_of_date(event):
    rank = warm_rank(32, is_local=True)
    late = gradients_of(rank)
    edits = {"": lambda: None, "edit": lambda: [p.grad.data.neg_() for p in rank.weights], "round": rank.sync}
    with patch.object(
        TiledGradients, "write_granted", autospec=True, side_effect=TiledGradients.write_granted
    ) as again:
        assert rank.step(edit=edits[event]).grant
    assert again.called == bool(event) and len(rank.offers) == 3 and not rank.written
    assert gradients_of(rank).equal(-late if event == "edit" else late)


@standin_only
@pytest.mark.parametrize("buckets", [8, 40])
@in_fork
def test_the_script_waits_for_its_device_only_after_its_backward_pass_however_many_buckets_it_has(buckets):
    from support import standin

    tiles.BUCKETS = buckets
    rank = warm_rank(4, count=150)
    rank.step()
    waits = []
    with standin.count() as counts:
        offer = rank.step(after_backward=lambda: waits.append(counts.calls["wait"]))
    assert offer.is_sent and len(offer.tiles[0]) == buckets
    assert waits == [0] and counts.calls["side_wait"] == 2 * buckets
    for_uploads = (buckets - 1) // 8  # (they bound the pinned memory)
    assert counts.calls["wait"] == 3 + for_uploads, counts.places


@standin_only
@in_fork
def test_the_sending_thread_uses_the_device_of_the_parameters():
    tiles._MIN_BUCKET_NUMEL = 4096
    rank = OfferingRank([nn.Parameter(torch.randn(80, 64).to(f"{DEVICE}:1")) for _ in range(8)])
    rank.step()
    rank.step()
    current = set()
    stream = torch.standin.stream
    torch.standin.stream = lambda side: current.add(torch.standin.current_device()) or stream(side)
    assert rank.step().is_sent and current == {1}


class Layer(torch.autograd.Function):
    """Its backward pass is one long kernel."""

    @staticmethod
    def forward(context, x, weight, queue):
        context.weight = weight
        context.queue = queue
        return x + 0

    @staticmethod
    def backward(context, gradient):
        context.queue.pause()
        return gradient, context.weight.detach().clone(), None


@standin_only
@pytest.mark.parametrize("finished", [0, 4, 7])
@in_fork
def test_if_the_host_runs_ahead_each_bucket_leaves_when_the_device_has_finished_it(finished):
    from support import standin

    tiles._FIRST_BUCKET_DIVISOR = 1  # Each layer fills one bucket.
    tiles._MIN_BUCKET_NUMEL = 4096
    rank = OfferingRank([nn.Parameter(torch.randn(80, 64).to(DEVICE)) for _ in range(8)])
    rank.step()
    rank.step()
    queue = standin.LaunchQueue()
    written = []

    def compute_loss():
        x = torch.ones((), device=DEVICE)
        for weight in rank.weights:
            x = Layer.apply(x, weight, queue)
        return x

    def run_device():
        queue.wait_until_blocked(threads=2)  # The script has queued its whole pass.
        queue.run_until(finished)
        queue.wait_until_blocked(threads=2)
        written.extend(rank.written)
        queue.run_until(len(rank.weights))

    (device := threading.Thread(target=run_device)).start()
    offer = rank.step(compute_loss=compute_loss)
    device.join()
    assert written == [7, 6, 5, 4, 3, 2, 1][:finished]
    assert offer.is_sent
    assert gradients_of(rank).equal(torch.cat([p.detach().cpu().flatten() for p in rank.weights]))
