"""Keeps the states of the global generators, so that the same random numbers can be drawn again."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from .devices import accelerator_in_use
from .optional_numpy import HAS_NUMPY, np


class DeviceGenerator(NamedTuple):
    """The global generator of one device. A ``module`` such as ``torch.cuda`` would use that of the current one."""

    module: Any
    device: int

    def get_rng_state(self) -> Tensor:
        state: Tensor = self.module.get_rng_state(self.device)
        return state

    def set_rng_state(self, state: Tensor) -> None:
        self.module.set_rng_state(state, self.device)

    def manual_seed(self, seed: int) -> None:
        with self.module.device(self.device):
            self.module.manual_seed(seed)

    def initial_seed(self) -> int:
        with self.module.device(self.device):
            return int(self.module.initial_seed())


class UsedDevices:
    """The devices on which this process may draw. A script may train on ``cuda:1``, and never call ``set_device()``."""

    def __init__(self) -> None:
        self.list_optimizers: Callable[[], list[Optimizer]] = list
        self._seen: set[int] = set()

    def list_generators(self) -> list[DeviceGenerator]:
        """Those of the parameters come first, so that they match on machines whose devices have other numbers."""
        if (kind := accelerator_in_use()) is None:
            return []
        module = torch.get_device_module(kind)
        optimizers = self.list_optimizers() if module.device_count() > 1 else []
        groups = (group for optimizer in optimizers for group in getattr(optimizer, "param_groups", ()))
        devices = dict.fromkeys(p.device for group in groups for p in group["params"])
        trained = [device.index for device in devices if device.type == kind]
        self._seen.update(trained, [module.current_device()])
        return [DeviceGenerator(module, index) for index in (*trained, *sorted(self._seen.difference(trained)))]


USED_DEVICES: Final = UsedDevices()


class NoiseSource:
    """Tells on which model of GPU a script draws. A large draw advances the generators of two models unequally."""

    def __init__(self) -> None:
        self._step = -1
        self._before: list[Tensor] = []
        self._latest: list[Tensor] = []

    def find(self, step: int) -> str:
        """Return the model's name if the script has drawn there since the last call for an earlier step."""
        if step != self._step:
            self._step = step
            self._before = self._latest
        generators = USED_DEVICES.list_generators()
        self._latest = [generator.get_rng_state() for generator in generators]
        if len(self._before) == len(generators) and all(map(torch.equal, self._before, self._latest)):
            return ""
        module, device = generators[0]
        return str(module.get_device_name(device)) if hasattr(module, "get_device_name") else ""


def list_generator_owners() -> list[Any]:
    """Return the objects whose ``get_rng_state()`` matters to this process. The first is ``torch``, for the CPU."""
    return [torch, *USED_DEVICES.list_generators()]


class GeneratorStates:
    """The states of the global generators at one moment. ``without_cpu``: while only loaders draw from that one."""

    def __init__(self, *, without_cpu: bool = False) -> None:
        self._python = random.getstate()
        self._numpy = np.random.get_state() if HAS_NUMPY else None
        owners = list_generator_owners()[without_cpu:]
        self._torch = [(owner, owner.get_rng_state()) for owner in owners]

    def restore(self) -> None:
        random.setstate(self._python)
        if self._numpy is not None:
            np.random.set_state(self._numpy)
        for owner, state in self._torch:
            # The seed at the start of the CPU's state is the stream that all machines have in common.
            owner.set_rng_state(torch.cat([torch.get_rng_state()[:8], state[8:]]) if owner is torch else state)
