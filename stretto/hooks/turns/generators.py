"""Lets an idle step draw the random numbers of the last turn, so that its noise or its mixup fits the kept outputs."""

from __future__ import annotations

import random

import torch

from ..data.random_streams import RandomStreams, list_generator_owners
from ..shared.optional_numpy import HAS_NUMPY, np


class GeneratorStates:
    """The states of the global generators at one moment."""

    def __init__(self, streams: RandomStreams) -> None:
        self._python = random.getstate()
        self._numpy = np.random.get_state() if HAS_NUMPY else None
        # While the loaders shuffle with the CPU's generator, the steps draw nothing from it.
        owners = list_generator_owners()[streams.keeps_orders :]
        self._torch = [(owner, owner.get_rng_state()) for owner in owners]

    def restore(self) -> None:
        random.setstate(self._python)
        if self._numpy is not None:
            np.random.set_state(self._numpy)
        for owner, state in self._torch:
            # The seed at the start of the CPU's state is the stream that all machines have in common.
            owner.set_rng_state(torch.cat([torch.get_rng_state()[:8], state[8:]]) if owner is torch else state)
