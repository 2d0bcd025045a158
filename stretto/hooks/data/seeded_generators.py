"""Replaces the global generators of the CPU and of the device for a while."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import torch
from torch import Tensor

from ..shared.devices import accelerator_in_use


class SeededGenerators:
    """Generators that begin with a seed. Each use continues the previous one. ``seeded`` makes those of the CPU."""

    def __init__(self, seeded: Callable[[int], AbstractContextManager[None]], seed: int) -> None:
        self._cpu = seeded(seed)
        self._kind = accelerator_in_use()
        self._seed = seed
        self._device_state: Tensor | None = None

    @contextmanager
    def active(self, *, on_cpu: bool = True) -> Iterator[None]:
        with self._cpu if on_cpu else nullcontext(), self._on_device():
            yield

    @contextmanager
    def _on_device(self) -> Iterator[None]:
        if self._kind is None:
            yield
            return
        device = torch.get_device_module(self._kind)
        of_script = device.get_rng_state()
        if self._device_state is None:
            device.manual_seed(self._seed)
        else:
            device.set_rng_state(self._device_state)
        try:
            yield
        finally:
            self._device_state = device.get_rng_state()
            device.set_rng_state(of_script)
