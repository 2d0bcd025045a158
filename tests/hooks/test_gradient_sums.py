"""Gradients of any kind come back as the sum of all machines, with the same bits on each."""

from types import SimpleNamespace

import pytest
import torch
from support.offering_rank import make_plan
from torch import nn

from stretto.hooks.messages.transfers import Arrived, Send
from stretto.hooks.script.gradients.parameters import TrainedParameters
from stretto.hooks.script.gradients.summand import GradientSummand
from stretto.hooks.script.gradients.transfer import Places, Transfer
from stretto.hooks.shared.tiles import Precision

ALL_BITS = pytest.mark.parametrize(("bits", "error"), [(32, 1e-6), (8, 0.02), (4, 0.25)])


class Member:
    """A rank, and a communicator that copies its bytes straight into the memories of the others."""

    def __init__(self, everybody, position, parameters, bits, members, order):
        trained = TrainedParameters([torch.optim.SGD(parameters)])
        offer = SimpleNamespace(sizes=[trained.sizes], positions=0, order=order)
        plan = make_plan(offer, Precision(bits, trained.is_double), members, position)
        self.everybody = everybody
        self.position = position
        self.memory = torch.full((plan.places[0][1],), 255, dtype=torch.uint8)
        self.summand = GradientSummand(trained, order, plan.precision)
        self.summand.has_samples = True
        places = Places(self.summand.tiles, plan, self.memory)
        self.routes = places.routes
        self.arrived = 0
        self.transfer = Transfer(plan, 1, self.summand, places, self)

    def send(self, requests):
        for request in filter(lambda x: isinstance(x, Send), requests):
            sent, received = ("sent_sums", "received_sums") if request.is_sum else ("sent", "received")
            for other in self.everybody:
                sources = [x for x in getattr(self.routes, sent)[request.bucket] if x[0] == other.position]
                targets = [x for x in getattr(other.routes, received)[request.bucket] if x[0] == self.position]
                for (_, *source), (_, *target) in zip(sources, targets, strict=True):
                    other.memory[slice(*target)] = self.memory[slice(*source)]

    def receive(self):
        return [Arrived(1, self.arrived)]


def all_reduce(all_parameters, bits, weights, factor=1.0, order=()):
    members = []
    for position, parameters in enumerate(all_parameters):
        members.append(Member(members, position, parameters, bits, len(all_parameters), order))
    for member, weight in zip(members, weights, strict=True):
        member.summand.weight = weight
        member.transfer.write_rest()
        member.transfer.flush()
    for member in members:
        member.arrived = member.transfer.written
        member.transfer.flush()
    for member in members:
        member.transfer.read(factor)
    return members[0].summand


def make_parameters(seed, dtype):
    torch.manual_seed(seed)
    shapes = [(), (0, 3), (14,), (1100, 1000), (300, 20), (14,), (300, 20), (67, 63)]
    tensors = [torch.empty(shape, dtype=dtype) for shape in shapes]
    tensors += [torch.empty(300, 100, 3, 3, memory_format=torch.channels_last), torch.empty(400, 9, dtype=torch.cfloat)]
    tensors.append(torch.empty(3, 400, 500).transpose(1, 2))
    parameters = [*map(nn.Parameter, tensors)]
    for p in parameters:
        p.grad = torch.randn_like(p)
    return parameters


@pytest.mark.slow
@ALL_BITS
@pytest.mark.parametrize(
    ("dtype", "members"),
    [(torch.float32, 1), (torch.float32, 2), (torch.float32, 5), (torch.bfloat16, 2), (torch.float64, 3)],
    ids=str,
)
def test_each_parameter_gets_its_weighted_sum(bits, error, dtype, members):
    own, *others = everybody = [make_parameters(seed, dtype) for seed in range(members)]
    sums = [sum(p.grad * 2**position for position, p in enumerate(alike)) for alike in zip(*everybody, strict=True)]
    norm = torch.cat([p.grad.flatten() for p in own]).norm().item()
    summand = all_reduce(everybody, bits, [2**position / 4 for position in range(members)], 4.0, order=(4, 0, 3))
    assert len(summand.tiles) > 1 and summand.norm == pytest.approx(norm, rel=1e-3)
    for p, total in zip(own, sums, strict=True):
        assert p.grad.stride() == p.stride()
        assert (p.grad - total).norm() <= (error if p.ndim > 1 else 0) * total.norm()
    assert all(p.grad.equal(q.grad) for other in others for p, q in zip(own, other, strict=True))


@ALL_BITS
@pytest.mark.parametrize("members", [2, 3])
def test_unused_parameters_keep_no_gradient_and_sparse_ones_stay_sparse(bits, error, members):
    own, other, *idle = ([nn.Parameter(torch.ones(600, 8)) for _ in range(3)] for _ in range(members))
    other[1].sum().backward()
    for tables, row in ((own, 3), (other, 40)):
        nn.functional.embedding(torch.tensor([row]), tables[2], sparse=True).sum().backward()
    all_reduce([own, other, *idle], bits, [1.0, 2.0, 1.0][:members])
    assert own[0].grad is None and own[1].grad.allclose(torch.tensor(2.0), error)
    assert own[2].grad.indices().tolist() == [[3, 40]]
    assert own[2].grad.values().allclose(torch.tensor([[1.0], [2.0]]), error)


@ALL_BITS
def test_gradients_with_the_weight_0_add_nothing_even_if_they_are_not_finite(bits, error):
    own, other = ([nn.Parameter(torch.ones(600, 8))] for _ in range(2))
    own[0].grad = torch.full((600, 8), torch.nan)
    other[0].grad = torch.ones(600, 8)
    all_reduce([own, other], bits, [0.0, 1.0])
    assert own[0].grad.allclose(torch.tensor(1.0), error)


def test_two_parameters_that_share_the_memory_of_their_gradient_get_its_sum_once():
    everybody = [[nn.Parameter(torch.ones(5, 4)) for _ in range(2)] for _ in range(2)]
    for first, second in everybody:
        first.grad = torch.ones(5, 4)
        second.grad = first.grad.detach()
    all_reduce(everybody, 32, [1.0, 2.0])
    assert all(p.grad.equal(torch.full((5, 4), 3.0)) for p in everybody[0])
