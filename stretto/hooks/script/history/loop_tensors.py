"""The tensors that a loop keeps beside its weights and its optimizer state: buffers, moving averages, a best model.

A script that catches up gets these from a script that has gone on. One that trains alone has nobody to ask, so they
are saved with its optimizer state. Like the rest of its history, they belong to one place in a step, such as before
the update of a moving average. So they wait here until the script has come to that place.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import torch
from torch import Tensor

from ...messages.rounds import LOOP_TENSOR, StateTensor
from ...shared.dtypes import byte_view

MAY_BE_CACHE: Final = "not persistent: "
"""Begins the label of a tensor that a script need not have in the same shape after its replay."""
OF_MODULE: Final = " of "
"""Stands before the name of the module in the label of its tensor."""
COPIED_AT: Final = " copied at "
"""Stands between the key and the place in the label of a copy from a ``state_dict``."""


class LoopTensors:
    """The saved bytes of such tensors. A name ends with their number.

    Attributes:
        list_copies: returns the loop's copies of its ``state_dict``, by name.
        has_dropped: tells whether a module of this name has died.
    """

    def __init__(self) -> None:
        self.list_copies: Callable[[], Mapping[str, Tensor]] = dict
        self.has_dropped: Callable[[str], bool] = lambda _: False
        self._offered: dict[str, Tensor] = {}
        self._received: dict[str, Tensor] = {}

    @property
    def has_received(self) -> bool:
        return bool(self._received)

    @property
    def has_copies(self) -> bool:
        return any(COPIED_AT in name for name in self._received)

    def covers(self, label: str, x: Tensor) -> bool:
        """Return whether this tensor is going to get its saved values."""
        return _name(label, x) in self._received

    def describe(self, of_modules: Mapping[str, Tensor]) -> list[StateTensor]:
        """Return what :meth:`write` offers until :meth:`release`. Those that still wait are the right ones."""
        self._offered = self._received or self._name_all(of_modules)
        return [StateTensor(name, "torch.uint8", x.nbytes, 0, is_averaged=False) for name, x in self._offered.items()]

    def release(self) -> None:
        self._offered = {}

    def write(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name in offsets.keys() & self._offered.keys():
            raw = byte_view(self._offered[name])
            memory[offsets[name] :][: len(raw)].copy_(raw)

    def read(self, memory: Tensor, offsets: Mapping[str, int]) -> None:
        for name, offset in offsets.items():
            if name.startswith(LOOP_TENSOR):
                self._received[name] = memory[offset:][: int(name.rpartition(" ")[2])].clone()

    def adopt(self, of_modules: Mapping[str, Tensor]) -> list[str]:
        """Give the script's tensors their saved values, and return the labels of those that it does not have."""
        own = self._name_all(of_modules)
        for name in own.keys() & self._received.keys():
            x = own[name]
            with torch.inference_mode(x.is_inference()):
                x.data.copy_(self._received.pop(name).view(x.dtype).view(x.shape))
        lacking = (name.removeprefix(LOOP_TENSOR) for name in self._received if MAY_BE_CACHE not in name)
        return [label.split()[0] for label in lacking if not self._has_died(label)]

    def _has_died(self, label: str) -> bool:
        """A module that the script had dropped may have been saved before the garbage was collected."""
        return OF_MODULE in label and self.has_dropped(label.partition(OF_MODULE)[2].split()[0])

    def forget(self) -> None:
        self._received = {}

    def _name_all(self, of_modules: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {_name(label, x): x for label, x in {**of_modules, **self.list_copies()}.items() if x.numel()}


def _name(label: str, x: Tensor) -> str:
    return f"{LOOP_TENSOR}{label} {x.nbytes}"
