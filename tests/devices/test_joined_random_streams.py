"""The generators of the devices under ``stretto join``."""

from contextlib import nullcontext
from types import SimpleNamespace

import torch
from support.devices import DEVICE, in_fork, several_devices

from stretto.hooks.data.random_streams import RandomStreams, keeping_generators
from stretto.hooks.data.seeded_generators import SeededGenerators
from stretto.hooks.shared.generator_states import USED_DEVICES, GeneratorStates


@in_fork
def test_each_machine_has_its_own_stream_on_a_device_that_is_not_the_current_one():
    def draw(machine):
        torch.manual_seed(0)
        noise = torch.zeros(4, device=torch.device(torch.device(DEVICE).type, torch.accelerator.device_count() - 1))
        RandomStreams(machine).on_step()
        return noise.normal_().tolist()

    assert draw(0) == draw(0) != draw(1)


@several_devices
@in_fork
def test_the_generator_of_the_parameters_is_seeded_and_restored_whatever_the_number_of_their_device():
    def draw(device, seed):
        weight = torch.zeros(4, device=f"{DEVICE}:{device}")
        USED_DEVICES.list_optimizers = lambda: [SimpleNamespace(param_groups=[{"params": [weight]}])]
        states = GeneratorStates()
        expected = weight.normal_().tolist()
        states.restore()
        with keeping_generators():
            weight.normal_()
        with SeededGenerators(nullcontext, seed).active():
            seeded = weight.normal_().tolist()
        assert weight.normal_().tolist() == expected
        return seeded

    assert draw(1, seed=5) == draw(0, seed=5) != draw(1, seed=6)
