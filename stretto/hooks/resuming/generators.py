"""The states of a script's generators, as plain values that can be saved, and sent to a data worker."""

from __future__ import annotations

import ctypes
import random
from typing import Any, TypeAlias

import torch
from torch import Tensor

from ..intercept.entropy import ENTROPY
from ..shared.generator_states import list_generator_owners
from ..shared.optional_numpy import HAS_NUMPY, np

States: TypeAlias = tuple[Any, Any, list[bytes]]
"""Those of Python, of NumPy and of PyTorch."""


def get_states(*, with_devices: bool = False) -> States:
    of_numpy = None
    if HAS_NUMPY:
        own = [generator.bit_generator.state for generator in ENTROPY.generators]
        of_numpy = ENTROPY.count, [_without_arrays(one) for one in (np.random.get_state(legacy=False), *own)]
    owners = list_generator_owners() if with_devices else [torch]
    return random.getstate(), of_numpy, [_to_bytes(owner.get_rng_state()) for owner in owners]


def set_states(states: States) -> None:
    of_python, of_numpy, of_torch = states
    random.setstate(of_python)
    if HAS_NUMPY and of_numpy is not None:
        ENTROPY.count, (common, *own) = of_numpy
        np.random.set_state(common)
        for generator, state in zip(ENTROPY.generators, own, strict=False):
            if generator.bit_generator.state["bit_generator"] == state["bit_generator"]:
                generator.bit_generator.state = state
    cpu, *devices = (torch.frombuffer(bytearray(state), dtype=torch.uint8) for state in of_torch)
    torch.set_rng_state(torch.cat([torch.get_rng_state()[:8], cpu[8:]]))  # (see data/random_streams.py for its seed)
    for owner, state in zip(list_generator_owners()[1:] if devices else (), devices, strict=False):
        owner.set_rng_state(state)


def _to_bytes(state: Tensor) -> bytes:
    return ctypes.string_at(state.data_ptr(), state.nbytes)


def _without_arrays(state: dict[str, Any]) -> dict[str, Any]:
    plain = {key: x.tolist() if isinstance(x, np.ndarray) else x for key, x in state.items()}
    return {key: _without_arrays(x) if isinstance(x, dict) else x for key, x in plain.items()}
