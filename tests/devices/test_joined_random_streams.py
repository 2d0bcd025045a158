"""The generators of the devices under ``stretto join``."""

import torch
from support.devices import DEVICE, in_fork

from stretto.hooks.data.random_streams import RandomStreams


@in_fork
def test_each_machine_has_its_own_stream_on_a_device_that_is_not_the_current_one():
    def draw(machine):
        torch.manual_seed(0)
        noise = torch.zeros(4, device=torch.device(torch.device(DEVICE).type, torch.accelerator.device_count() - 1))
        RandomStreams(machine).on_step()
        return noise.normal_().tolist()

    assert draw(0) == draw(0) != draw(1)
