"""The gradients that a loop has yet to use, and the states of its ``GradScaler`` objects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor

from ..script.gradients.parameters import parameters_of
from ..script.rank import Rank
from ..shared.parts import local_part
from ..shared.torch_internals import has_storage, list_overflow_flags


class GradientState:
    """Most loops drop all gradients after each update, so those are saved only for the others."""

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        self._scalers = WeakValueDictionary[str, Any]()
        """By the number of their optimizer."""
        self._has_passes = False
        """Whether a backward pass has followed the last update."""
        self._carries = False
        """Whether a gradient has ever outlasted an update, as that of an optimizer with fewer steps does."""

    @property
    def has_unused(self) -> bool:
        return self._has_passes or self._carries

    def before_update(self) -> None:
        self._has_passes = False

    def before_backward(self) -> None:
        if not self.has_unused:
            self._carries = any(p.grad is not None for p in parameters_of(self._rank.optimizers))
        self._has_passes = True

    def on_scaler(self, scaler: object, optimizer: Any) -> None:
        if (number := self._rank.find_number(optimizer)) is not None:
            self._scalers[str(number)] = scaler

    # The save

    def list_gradients(self, pieces: list[Tensor]) -> dict[str, int]:
        """Add them to the ``pieces``, and return their indices by name."""
        found = {}
        for name, p in self._rank.trained_tensors.items():
            if p.grad is not None and _is_like(p.grad, p) and has_storage(part := local_part(p.grad)):
                found[name] = len(pieces)
                pieces.append(part)
        return found

    def describe_scalers(self) -> dict[str, Any]:
        """A save lies between a scaler's ``step()`` and its ``update()``, so it also says if that has overflowed."""
        scalers = self._scalers.items()
        return {number: [one.state_dict(), any(list_overflow_flags(one))] for number, one in scalers}

    # The restart

    def adopt_gradients(self, indices: Mapping[str, int], pieces: Sequence[Tensor]) -> None:
        for name, p in self._rank.trained_tensors.items():
            if name in indices:
                if p.grad is None or not _is_like(p.grad, p):  # (or else it may be a view of a buffer)
                    p.grad = torch.empty_like(p)
                part = local_part(p.grad)
                part.copy_(pieces[indices[name]].clone().view(part.dtype).view(part.shape))

    def adopt_scalers(self, states: Mapping[str, Any]) -> None:
        for number, scaler in self._scalers.items():
            state, has_overflowed = states.get(number, ({}, False))
            if state:
                scaler.load_state_dict(state)
                for flag in list_overflow_flags(scaler):
                    flag.fill_(has_overflowed)


def _is_like(gradient: Tensor, p: Tensor) -> bool:
    """FSDP accumulates whole gradients for a part of a parameter."""
    return (gradient.shape, gradient.dtype, gradient.layout) == (p.shape, p.dtype, p.layout)
