"""Copies of the small buffers of the trained models, for the saved state of the run."""

from __future__ import annotations

import base64
import ctypes
import time
from collections import Counter
from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

from ...messages.rounds import Buffer
from ...shared.dtypes import byte_view
from .modules import Contents, Modules, unwrapped
from .tensors import TrainedTensors

_MAX_BYTES: Final = 4 << 20
_BUSY: Final = 0.005
"""The part of the time that the copies may take."""


def to_tensor(buffer: Buffer) -> Tensor:
    dtype = getattr(torch, buffer.dtype.removeprefix("torch."))
    return torch.frombuffer(bytearray(base64.b64decode(buffer.data)), dtype=dtype).view(buffer.shape)


def _to_buffer(x: Tensor) -> Buffer:
    raw = byte_view(x).cpu()
    return Buffer(str(x.dtype), list(x.shape), base64.b64encode(ctypes.string_at(raw.data_ptr(), len(raw))).decode())


class Buffers:
    """They have the names of a ``state_dict``. A name that several models have gets ``@`` and a number."""

    def __init__(self, modules: Modules, tensors: TrainedTensors) -> None:
        self._modules = modules
        self._tensors = tensors
        self._due_at = 0.0

    def copy_if_due(self) -> dict[str, Buffer]:
        """Return those that the training has changed, as many as fit, the smallest first."""
        if (begun := time.monotonic()) < self._due_at:
            return {}
        copies = {}
        room = _MAX_BYTES
        for name, (owner, key, x) in sorted(self._find().items(), key=lambda item: item[1][2].nbytes):
            if 0 < x.nbytes <= room and owner.has_changed(key, x) and not (x.is_floating_point() and x.isnan().any()):
                copies[name] = _to_buffer(x)
                room = room - x.nbytes
        self._due_at = begun + (time.monotonic() - begun) / _BUSY
        return copies

    def restore_statistics(self, saved: Mapping[str, Buffer]) -> None:
        """Those of norms belong to the weights. Another buffer may count the steps of something that starts anew."""
        for name, (owner, _, x) in self._find().items():
            if owner.is_norm and name in saved and saved[name].shape == list(x.shape):
                x.data.copy_(to_tensor(saved[name]))

    def _find(self) -> dict[str, tuple[Contents, str, Tensor]]:
        found = [
            (unwrapped(f"{path}.{key}"), owner, key, x)
            for path, owner in self._modules.of_models_with(set(self._tensors.ids))
            for key, x in owner.buffers.items()
            if type(x) is Tensor and x.layout == torch.strided and not (x.is_quantized or x.is_meta)
        ]
        counts = Counter(name for name, *_ in found)
        return {n if counts[n] == 1 else f"{n}@{at}": (owner, key, x) for at, (n, owner, key, x) in enumerate(found)}
