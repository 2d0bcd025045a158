"""Notices that a module's weights have changed."""

from __future__ import annotations

from typing import Final
from weakref import ref

import torch
from torch import Tensor, nn

from ...shared.torch_internals import count_writes

_SAMPLED_TENSORS: Final = 4
_SAMPLED_NUMEL: Final = 64


class WeightMark:
    """The weights at one moment. A write through ``.data`` is not counted, so it also keeps a few values."""

    def __init__(self, module: nn.Module) -> None:
        self._find_module = ref(module)
        parameters = list(nn.Module.parameters(module))
        self._writes = [(id(p), count_writes(p), p.dtype, p.device) for p in parameters]
        self._samples = [*map(_sample, parameters[:: -max(1, len(parameters) // _SAMPLED_TENSORS)])]

    def is_current(self) -> bool:
        """It waits for the device."""
        if (module := self._find_module()) is None:
            return False
        now = WeightMark(module)
        return now._writes == self._writes and all(map(torch.equal, now._samples, self._samples))


def _sample(p: Tensor) -> Tensor:
    if type(p) is not nn.Parameter or p.is_meta or p.layout is not torch.strided:
        return torch.empty(0, device="cpu")
    return p.detach().flatten()[:_SAMPLED_NUMEL].clone()
