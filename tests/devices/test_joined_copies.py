"""What the meetings of ``stretto join`` cost a device, and that its batches of copies change no value."""

from itertools import accumulate
from unittest.mock import Mock

import pytest
import torch
from support.devices import CPU, DEVICE, in_fork, standin_only
from torch import nn

from stretto.hooks.messages.rounds import Add, Arrival, DigestWeights, Read, Resume, Write
from stretto.hooks.script import copies
from stretto.hooks.script.gradients.parameters import TrainedParameters
from stretto.hooks.script.gradients.summand import GradientSummand
from stretto.hooks.script.history.loop_tensors import LoopTensors
from stretto.hooks.script.model.modules import Modules
from stretto.hooks.script.model.rank_model import RankModel
from stretto.hooks.script.optimizers.transfer import Companions
from stretto.hooks.shared import tiles


class Rank:
    """``shared`` has the values in the shared memory."""

    def __init__(self, values, device, dtype, *, has_masters=False):
        self.weights = [nn.Parameter(x.to(device, dtype, copy=True)) for x in values]
        self.optimizer, self.connection = torch.optim.SGD(self.weights), Mock()
        for p, x in zip(self.weights, values, strict=True) if has_masters else ():
            self.optimizer.state[p]["master"] = x.to(device, copy=True)
        self.shared, starts = flatten(values), accumulate((x.nbytes for x in values[:-1]), initial=0)
        self.offsets = {f"0.0.{index}": start for index, start in enumerate(starts)}
        self.model = RankModel(Modules(), self.connection, LoopTensors())
        self.step()
        self.sync()

    def step(self):
        self.model.edits.compare()
        self.model.tensors.before_step("0", self.optimizer.param_groups)
        self.model.edits.record()

    def sync(self, *orders):
        def follow(_, obey):
            self.answers = [obey(order, self.shared.view(torch.uint8)) for order in orders]
            return Resume(1)

        self.connection.sync = follow
        self.model.sync(Arrival(rank=0, ranks=1, global_step=1, steps=1), [self.optimizer], Companions())


class Payload:
    """The buckets of some gradients, as the only summand."""

    def __init__(self, weights, bits):
        precision = tiles.Precision(bits)
        self.summand = GradientSummand(TrainedParameters([torch.optim.SGD(weights)]), (), precision)
        self.summand.has_samples = True
        sizes = map(precision.size_sections, self.summand.tiles)
        self.sections = [torch.empty(sum(own), dtype=torch.uint8).split(own) for own in sizes]
        self.buckets = len(self.sections)

    def write(self, weight=1.0):
        self.summand.weight = weight
        for bucket, out in enumerate(self.sections):
            self.summand.write(bucket, out)
        return torch.cat([section for bucket in self.sections for section in bucket])

    def read(self, factor=1.0):
        self.summand.read([[bucket] for bucket in self.sections], factor)


def flatten(tensors):
    return torch.cat([x.detach().cpu().reshape(-1) for x in tensors])


@pytest.mark.parametrize("device", [CPU, DEVICE])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@in_fork
def test_tensors_of_any_shape_are_copied_in_pieces_as_they_would_be_whole(device, dtype):
    copies._BATCH_NUMEL = copies._CACHED_NUMEL = 16
    torch.manual_seed(0)
    values = [torch.randn(4, 3, 20), torch.randn(()), torch.randn(3), torch.randn(7, 9).T, torch.randn(50)]
    rank, exact = Rank(values, device, dtype, has_masters=True), flatten(values)
    rank.sync(Add({"0.0.0": 0}, {"0.0.0": (1, 3)}))
    moved = exact.clone()
    moved[60:180] += exact[:120]
    assert flatten(rank.weights).equal(moved.to(dtype))
    rank.sync(Write(rank.offsets))
    assert rank.shared.equal(moved if dtype == torch.float32 else moved.to(dtype) + (exact - exact.to(dtype)))
    rank.shared.normal_()
    rank.sync(Read(rank.offsets))
    assert flatten(rank.weights).equal(rank.shared.to(dtype))


@standin_only
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@in_fork
def test_an_overlapped_meeting_waits_twice_and_copies_only_pinned_memory(dtype):
    from support import standin

    rank = Rank([torch.ones(4, 8)] * 448, DEVICE, dtype)
    offsets = list(rank.offsets.items())
    with standin.count() as counts:
        rank.step()
        rank.sync(Add(dict(offsets[:56])), Write(dict(offsets[56:112])))
    assert (counts.calls["wait"], counts.calls["pageable"]) == (2, 0), counts.places


def digest(rank):
    rank.sync(DigestWeights())
    return rank.answers[0].checksum


@pytest.mark.parametrize("device", [CPU, DEVICE])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@in_fork
def test_the_digest_of_the_weights_sees_one_bit_and_is_none_with_nan(device, dtype):
    torch.manual_seed(0)
    values = [torch.randn(3000, 3000), torch.randn(()), torch.randn(7, 9).T]
    first, second = (Rank(values, device, dtype) for _ in range(2))
    assert digest(first) == digest(second) is not None
    second.weights[0].data.view(torch.int16)[-1, -2] += 1
    assert digest(first) != digest(second)
    first.weights[1].data.fill_(torch.nan)
    assert digest(first) is None


@standin_only
@in_fork
def test_for_a_digest_eight_bytes_of_each_tensor_leave_the_device_and_nothing_enters_it():
    from support import standin

    rank = Rank([torch.ones(64, 512)] * 100, DEVICE, torch.bfloat16)
    digest(rank)
    with standin.count() as counts:
        digest(rank)
    assert (counts.bytes["to_host"], counts.bytes["to_device"], counts.calls["wait"]) == (800, 0, 2), counts.places


@standin_only
@in_fork
def test_the_copies_of_a_large_tensor_need_little_memory_on_the_device():
    from support import standin

    copies._BATCH_NUMEL = 1 << 12
    rank = Rank([torch.ones(2, 1 << 17)], DEVICE, torch.bfloat16)
    with standin.count() as counts:
        rank.sync(Write(rank.offsets), Add(rank.offsets), Read(rank.offsets))
    assert 0 < counts.peak <= 16 * copies._BATCH_NUMEL


@standin_only
@in_fork
def test_a_sum_of_gradients_waits_once():
    from support import standin

    weights = [nn.Parameter(torch.ones(rows, 2).to(DEVICE, torch.bfloat16)) for rows in range(20)]
    for p in weights:
        p.grad = p.detach() * len(p)
    before = flatten(p.grad for p in weights)
    payload = Payload(weights, 32)
    with standin.count() as counts:
        payload.write(0.5)
        payload.read()
    assert (counts.calls["wait"], counts.calls["pageable"]) == (1, 0)
    assert flatten(p.grad for p in weights).equal(before / 2)


def with_gradients(shapes, device):
    torch.manual_seed(0)
    weights = [nn.Parameter(torch.randn(shape).to(device)) for shape in shapes]
    for p in weights:
        p.grad = p.detach() * 2
    return weights


@pytest.mark.parametrize("bits", [4, 8])
@in_fork
def test_a_device_rounds_gradients_to_the_bits_of_a_cpu_and_keeps_an_overflow(bits):
    results = []
    for device in (DEVICE, "cpu"):
        weights = with_gradients([(8, 550), (50,), (550, 8)] * 3, device)
        weights[0].grad[3, 3] = torch.inf
        payload = Payload(weights, bits)
        raw = payload.write(0.3)
        payload.read(1.7)
        results.append([raw, flatten(p.grad for p in weights)])
    torch.testing.assert_close(*results, rtol=0, atol=0, equal_nan=True)
    assert weights[0].grad[3, 3].isnan()


@standin_only
@in_fork
def test_rounding_waits_once_for_each_bucket_and_needs_the_memory_of_a_few():
    from support import standin

    tiles._MAX_BUCKET_NUMEL = 1 << 15
    payload = Payload(with_gradients([(8, 512), (512, 8)] * 112, DEVICE), 4)
    with standin.count() as counts:
        payload.write()
    assert (counts.calls["wait"], counts.calls["pageable"]) == (payload.buckets, 0)
    with standin.count() as reading:
        payload.read()
    assert 0 < max(counts.peak, reading.peak) <= 20 * tiles._MAX_BUCKET_NUMEL
