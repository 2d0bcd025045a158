"""Gradients of any kind come back as the sum of all machines."""

import pytest
import torch
from support.tiled_gradients import Payload
from torch import nn

from stretto.collectives.tile_sum import add_payloads
from stretto.core import native
from stretto.hooks.messages.gradients import ReadGradients, WriteGradients

ALL_BITS = pytest.mark.parametrize(("bits", "error"), [(32, 1e-6), (8, 0.02), (4, 0.25)])


def make_parameters(seed, dtype):
    torch.manual_seed(seed)
    shapes = [(), (0, 3), (14,), (2100, 1000), (300, 20), (14,), (300, 20)]
    tensors = [torch.empty(shape, dtype=dtype) for shape in shapes]
    tensors += [torch.empty(200, 100, 3, 3, memory_format=torch.channels_last), torch.empty(400, 9, dtype=torch.cfloat)]
    parameters = [*map(nn.Parameter, tensors)]
    for p in parameters:
        p.grad = torch.randn_like(p)
    return parameters


def all_reduce(own, other, bits):
    payload = Payload(own, bits)
    add_payloads([payload.write(0.25), Payload(other, bits).write(0.5)], payload.whole, payload.memory)
    payload.read(4.0)
    return payload


@pytest.mark.slow
@ALL_BITS
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
def test_each_parameter_gets_its_weighted_sum(bits, error, dtype):
    own, other = (make_parameters(seed, dtype) for seed in (0, 1))
    sums = [p.grad + 2 * q.grad for p, q in zip(own, other, strict=True)]
    assert all_reduce(own, other, bits).buckets > 1
    for p, total in zip(own, sums, strict=True):
        assert p.grad.stride() == p.stride()
        assert (p.grad - total).norm() <= (error if p.ndim > 1 else 0) * total.norm()


@ALL_BITS
def test_unused_parameters_keep_no_gradient_and_sparse_ones_stay_sparse(bits, error):
    own, other = ([nn.Parameter(torch.ones(600, 8)) for _ in range(3)] for _ in range(2))
    other[1].sum().backward()
    for tables, row in ((own, 3), (other, 40)):
        nn.functional.embedding(torch.tensor([row]), tables[2], sparse=True).sum().backward()
    all_reduce(own, other, bits)
    assert own[0].grad is None and own[1].grad.allclose(torch.tensor(2.0), error)
    assert own[2].grad.indices().tolist() == [[3, 40]]
    assert own[2].grad.values().allclose(torch.tensor([[1.0], [2.0]]), error)


def make_plain_parameters():
    parameters = make_parameters(0, torch.float32)[:-2]
    parameters[4].grad = None
    return parameters


@pytest.mark.skipif(native.library() is None, reason="the kernels are not compiled")
@pytest.mark.parametrize("bits", [32, 8, 4])
def test_compiled_code_gives_the_gradients_and_the_norm_of_pytorch(bits, monkeypatch):
    slow, fast = (Payload(make_plain_parameters(), bits, compiled=compiled) for compiled in (False, True))
    norm = slow.tiled.measure_norm()
    slow.write(0.25)
    slow.read(2.0)
    monkeypatch.delattr("stretto.hooks.shared.rounding.TileCodec.encode")
    monkeypatch.delattr("stretto.hooks.shared.rounding.TileCodec.decode")
    assert fast.tiled.measure_norm() == pytest.approx(norm, rel=1e-4)
    fast.write(0.25)
    fast.read(2.0)
    for p, q in zip(slow.tiled.parameters, fast.tiled.parameters, strict=True):
        assert p.grad is q.grad is None or p.grad.equal(q.grad)


@pytest.mark.slow
@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("changed", [None, 0, 3, 6])
def test_the_checksums_of_an_early_send_show_a_later_change_of_one_element(changed, compiled):
    parameters = make_plain_parameters()
    early = Payload(parameters, 4, compiled=compiled)
    orders = [WriteGradients(0, early.precision, bucket) for bucket in range(early.buckets)]
    sent = [x for order in orders for x in early.tiled.write_with_checksums(early.memory, order, 1.0, has_samples=True)]
    if changed is not None:
        parameters[changed].grad.data.view(-1)[-1].neg_()
    final = Payload(parameters, 4, compiled=compiled).tiled.checksum_buckets(range(early.buckets))
    assert (final == sent) == (changed is None)


@pytest.mark.slow
@pytest.mark.parametrize(("machines", "compiled"), [(2, True), (3, True), (3, False)])
def test_a_sum_in_memory_has_the_bits_of_one_over_the_network(machines, compiled):
    own, expected, *others = (make_parameters(seed, torch.float32) for seed in (0, *range(machines)))
    own[3].grad = None
    payload, sent = Payload(own, 32, compiled=compiled), Payload(expected, 32)
    summands = [payload.write(0.3), *(Payload(other, 32).write(0.3) for other in others)]
    payload.tiled.read(payload.memory, ReadGradients(0, payload.precision, 1.1), summands)
    add_payloads(summands, sent.whole, sent.memory)
    sent.read(1.1)
    assert all(p.grad.equal(q.grad) for p, q in zip(own, expected, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("twist", ["", "unused here", "one memory", "no tokens", "not compiled"])
def test_a_granted_sum_has_the_bits_and_the_norm_of_an_ordered_one(twist):
    own, expected, *others = (make_parameters(seed, torch.float32)[:-2] for seed in (0, 0, 1, 2))
    if twist == "unused here":
        own[3].grad = expected[3].grad = None
    for parameters in (own, expected, *others) if twist == "one memory" else ():
        parameters[6].grad = parameters[4].grad.detach()
    weight = 0.0 if twist == "no tokens" else 0.7
    granted, ordered = Payload(own, 32, compiled=twist != "not compiled"), Payload(expected, 32)
    first, last = (Payload(other, 32).write(0.3) for other in others)
    granted.tiled.write_granted(granted.memory, weight, has_samples=True)
    assert granted.memory.equal(ordered.write(weight))
    assert granted.tiled.measure_norm() == pytest.approx(ordered.tiled.measure_norm(), rel=1e-4)

    granted.tiled.read_granted([first, granted.memory, last], 1, 1.1)
    ordered.tiled.read(first, ReadGradients(0, ordered.precision, 1.1), [first, ordered.memory, last])
    assert all(p.grad.equal(q.grad) for p, q in zip(own, expected, strict=True))
