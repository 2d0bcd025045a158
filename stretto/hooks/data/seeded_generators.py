"""Replaces the global generators of the CPU and of the devices for a while."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from torch import Tensor

from ..shared.generator_states import USED_DEVICES
from ..shared.seeds import derive_seed


class SeededGenerators:
    """Generators that begin with a seed. Each use continues the previous one. ``seeded`` makes those of the CPU."""

    def __init__(self, seeded: Callable[[int], AbstractContextManager[None]], seed: int) -> None:
        self._cpu = seeded(seed)
        self._devices = USED_DEVICES.list_generators()
        self._seed = seed
        self._device_states: list[Tensor] = []

    @contextmanager
    def active(self, *, on_cpu: bool = True) -> Iterator[None]:
        with self._cpu if on_cpu else nullcontext():
            of_script = [device.get_rng_state() for device in self._devices]
            for number, device in enumerate(self._devices):
                if self._device_states:
                    device.set_rng_state(self._device_states[number])
                else:
                    device.manual_seed(derive_seed(self._seed, number) if number else self._seed)
            try:
                yield
            finally:
                self._device_states = [device.get_rng_state() for device in self._devices]
                for device, state in zip(self._devices, of_script, strict=True):
                    device.set_rng_state(state)
