"""Tensors on another device, as on a GPU, for machines without one: mixing them with CPU tensors raises an error.

An :class:`OtherDeviceTensor` reports the device ``meta``, but computes like any other.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map

_CROSS_DEVICE_OPS = (torch.ops.aten.copy_.default, torch.ops.aten._to_copy.default)
"""Operators that accept tensors on two devices."""


class OtherDeviceTensor(Tensor):
    """A tensor whose elements are in ``inner``."""

    inner: Tensor

    @staticmethod
    def __new__(cls, inner: Tensor) -> OtherDeviceTensor:
        found = torch.Tensor._make_wrapper_subclass(
            cls,
            inner.shape,
            strides=inner.stride(),
            dtype=inner.dtype,
            device="meta",
            requires_grad=inner.requires_grad,
        )
        found.inner = inner.detach()
        return found

    @classmethod
    def __torch_dispatch__(cls, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        plain: list[Tensor] = []

        def near(x: Any) -> Any:
            if isinstance(x, Tensor) and not isinstance(x, OtherDeviceTensor) and x.dim():
                plain.append(x)
            return x.inner if isinstance(x, OtherDeviceTensor) else x

        inside, options = tree_map(near, args), tree_map(near, kwargs or {})
        if "device" in options:
            options["device"] = "cpu"
        if plain and op not in _CROSS_DEVICE_OPS:
            raise RuntimeError(f"{op} was given tensors on two devices")
        out = op(*inside, **options)
        if op is torch.ops.aten.copy_.default:
            return args[0]
        return tree_map(lambda x: OtherDeviceTensor(x) if isinstance(x, Tensor) else x, out)


def move_to_other_device(model: nn.Module) -> nn.Module:
    """Move all parameters and buffers of ``model``."""
    for module in model.modules():
        for name, p in module._parameters.items():
            if p is not None:
                module._parameters[name] = nn.Parameter(OtherDeviceTensor(p.detach()), requires_grad=p.requires_grad)
        for name, b in module._buffers.items():
            if b is not None:
                module._buffers[name] = OtherDeviceTensor(b)
    return model
