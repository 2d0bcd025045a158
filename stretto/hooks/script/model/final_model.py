"""The checksum of the model with which a script ends. It may have loaded or changed weights after its last step."""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.util import Finalize
from weakref import finalize
from zlib import crc32

from torch import Tensor

from ...shared.checksum import checksum
from ...shared.parts import local_part, plain_parts
from ...shared.unrecorded import unrecorded
from .modules import Contents, Modules
from .tensors import TrainedTensors


class FinalModel:
    """Adds up a checksum of each tensor, as it is at the exit of this process, or when the script drops it before that.

    Constant frozen weights are left out. They were compared at the start, and may have another dtype on each machine.

    Args:
        publish: gets the sum at the exit, unless a tensor could not be read.
    """

    def __init__(self, modules: Modules, tensors: TrainedTensors, publish: Callable[[int], None]) -> None:
        self._modules = modules
        self._tensors = tensors
        self._publish = publish
        self._bare: dict[str, Tensor] = {}
        """The memory of the trained tensors that are in no module."""
        self._checksums: list[int | None] = []
        self._pid: int | None = os.getpid()
        modules.on_death = lambda contents: self._add(_compared(contents))
        atexit.register(self._on_exit)
        Finalize(None, self._on_exit, exitpriority=0)  # (a forked process runs no atexit functions)

    def on_sync(self, new: Iterable[str]) -> None:
        """The training goes on, so what the script has dropped so far is not its result."""
        self._checksums.clear()
        if names := list(new):
            in_modules = {id(p) for _, p in self._modules.name_parameters()}
            living = self._tensors.living
            for name in (name for name in names if name in living and id(living[name]) not in in_modules):
                self._bare[name] = local_part(living[name])
                finalize(living[name], self._on_dropped, name).atexit = False
        self._renew_bare()

    def _renew_bare(self) -> None:
        if self._bare:
            self._bare |= {name: local_part(p) for name, p in self._tensors.living.items() if name in self._bare}

    def _on_dropped(self, name: str) -> None:
        self._add([(name, self._bare.pop(name))])

    @unrecorded
    def _add(self, tensors: Iterable[tuple[str, Tensor]]) -> None:
        if self._pid != os.getpid() or hasattr(sys, "last_value"):  # (after a crash, the device may never answer)
            self._checksums.append(None)
            return
        try:
            parts = (part for key, x in tensors for part in plain_parts(key, local_part(x)))
            self._checksums.extend([crc32(key.encode(), checksum(x)) for key, x in parts])
        except Exception:  # (a subclass of Tensor may raise anything)
            self._checksums.append(None)

    def _on_exit(self) -> None:
        self._modules.on_death = lambda _: None
        for contents in self._modules:
            self._add(_compared(contents))
        self._renew_bare()
        self._add(self._bare.copy().items())
        if self._checksums and None not in self._checksums:
            self._publish(sum(filter(None, self._checksums)))
        self._pid = None


def _compared(contents: Contents) -> Iterator[tuple[str, Tensor]]:
    buffers = contents.buffers
    for key, x in (contents.parameters | buffers).items():
        if (contents.is_of_set_up and (x.requires_grad or key in buffers)) or contents.has_changed(key, x):
            yield key, x
