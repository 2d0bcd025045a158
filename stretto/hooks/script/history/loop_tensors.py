"""What a loop keeps beside its weights and its optimizer state: buffers, moving averages, a best model, variables.

All that is saved with the optimizer state, and travels with it to a script that catches up. Like the rest of its
history, it belongs to one place in a step, such as before the update of a moving average. So it waits here until the
script has come to that place.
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
"""Stands between the key and the place in the label of a copy from a ``state_dict``, in a save of version 0.4.0."""
KEPT: Final = "kept "
"""Begins the label of a large tensor that follows from the weights. All ranks of DDP have the same ones."""
OF_RANK: Final = "state of rank "
"""Begins the label of what each rank has for itself. Its number follows."""


class LoopTensors:
    """The bytes of such tensors. A name has their label, and ends with their number.

    Attributes:
        list_state: returns the bytes of the loop's own state, by label.
        has_dropped: tells whether a module of this name has died.
        received: the bytes that wait for their place, by label.
    """

    def __init__(self) -> None:
        self.list_state: Callable[[], Mapping[str, Tensor]] = dict
        self.has_dropped: Callable[[str], bool] = lambda _: False
        self._offered: dict[str, Tensor] = {}
        self.received: dict[str, Tensor] = {}

    def describe(self, of_modules: Mapping[str, Tensor]) -> list[StateTensor]:
        """Return what :meth:`write` offers until :meth:`release`. Those that still wait are the right ones."""
        found = self.received or {**of_modules, **self.list_state()}
        self._offered = {f"{LOOP_TENSOR}{label} {x.nbytes}": x for label, x in found.items() if x.numel()}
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
                label, _, nbytes = name.removeprefix(LOOP_TENSOR).rpartition(" ")
                self.received[label] = memory[offset:][: int(nbytes)].clone()

    def fill(self, own: Mapping[str, Tensor]) -> list[Tensor]:
        """Give these tensors their saved values, and return those that have got them."""
        fitting = {
            label: x for label, x in own.items() if label in self.received and len(self.received[label]) == x.nbytes
        }
        for label, x in fitting.items():
            with torch.inference_mode(x.is_inference()):
                x.data.copy_(self.received.pop(label).view(x.dtype).view(x.shape))
        return list(fitting.values())

    def list_lacking(self) -> list[str]:
        """Return the names of the modules' tensors and copies that are left, since the script has none like them."""
        left = (label for label in self.received if not label.startswith((OF_RANK, KEPT, MAY_BE_CACHE)))
        return [label.split()[0] for label in left if not self._has_died(label)]

    def _has_died(self, label: str) -> bool:
        """A module that the script had dropped may have been saved before the garbage was collected."""
        return OF_MODULE in label and self.has_dropped(label.partition(OF_MODULE)[2].split()[0])

    def forget(self) -> None:
        self.received = {}
