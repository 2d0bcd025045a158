"""What the hooks keep for later does not stay on the device."""

from contextlib import nullcontext

import pytest
import torch
from support.device_memory import SCALE
from support.devices import DEVICE, in_fork, standin_only
from torch import nn

from stretto.hooks.accumulation.forward_passes import ForwardPasses
from stretto.hooks.accumulation.forward_state import ForwardState
from stretto.hooks.accumulation.frozen import calls
from stretto.hooks.accumulation.frozen.calls import FrozenCalls
from stretto.hooks.accumulation.micro_batch import MicroBatchPlace
from stretto.hooks.accumulation.takeover import replacing_last
from stretto.hooks.calls.parking import Parking, parked
from stretto.hooks.intercept import points
from stretto.hooks.shared.shortcut_use import Shortcuts
from stretto.hooks.turns import gradients
from stretto.hooks.turns.kept import Kept

pytestmark = [standin_only, pytest.mark.network]
X = torch.linspace(-1, 1, 1 << 15).view(-1, 8)


@pytest.mark.parametrize("mode", [nullcontext, torch.inference_mode])
@in_fork
def test_views_leave_the_device_once_the_script_drops_their_memory_and_return_as_they_were(mode):
    parking = Parking()
    with mode():
        x = X.to(DEVICE)
    held = [parking.hold(x[1:].T), parking.hold(x)]
    parking.make_room()
    assert held[1].tensor.data_ptr() == x.data_ptr()
    del x
    for _ in range(2):
        parking.make_room()
        assert not torch.ops.standin.allocated()
        parking.fetch(held)
        assert torch.ops.standin.allocated() == X.nbytes and held[0].tensor.cpu().equal(X[1:].T)


@in_fork
def test_an_output_of_a_turn_waits_on_the_host_and_still_shows_a_write():
    parking = Parking()
    outputs = [X.repeat(4, 1).to(DEVICE).requires_grad_() for _ in range(2)]
    intact, written = (Kept(x, is_known_to_write=False, parking=parking) for x in outputs)
    outputs[1].detach().zero_()
    outputs.clear()
    loss = intact.repeat().mul_(2).sum()
    parking.make_room()
    loss.backward()
    assert torch.ops.standin.allocated() < X.nbytes and intact.is_intact and not written.is_intact
    assert intact.repeat().cpu().equal(X.repeat(4, 1))


@in_fork
def test_the_peak_does_not_grow_with_the_micro_batches_that_are_skipped_and_taken_over():
    student, teacher = nn.Linear(8, 8).to(DEVICE), nn.Linear(8, 8).to(DEVICE).requires_grad_(False)

    calls._SAMPLED_NUMEL //= SCALE
    x = targets = None

    def find_loss(number):
        nonlocal x, targets
        targets = teacher(x := (X + number).to(DEVICE))
        return nn.functional.mse_loss(student(x), targets).clone()  # (the mean has the storage of all terms)

    def find_gradient(loss):
        return torch.autograd.grad(loss, student.weight)[0].tolist()

    torch.ops.standin.pop_peak()
    expected = [find_gradient(find_loss(number)) for number in range(8)]
    alone = torch.ops.standin.pop_peak()
    state = ForwardState(nullcontext, Shortcuts(), print)
    frozen = FrozenCalls(state, lambda: True, print)
    forwards = ForwardPasses(state, lambda: MicroBatchPlace(number, 0, True, False), frozen)
    forwards.install()
    for _ in range(5):
        passes = []
        for number in range(8):
            loss = find_loss(number)
            frozen.after_forward()
            passes.append(forwards.on_backward(loss, is_skipped=True).take_recorded())
        with replacing_last(passes):
            assert [find_gradient(one.repeat()) for one in passes if one.prepare()] == expected
        assert x.cpu().equal(X + 7)
        forwards.before_update()
        frozen.before_update()
    assert frozen.has_approved and torch.ops.standin.pop_peak() < alone + X.nbytes


@in_fork
def test_the_gradients_of_earlier_turns_return_only_as_the_backward_pass_frees_activations():
    gradients._BYTES_ON_DEVICE = 0
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(32))).to(DEVICE)
    unused = nn.Parameter(torch.zeros(4).to(DEVICE))
    x = X.view(-1, 64)[:128].to(DEVICE)
    torch.ops.standin.pop_peak()
    model(x).sum().backward()
    alone = torch.ops.standin.pop_peak()
    once = [p.grad.cpu() for p in model.parameters()]
    kept = gradients.EarlierSum([*((p, p.grad) for p in model.parameters()), (unused, torch.ones_like(unused))])
    model.zero_grad()
    with kept.added_in_backward():
        model(x).sum().backward()
        points.BACKWARD_END.fire()
    assert torch.ops.standin.pop_peak() < alone + 4 * once[0].nbytes
    assert all(p.grad.cpu().equal(2 * gradient) for p, gradient in zip(model.parameters(), once, strict=True))
    assert unused.grad.tolist() == [1] * 4


@in_fork
def test_the_inputs_of_a_script_make_room_for_a_while_unless_a_view_needs_them():
    x, viewed = X.to(DEVICE), X.to(DEVICE)
    row = viewed[1]
    with parked([x, viewed]):
        assert torch.ops.standin.allocated() == X.nbytes and row.cpu().equal(X[1])
    assert x.cpu().equal(X)
