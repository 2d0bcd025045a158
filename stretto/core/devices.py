"""Copies tensors between the model's device and CPU memory, from where they are sent.

Only the model, its gradients and its optimizer stay on the device. Whatever a strategy keeps is in CPU memory. Each
copy that blocks leaves a GPU idle, so the tensors of a bucket travel together, through pinned memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import Any, Final, Self

import torch
from torch import Tensor

from stretto.core.arithmetic import is_finite, split_like, total
from stretto.core.torch_internals import flatten, tree_map
from stretto.hooks.shared.devices import accelerator_in_use as accelerator_in_use
from stretto.hooks.shared.devices import check_not_captured as check_not_captured

CPU: Final = torch.device("cpu")
_JOINED_BYTES: Final = 8 << 20
"""Tensors are joined for a copy up to this size. That bounds the memory which copies take on the device."""


@cache
def device_name(device: torch.device) -> str:
    """Return the name of a GPU's model, or else the type of the device."""
    get_name = None if device.type == "meta" else getattr(torch.get_device_module(device), "get_device_name", None)
    return device.type if get_name is None else str(get_name(device))


def on_device_of(x: Tensor, like: Tensor) -> Tensor:
    """Return ``x`` in the shape and on the device of ``like``: a view if possible, else a copy.

    A copy has the strides of ``like``, too. Fused optimizers expect that of gradients, and do not check it on the CPU.
    """
    shaped = x.view(like.shape)
    if x.device == like.device and like.is_contiguous():
        return shaped
    return torch.empty_like(like, dtype=x.dtype).copy_(shaped)


def to_cpu(x: Tensor) -> Tensor:
    """Return ``x`` itself if it is in CPU memory, else a copy there."""
    return x if x.device.type == "cpu" else torch.empty(x.shape, dtype=x.dtype, device=CPU).copy_(x)


def each_to_cpu(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return each tensor itself if it is in CPU memory, else a copy there. It waits once for each device."""
    found, groups = list(tensors), list(_groups(tensors))
    for _, indices in groups:
        group = [tensors[i].detach() for i in indices]
        flat = flatten(group).to(CPU, non_blocking=True)  # (PyTorch pins the result of such a copy)
        for i, piece in zip(indices, split_like(flat, group), strict=True):
            found[i] = piece
    for device in {device for device, _ in groups}:
        torch.accelerator.current_stream(device).synchronize()
    return found


def to_devices(values: Sequence[Tensor], likes: Sequence[Tensor]) -> list[Tensor]:
    """Return :func:`on_device_of` for each pair, without waiting. ``values`` are in CPU memory, and may change."""
    found = list(values)
    for device, indices in _groups(likes):
        group = [values[i] for i in indices]
        for i, piece in zip(indices, split_like(upload(group, device), group), strict=True):
            found[i] = piece
    return [on_device_of(x, like) for x, like in zip(found, likes, strict=True)]


def copy_each(targets: Sequence[Tensor], values: Sequence[Tensor]) -> None:
    """Copy ``values``, which are in CPU memory, into ``targets`` of the same shapes, without waiting."""
    for target, x in zip(targets, values, strict=True):
        if target.is_cpu and x is not target:
            target.copy_(x)
    for device, indices in _groups(targets):
        group = [values[i] for i in indices]
        flat = upload(group, device) if len(group) > 1 else _stage(group, device)
        for i, piece in zip(indices, split_like(flat, group), strict=True):
            targets[i].copy_(piece, non_blocking=_pins(device))


def all_finite(tensors: Sequence[Tensor]) -> bool:
    """Return whether no tensor holds NaN or infinity. If so, it waits once for each device."""
    with_values = [x.detach() for x in tensors if not x.is_meta]  # (forecasts compute with shapes alone)
    totals = each_to_cpu(list(map(total, with_values)))
    return all(is_finite(one) or is_finite(x) for one, x in zip(totals, with_values, strict=True))


def upload(values: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return the elements of ``values`` on a device (1-d), without waiting. They are in CPU memory, and may change."""
    return _stage(values, device).to(device, non_blocking=_pins(device))


def pinned(x: Tensor) -> Tensor:
    """Return ``x`` in pinned memory, which a device reads and writes without the CPU."""
    return x if x.is_pinned() else x.pin_memory()


class WorkingCopies:
    """A context in which tensors in CPU memory are updated on the device of ``like``. It waits once, when it ends.

    On the CPU nothing is copied.
    """

    def __init__(self, like: Tensor) -> None:
        self._device = None if like.is_cpu or like.is_meta else like.device
        self._pairs: list[tuple[Tensor, Tensor]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for original, copy in self._pairs:
            original.copy_(copy, non_blocking=True)
        if self._device is not None:
            torch.accelerator.current_stream(self._device).synchronize()

    def of(self, x: Tensor) -> Tensor:
        """Return a copy that is written back when the context ends."""
        if self._device is None:
            return x
        self._pairs.append((x, copy := x.to(self._device, non_blocking=True)))
        return copy

    def to_device(self, tree: Any) -> Any:
        """Return plain values with copies of their tensors, which are not written back."""
        return self._move(tree, self._device)

    def to_cpu(self, tree: Any) -> Any:
        """Return plain values with their tensors in pinned memory. These are complete when the context has ended."""
        return self._move(tree, CPU)

    def _move(self, tree: Any, device: torch.device | None) -> Any:
        if self._device is None:
            return tree
        return tree_map(lambda x: x.to(device, non_blocking=True) if isinstance(x, Tensor) else x, tree)


def _stage(values: Sequence[Tensor], device: torch.device) -> Tensor:
    """Join the elements in pinned memory. PyTorch keeps that until the device has read it."""
    staged = torch.empty(sum(x.numel() for x in values), dtype=values[0].dtype, device=CPU, pin_memory=_pins(device))
    return torch.cat([x.reshape(-1) for x in values], out=staged)


def _pins(device: torch.device) -> bool:
    return device.type != "mps"


def _groups(tensors: Sequence[Tensor]) -> Iterator[tuple[torch.device, list[int]]]:
    """Yield the indices of tensors on a device that are copied together. A large tensor is copied alone."""
    groups: dict[tuple[torch.device, torch.dtype], tuple[list[int], int]] = {}
    for i, x in enumerate(tensors):
        if not x.is_cpu:
            indices, nbytes = groups.get((x.device, x.dtype), ([], 0))
            if indices and nbytes + x.nbytes > _JOINED_BYTES:
                yield x.device, indices
                indices, nbytes = [], 0
            indices.append(i)
            groups[x.device, x.dtype] = indices, nbytes + x.nbytes
    for (device, _), (indices, _) in groups.items():
        yield device, indices
