"""Gradients of any kind come back as the sum of all machines."""

import pytest
import torch
from support.tiled_gradients import Payload
from torch import nn

from stretto.collectives.tile_sum import add_payloads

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
