"""Gradient buckets without any process: what is sent, in which order, and the resulting ``.grad``."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from stretto.agent import implicit
from stretto.core.round import RoundResult
from stretto.errors import UsageError
from stretto.training.buckets.bucket import (
    BUCKET_BYTES,
    EXTRA_NUMEL,
    NO_REQUESTS,
    Bucket,
    BucketOptions,
    Requests,
    make_buckets,
    plan_buckets,
)
from stretto.training.gradients.allreduce import GradientSynchronizer

DTYPES = (torch.float32, torch.float64, torch.bfloat16)


class Sends:
    """Records which buckets are sent. ``change`` simulates the other agents."""

    def __init__(self, change: Callable[[Tensor], None] = lambda flat: None, result: RoundResult | None = None) -> None:
        self.numbers: list[int] = []
        self.change, self.result = change, result
        self.waited = 0

    def requests(self) -> Requests:
        return NO_REQUESTS

    def all_reduce_bucket(self, index: int, count: int, bucket: Bucket) -> Callable[[], RoundResult | None]:
        self.numbers.append(index)
        self.change(bucket.flat)

        def wait() -> RoundResult | None:
            self.waited += 1
            return self.result

        return wait

    def on_gradients_averaged(self, result: RoundResult, requests: Requests) -> None: ...
    def on_gradients_set(self) -> None: ...

    find_tensors = staticmethod(implicit.find_tensors)


def memory(nbytes: int) -> Tensor:
    return torch.zeros(nbytes, dtype=torch.uint8)


def watch(
    *models: nn.Module, sends: Sends | None = None, room: BucketOptions | None = None, **more: Any
) -> tuple[GradientSynchronizer, Sends]:
    sends = sends or Sends()
    return GradientSynchronizer(models, room or BucketOptions(memory), sends, **more), sends


def deep(layers: int = 6, width: int = 512) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))


# Planning buckets


@given(
    st.lists(st.tuples(st.integers(0, 3000), st.sampled_from(DTYPES)), max_size=30),
    st.integers(0, 50),
    st.sampled_from([1, 1000, BUCKET_BYTES]),
)
def test_every_parameter_is_in_one_bucket_of_its_dtype_in_reverse_order(
    sizes: list[tuple[int, torch.dtype]], buffers: int, most: int
) -> None:
    plans = plan_buckets(sizes, buffers, most)
    seen = [piece.parameter for plan in plans for piece in plan.entries]
    assert sorted(seen) == list(range(len(sizes)))
    for dtype in DTYPES:
        mine = [piece.parameter for plan in plans if plan.dtype == dtype for piece in plan.entries]
        assert mine == sorted(mine, reverse=True)
    for plan in plans:
        at = 0
        for piece in plan.entries:
            assert (piece.start, piece.stop) == (at, at + sizes[piece.parameter][0])
            assert sizes[piece.parameter][1] == plan.dtype
            at = piece.stop
        assert plan.gradient_numel == at
        assert sum(p.stop - p.start for p in plan.entries[:-1]) * plan.dtype.itemsize < most
    extra = sum(plan.numel - plan.gradient_numel - len(plan.entries) - EXTRA_NUMEL for plan in plans)
    assert extra == buffers
    assert all(p.dtype == torch.float32 for p in plans if p.numel > p.gradient_numel + len(p.entries) + EXTRA_NUMEL)


def test_without_parameters_there_are_no_buckets() -> None:
    assert plan_buckets([]) == ()


# Backward


def test_gradients_are_views_of_the_buckets_with_the_right_values() -> None:
    net, twin = deep(), deep()
    gradients, _ = watch(net)
    x = torch.randn(3, 512)
    for n in (net, twin):
        n(x).square().mean().backward()
    flats = {b.flat.data_ptr() for b in gradients.buckets}
    for p, q in zip(net.parameters(), twin.parameters(), strict=True):
        assert p.grad is not None and q.grad is not None
        assert torch.equal(p.grad, q.grad)
        assert p.grad.untyped_storage().data_ptr() in flats


def test_buckets_are_sent_in_order_and_the_first_before_backward_ends() -> None:
    net = deep()
    order: list[str] = []
    gradients, sends = watch(net, sends=Sends(lambda flat: order.append("sent")))
    assert len(gradients.buckets) > 1
    next(iter(net.parameters())).register_hook(lambda g: order.append("backward reaches the first layer"))
    net(torch.randn(3, 512)).sum().backward()
    assert sends.numbers == list(range(len(gradients.buckets)))
    assert sends.waited == len(sends.numbers)
    assert order[0] == "sent" and order[-1] == "sent" and "backward reaches the first layer" in order


def test_a_layer_that_backward_reaches_again_after_its_gradient_was_sent_is_an_error() -> None:
    out, shared = nn.Linear(1024, 1), nn.Linear(1024, 1024)
    watch(nn.ModuleList([out, shared]))
    x = torch.ones(1, 1024, requires_grad=True)

    def loss(reentrant: bool) -> Tensor:
        y: Tensor = out(checkpoint(shared, checkpoint(shared, x, use_reentrant=reentrant), use_reentrant=reentrant))
        return y.sum()

    loss(reentrant=False).backward()
    with pytest.raises(UsageError, match="use_reentrant=False"):
        loss(reentrant=True).backward()


def test_the_order_of_buckets_does_not_depend_on_the_used_parameters() -> None:
    """Agents that use different parameters must send the same buckets in the same order."""

    class Branch(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.a, self.b = nn.Linear(1100, 1100), nn.Linear(1100, 1100)

        def forward(self, x: Tensor, which: str) -> Tensor:
            y: Tensor = getattr(self, which)(x)
            return y

    for which in "ab":
        net = Branch()
        gradients, sends = watch(net)
        net(torch.randn(1, 1100), which).sum().backward()
        assert sends.numbers == [0, 1] == list(range(len(gradients.buckets)))


def tenfold(flat: Tensor) -> None:
    flat.mul_(10)


def test_the_optimizer_gets_the_result_of_the_exchange() -> None:
    net = nn.Linear(2, 1)
    watch(net, sends=Sends(tenfold))
    net(torch.ones(1, 2)).sum().backward()
    assert net.weight.grad is not None and net.weight.grad.tolist() == [[10, 10]]


def test_accumulate_sends_only_the_sum_of_gradients() -> None:
    net = nn.Linear(2, 1)
    gradients, sends = watch(net)
    with gradients.accumulate():
        for _ in range(3):
            net(torch.ones(1, 2)).sum().backward()
    assert sends.numbers == []
    net(torch.ones(1, 2)).sum().backward()
    assert sends.numbers == [0]
    assert net.weight.grad is not None and net.weight.grad.tolist() == [[4, 4]]


def test_gradients_are_multiplied_by_their_weight() -> None:
    net = nn.Linear(2, 1)
    gradients, _ = watch(net)
    gradients.weight = 0.25
    net(torch.ones(1, 2)).sum().backward()
    assert net.weight.grad is not None and net.weight.grad.tolist() == [[0.25, 0.25]]


def test_a_step_without_samples_changes_no_weights() -> None:
    """After a death, all survivors may have empty batches, and a mean over no samples would be NaN."""
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    gradients, _ = watch(model, sends=Sends(result=RoundResult(1, (1,), complete=False)))
    gradients.weight = 0.0
    model(torch.randn(3, 4)).sum().backward()
    assert all(p.grad is not None and not p.grad.any() for p in model.parameters())
    assert model[1].running_var.all()


@pytest.mark.parametrize("to_none", [True, False])
def test_zero_grad_works_with_and_without_set_to_none(to_none: bool) -> None:
    net = nn.Linear(2, 1)
    watch(net)
    for _ in range(3):
        net.zero_grad(set_to_none=to_none)
        net(torch.ones(1, 2)).sum().backward()
        assert net.weight.grad is not None and net.weight.grad.tolist() == [[1, 1]]


def test_a_kept_gradient_is_not_overwritten_by_the_next_backward() -> None:
    net = nn.Linear(2, 1)
    watch(net)
    kept = []
    for factor in (1, 2, 3):
        (factor * net(torch.ones(1, 2))).sum().backward()
        kept.append(net.weight.grad)
        net.zero_grad()
    assert [grad.tolist() for grad in kept if grad is not None] == [[[1, 1]], [[2, 2]], [[3, 3]]]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("keep", [Tensor.detach, Tensor.flatten, lambda x: x.data, lambda x: x[0]])
def test_a_kept_view_of_a_gradient_is_not_overwritten_by_the_next_backward(keep: Callable[[Tensor], Tensor]) -> None:
    net = nn.Linear(2, 1, bias=False)
    watch(net)
    kept = []
    for factor in (1, 2, 3, 4):
        net.zero_grad()
        (factor * net(torch.ones(1, 2))).sum().backward()
        assert net.weight.grad is not None
        kept.append(keep(net.weight.grad))
    assert [x.flatten().tolist() for x in kept] == [[1, 1], [2, 2], [3, 3], [4, 4]]


def test_an_unused_parameter_has_no_gradient_and_may_be_used_later() -> None:
    first, second = nn.Linear(1, 1), nn.Linear(1, 1)
    watch(first, second)
    first(torch.ones(1, 1)).sum().backward()
    assert [p.grad is None for p in (first.weight, second.weight)] == [False, True]
    second(torch.ones(1, 1)).sum().backward()
    assert second.weight.grad is not None and second.weight.grad.item() == 1.0


def test_buckets_contain_shared_parameters_once_and_no_frozen_ones() -> None:
    net = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3), nn.Linear(3, 3))
    net[1].weight = net[0].weight
    net[2].requires_grad_(False)
    gradients, _ = watch(net)
    (bucket,) = gradients.buckets
    assert bucket.plan.gradient_numel == 9 + 3 + 3


@pytest.mark.parametrize("call", ["all_reduce_bucket", "on_gradients_averaged"])
def test_backward_raises_the_error_of_an_exchange_and_can_be_repeated(
    call: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    net, sent = nn.Linear(2, 1), list[list[float]]()
    _, sends = watch(net, sends=Sends(lambda flat: sent.append(flat[:3].tolist()), RoundResult(1)))
    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="lost"):
        patch.setattr(sends, call, Mock(side_effect=RuntimeError("lost")))
        net(torch.ones(1, 2)).sum().backward()
    net.zero_grad()
    net(torch.full((1, 2), 5.0)).sum().backward()
    assert net.weight.grad is not None and net.weight.grad.tolist() == [[5, 5]]
    assert sent[-1] == [1, 5, 5]


# Buffers


def halve_buffers(flat: Tensor) -> None:
    """Halve the buffers. Also halves the request flags, which are all zero."""
    flat[-5:].mul_(0.5)


@pytest.mark.parametrize(
    ("rule", "leads", "change", "expected"),
    [
        ("mean", True, halve_buffers, 0.5),
        ("broadcast", True, halve_buffers, 1.0),
        ("broadcast", False, halve_buffers, 0.0),
        ("local", False, halve_buffers, 1.0),
    ],
)
def test_buffers_are_sent_with_the_last_bucket(rule: Any, leads: bool, change: Any, expected: float) -> None:
    """The buffers of the other agent are zero here, and so are ours if we follow a first agent that is gone."""
    norm = nn.BatchNorm1d(2)
    watch(
        nn.Sequential(nn.Linear(2, 2), norm),
        sends=Sends(change),
        room=BucketOptions(memory, buffer_rule=rule, is_first_agent=lambda: leads),
    )
    assert norm.running_mean is not None
    norm.running_mean.fill_(1.0)
    norm.eval()(torch.ones(3, 2, requires_grad=True)).sum().backward()
    assert norm.running_mean.tolist() == [expected, expected]


def test_buffers_are_exchanged_for_models_without_float32_parameters() -> None:
    net = nn.Linear(2, 2).double()
    scale = torch.zeros(3)
    net.register_buffer("scale", scale)
    watch(net, sends=Sends(halve_buffers))
    scale.fill_(8.0)
    net(torch.ones(1, 2).double()).sum().backward()
    assert scale.tolist() == [4.0] * 3


@pytest.mark.parametrize(
    ("ours", "others", "mean"), [(4.0, 2.0, 3.0), (0.0, 0.0, 0.0), (-math.inf, -math.inf, -math.inf)]
)
def test_buffers_that_start_with_infinity_are_averaged_correctly(ours: float, others: float, mean: float) -> None:
    """For example a running minimum, which differs between agents."""

    def average(flat: Tensor) -> None:
        flat[-2:].add_(torch.tensor([others, -math.inf])).div_(2)

    net = nn.Linear(2, 2)
    least = torch.full((2,), -math.inf)
    net.register_buffer("least", least)
    watch(net, sends=Sends(average))
    least[0] = ours
    net(torch.ones(1, 2)).sum().backward()
    assert least.tolist() == [mean, -math.inf]


def test_buckets_use_little_more_memory_than_the_gradients() -> None:
    net = deep()
    taken: list[int] = []

    def allocate(nbytes: int) -> Tensor:
        taken.append(nbytes)
        return memory(nbytes)

    GradientSynchronizer([net], BucketOptions(allocate), Sends())
    exact = sum(p.nbytes for p in net.parameters())
    assert exact <= sum(taken) <= exact + 1024


def test_a_saved_mean_from_a_version_with_fewer_request_flags_can_be_loaded() -> None:
    """Checkpoints contain means of exchanges that were in progress."""
    bucket = make_buckets(
        [nn.Parameter(torch.zeros(3))], 2, BucketOptions(lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8))
    )[0]
    bucket.load_mean(
        torch.tensor([1.0, 2.0, 3.0, 1.0, 0.5, 1.0, 1.0, 0.0, 8.0, 9.0])
    )  # (flags: checkpoint, join and switch)
    assert bucket.mean_elements.tolist() == [1.0, 2.0, 3.0]
    assert bucket.requests == Requests(checkpoint=True, join=True)
    assert bucket.buffer_elements.tolist() == [8.0, 9.0]


def test_gradients_are_sent_after_all_hooks_of_the_script_have_changed_them() -> None:
    sent = list[Tensor]()

    def send(index: int, count: int, bucket: Bucket) -> Callable[[], None]:
        sent.append(bucket.local_elements.clone())
        return lambda: None

    def clear(p: Tensor) -> None:
        assert p.grad is not None
        p.grad.zero_()

    net = nn.Linear(3, 1)
    communication = Mock(requests=lambda: NO_REQUESTS, all_reduce_bucket=send)
    GradientSynchronizer([net], BucketOptions(lambda nbytes: torch.zeros(nbytes, dtype=torch.uint8)), communication)
    for p in net.parameters():
        p.register_post_accumulate_grad_hook(clear)
    net(torch.ones(1, 3)).sum().backward()
    assert [x.tolist() for x in sent] == [[0.0] * 4]
