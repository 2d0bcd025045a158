"""Keeps the states of the global generators, so that the same random numbers can be drawn again."""

from __future__ import annotations

import random
from typing import Any

import torch

from .devices import accelerator_in_use
from .optional_numpy import HAS_NUMPY, np


def list_generator_owners() -> list[Any]:
    """Return the modules of PyTorch whose ``get_rng_state()`` matters to this process."""
    kind = accelerator_in_use()
    return [torch, torch.get_device_module(kind)] if kind else [torch]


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
