"""While its loss is tested, a compiled model runs eagerly. Its activations then wait on the host."""

import pytest
import torch
from support.devices import DEVICE, in_fork
from torch import nn

from stretto.hooks.loss.trace import Trace
from stretto.hooks.loss.watcher import Watcher, _move_to_host


@pytest.mark.network
@pytest.mark.skipif(DEVICE != "standin", reason="it reads the peak of the stand-in")
@in_fork
def test_a_tested_model_keeps_few_activations_on_its_device_and_gets_the_same_gradients():
    model = nn.Sequential(nn.Linear(8, 8), *(nn.Tanh() for _ in range(30))).to(DEVICE)
    x = torch.randn(4096, 8).to(DEVICE)

    def measure(call):
        model.zero_grad()
        torch.ops.standin.pop_peak()
        call(x).mean().backward()
        return torch.ops.standin.pop_peak(), model[0].weight.grad.cpu()

    eager_peak, eager_gradient = measure(model)
    compiled, watcher = torch.compile(model, backend="eager"), Watcher()
    watcher.trace = Trace()
    watcher.update()
    peak, gradient = measure(compiled)
    assert peak < eager_peak / 4 and gradient.equal(eager_gradient)


@pytest.mark.network
@in_fork
def test_a_padded_and_expanded_mask_returns_from_the_host_with_its_strides():
    mask = torch.randn(3, 1, 77, 80).to(DEVICE)[1:, :, :, :77].expand(2, 8, 77, 77)
    returned = _move_to_host(mask)()
    assert returned.stride() == mask.stride() and returned.cpu().equal(mask.cpu())
