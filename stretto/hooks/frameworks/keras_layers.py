"""Lets a comparison of slices repeat the call of a Keras model.

A layer tells its inner layers whether they train before it gets to the ``__call__`` of PyTorch, which is what a
recording has. So a repeated call must begin further out.
"""

from __future__ import annotations

from typing import Any

from ..calls.forward_pass import ForwardPass
from ..intercept.patch import Function, assigned, replace


class KerasLayers:
    """The patch of the base class that Keras has for PyTorch."""

    def __init__(self) -> None:
        self._is_inside = False

    def patch(self, module: Any) -> None:
        replace(module.TorchLayer, "forward", self._forward)

    def _forward(self, original: Function, layer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if self._is_inside or not ForwardPass.is_repeating:
            return original(layer, *args, **kwargs)
        with assigned(self, "_is_inside", True):
            return layer(*args, **kwargs)
