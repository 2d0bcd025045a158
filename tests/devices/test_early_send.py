"""One rank sends the buckets of its device during the backward pass."""

import threading
from collections import Counter

import pytest
import torch
from support.devices import DEVICE, in_fork, standin_only
from support.offering_rank import OfferingRank
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from stretto.hooks.script.gradients.summand import GradientSummand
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
    assert offer.is_sent and rank.buckets > 2 and gradients_of(rank).equal(late)
    assert not rank.step(edit=lambda: [p.grad.data.neg_() for p in rank.weights]).is_sent
    assert gradients_of(rank).equal(-late)


@standin_only
@pytest.mark.parametrize("buckets", [8, 40])
@in_fork
def test_the_script_waits_for_its_device_once_and_after_its_backward_pass_however_many_buckets_it_has(buckets):
    from support import standin

    tiles.BUCKETS = buckets
    rank = warm_rank(4, count=150)
    rank.step()
    waits = []
    with standin.count() as counts:
        offer = rank.step(after_backward=lambda: waits.append(counts.calls["wait"]))
    assert offer.is_sent and rank.buckets >= buckets - 1
    assert waits == [0] and counts.calls["side_wait"] <= rank.buckets
    assert counts.calls["wait"] == 1, counts.places


class Launches(TorchDispatchMode):
    """Counts the operators that write to the device, in one thread."""

    def __init__(self, counts):
        super().__init__()
        self.counts = counts

    def __torch_dispatch__(self, operator, _, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        self.counts[operator.__name__] += not (
            operator.is_view or "empty" in operator.__name__ or "lift" in operator.__name__
        )
        return result


@standin_only
@in_fork
def test_a_quantized_step_of_resnet_50_launches_at_most_100_kernels_for_each_bucket():
    shapes = [(64, 3, 7, 7), (1000, 2048), (1000,)]
    inputs = 64
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        shapes.append((4 * width, inputs, 1, 1))
        for _ in range(blocks):
            convolutions = [(width, inputs, 1, 1), (width, width, 3, 3), (inputs := 4 * width, width, 1, 1)]
            shapes += [shape for weight in convolutions for shape in (weight, weight[:1], weight[:1])]
    rank = OfferingRank([nn.Parameter(torch.ones(shape).to(DEVICE)) for shape in shapes], 4)
    rank.step()
    rank.step()
    counts = Counter()

    def counting(method):
        def counted(*args):
            with Launches(counts):
                return method(*args)

        return counted

    GradientSummand.write = counting(GradientSummand.write)
    GradientSummand.read = counting(GradientSummand.read)
    assert rank.step().is_sent and sum(p.numel() for p in rank.weights) > 25e6
    assert 0 < counts.total() <= 100 * rank.buckets, counts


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

    tiles._LAST_BUCKET_DIVISOR = 1  # Each layer fills one bucket.
    tiles._MIN_BUCKET_NUMEL = 4096
    rank = OfferingRank([nn.Parameter(torch.randn(80, 64).to(DEVICE)) for _ in range(8)])
    rank.step()
    rank.step()
    queue = standin.LaunchQueue()
    is_queued = threading.Event()
    written = []

    def compute_loss():
        x = torch.ones((), device=DEVICE)
        for weight in rank.weights:
            x = Layer.apply(x, weight, queue)
        return x

    def run_device():
        is_queued.wait()
        queue.run_until(finished)
        queue.wait_until_blocked(threads=1)
        written.extend(rank.written)
        queue.run_until(len(rank.weights))

    (device := threading.Thread(target=run_device)).start()
    offer = rank.step(compute_loss=compute_loss, after_backward=is_queued.set)
    device.join()
    assert written == list(range(finished))
    assert offer.is_sent
    assert gradients_of(rank).equal(torch.cat([p.detach().cpu().flatten() for p in rank.weights]))
