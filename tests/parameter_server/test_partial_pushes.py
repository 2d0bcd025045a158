"""Some layers are pushed only at some steps, without loss, and those that the forward pass needs first are pushed
first.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import torch
from torch import Tensor, nn

from stretto.codecs import Identity
from stretto.core import Payload, TensorInfo
from stretto.core.registry import parse
from stretto.errors import UsageError
from stretto.parameter_server import Partition, ServerOptions, plan_partitions
from stretto.parameter_server.client import Client
from stretto.parameter_server.messages import PUSH, Request
from stretto.parameter_server.push_codec import PushCodec
from stretto.parameter_server.training.gradients import ServerGradients
from stretto.simulation.traffic import bytes_per_step
from stretto.training.buckets.bucket import BucketOptions
from stretto.training.buckets.parameters import push_intervals


def allocate(nbytes: int) -> Tensor:
    return torch.zeros(nbytes, dtype=torch.uint8)


class Words(nn.Module):
    """An embedding table and two layers."""

    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.table = nn.Embedding(9, 2, sparse=True)
        self.first, self.last = nn.Linear(2, 3), nn.Linear(3, 1)

    def forward(self, words: Tensor) -> Tensor:
        found: Tensor = self.last(self.first(self.table(words)).tanh())
        return found


def pushed_of(model: nn.Module, schedule: str = "per_layer") -> ServerGradients:
    every = push_intervals(parse(f"asp(schedule={schedule})", "strategy"), [model])
    return ServerGradients(
        [model], torch.optim.SGD(model.parameters(), 0.1), BucketOptions(allocate), allocate, max_bytes=1, every=every
    )


def dense(pushed: ServerGradients, parts: Sequence[Payload]) -> dict[int, Tensor]:
    """The pushed gradient of each parameter by ``id``, times its weight; zeros if there is none."""
    found = {}
    for bucket, part, weight in zip(pushed.buckets, parts, pushed.weights, strict=True):
        flat = torch.zeros(bucket.values.numel())
        if part and bucket.width:
            flat.view(-1, bucket.width)[part[0]] = part[1].view(-1, bucket.width)
        elif part:
            flat.copy_(part[0])
        found |= {id(p): weight * x for p, x in zip(bucket.parameters, bucket.split(flat), strict=True)}
    return found


@pytest.mark.parametrize("schedule", ["per_layer({'last.*': 3, embeddings: 2})", "per_layer({biases: 4})"])
def test_a_layer_that_is_pushed_less_often_pushes_all_gradients_since(schedule: str) -> None:
    model = Words()
    pushed, plain = pushed_of(model, schedule), {id(p): torch.zeros_like(p) for p in model.parameters()}
    total = {key: x.clone() for key, x in plain.items()}
    for step, share in enumerate((1.0, 0.5, 2.0, 1.0, 1.0)):
        model.zero_grad()
        pushed.set_weight(share)
        model(torch.tensor([step, 3, 3])).sum().backward()
        for p in model.parameters():
            assert p.grad is not None
            plain[id(p)] += share * p.grad.to_dense()
        pushed.batch_trained()
        for key, x in dense(pushed, pushed.take_push()).items():
            total[key] += x
        pushed.restore_gradients()
        assert pushed.has_unpushed == any(not torch.allclose(total[key], x) for key, x in plain.items())
    for key, x in dense(pushed, pushed.take_push(everything=True)).items():
        total[key] += x
    assert not pushed.has_unpushed
    for key, x in plain.items():
        torch.testing.assert_close(total[key], x)


@pytest.mark.proof
@pytest.mark.slow
def test_gradients_that_are_kept_back_are_not_sent() -> None:
    """Three of four tensors are pushed and pulled only at every fourth step."""
    whole, some = (
        bytes_per_step(parse(text, "strategy"), 3, 65536) for text in ("asp", "asp(schedule=per_layer({'[1-3]': 4}))")
    )
    assert some == pytest.approx(whole * (1 + 3 / 4) / 4, rel=0.05)


def test_something_must_be_pushed_at_every_step() -> None:
    with pytest.raises(UsageError, match=r"leave some parameters out, or .* delayed_nesterov\(4\)"):
        pushed_of(Words(), "per_layer({'*': 4})")


# What goes first


class Nothing:
    """A :class:`stretto.parameter_server.received_values.BufferLookup` without content."""

    def gradient(self, slot: Partition) -> Payload:
        return (torch.zeros(slot.elements),)

    def values(self, slot: Partition) -> Tensor:
        return torch.zeros(slot.elements)


def test_layers_that_the_forward_pass_needs_first_are_pushed_first() -> None:
    model = Words()
    pushed = pushed_of(model)
    names = {id(p): name for name, p in model.named_parameters()}
    slots = plan_partitions(pushed.served_buckets)
    asked: list[str] = []

    def ask(number: int, request: Request, _: Payload) -> None:
        assert request.kind == PUSH
        asked.extend(names[id(p)] for p in pushed.buckets[slots[number].bucket].parameters)

    coding = PushCodec(Identity(), [TensorInfo((slot.elements,), torch.float32) for slot in slots])
    client = Client(1, slots, ServerOptions(), coding, Nothing(), lambda *_: None, lambda _: None)
    client.enter_world(ask, (1,), None)
    client.push(1, [1.0] * len(pushed.buckets), -1, pushed.hyperparameters)
    assert asked == ["table.weight", "first.weight", "first.bias", "last.weight", "last.bias"]
